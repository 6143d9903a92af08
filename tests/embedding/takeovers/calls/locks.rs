//! The rows of leases, locks, elections and registrations.

use super::*;

/// Has somebody else take the row's lock `job`.
fn rival_lock(trial: &Trial) -> raftmap::Lock {
    trial.block_on(async { trial.clerk().lease(HOUR).await?.campaign("job", "rival").await }).unwrap()
}

/// Has somebody else hold the row's lock `job` until the calls begin.
fn release_rival_meanwhile(trial: &Trial) {
    let rival = rival_lock(trial);
    trial.meanwhile(async move { rival.release().await.unwrap() });
}

/// Asserts that the lock with this `token` holds `job`, and that no other key is in its queue.
#[track_caller]
fn assert_holds_job(trial: &Trial, token: u64) {
    assert_eq!(trial.block_on(trial.clerk().holder("job")).unwrap().unwrap().version, token);
    assert_eq!(trial.key_count(), 1);
}

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::lease", |it| {
            let lease = it.across(|| it.own.lease(HOUR)).unwrap();
            assert_holds_job(it, it.wait(lease.lock("job")).unwrap().token());
        }),
        both!("Lease::lock", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            release_rival_meanwhile(it);
            assert_holds_job(it, it.across(|| lease.lock("job")).unwrap().token());
        }),
        both!("Lease::lock_timeout", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            release_rival_meanwhile(it);
            assert_holds_job(it, it.across(|| lease.lock_timeout("job", DEADLINE)).unwrap().unwrap().token());
        }),
        both!("Lease::try_lock", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            assert_holds_job(it, it.across(|| lease.try_lock("job")).unwrap().unwrap().token());
        }),
        both!("Lease::permit", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            assert_holds_job(it, it.across(|| lease.permit("job", 2)).unwrap().token());
        }),
        both!("Lease::campaign", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            release_rival_meanwhile(it);
            assert_holds_job(it, it.across(|| lease.campaign("job", "me")).unwrap().token());
        }),
        both!("Lease::claim", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            let claim = it.across(|| lease.claim("key", "1")).unwrap().unwrap();
            assert_eq!(it.assert_holds("key", "1"), claim.token());
        }),
        both!("Lease::release_all", |it| {
            let lease = it.wait(it.own.lease(HOUR)).unwrap();
            let _held = ["a", "b"].map(|name| it.wait(lease.lock(name)).unwrap());
            it.across(|| lease.release_all()).unwrap();
            assert_eq!(it.key_count(), 0);
        }),
        both!("Lock::set_value", |it| {
            let mut claim = it.wait(it.wait(it.own.lease(HOUR)).unwrap().claim("key", "1")).unwrap().unwrap();
            it.across(|| claim.set_value("2")).unwrap();
            assert_eq!(it.assert_holds("key", "2"), claim.token());
        }),
        both!("Lock::release", |it| {
            let claim = it.wait(it.wait(it.own.lease(HOUR)).unwrap().claim("key", "1")).unwrap().unwrap();
            it.across(|| claim.release()).unwrap();
            assert_eq!(it.key_count(), 0);
        }),
        both!("Clerk::holder", |it| {
            let rival = rival_lock(it);
            assert_eq!(it.across(|| it.own.holder("job")).unwrap().unwrap().version, rival.token());
        }),
        both!("Clerk::observe", |it| {
            let _rival = rival_lock(it);
            assert_eq!(it.across(|| it.own.observe("job")).unwrap().holder().unwrap().value, "rival");
        }),
        with_async!("Election::changed", |it| {
            release_rival_meanwhile(it);
            let mut election = it.wait(it.own.observe("job")).unwrap();
            assert_eq!(it.across(|| election.changed()).unwrap(), None);
        }),
        blocking!("Election::next", |it| {
            release_rival_meanwhile(it);
            let mut election = it.own.observe("job").unwrap();
            assert_eq!(it.across(|| election.next()).unwrap().unwrap(), None);
        }),
        blocking!("Election::changed_timeout", |it| {
            release_rival_meanwhile(it);
            let mut election = it.own.observe("job").unwrap();
            assert!(it.across(|| election.changed_timeout(DEADLINE)).unwrap() && election.holder().is_none());
        }),
        both!("Clerk::register", |it| {
            let _registration = it.across(|| it.own.register("key", "1", HOUR)).unwrap();
            it.assert_holds("key", "1");
        }),
        both!("Registration::set_value", |it| {
            let registration = it.wait(it.own.register("key", "1", HOUR)).unwrap();
            it.across(|| registration.set_value("2")).unwrap();
            it.assert_holds("key", "2");
        }),
        both!("Registration::end", |it| {
            let registration = it.wait(it.own.register("key", "1", HOUR)).unwrap();
            it.across(|| registration.end()).unwrap();
            assert_eq!(it.key_count(), 0);
        }),
    ]
}
