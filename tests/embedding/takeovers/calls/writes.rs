//! The rows of plain writes, and of resolving a write whose outcome is unknown.

use super::*;

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::put", |it| {
            let version = it.across(|| it.own.put("key", "1")).unwrap();
            assert_eq!(it.assert_holds("key", "1"), version);
        }),
        both!("Clerk::put_for", |it| {
            let version = it.across(|| it.own.put_for("key", "1", HOUR)).unwrap();
            assert_eq!(it.assert_holds("key", "1"), version);
        }),
        both!("Clerk::put_many", |it| {
            // The second put of a key waits for the first.
            let versions = it.across(|| it.own.put_many([("a", "1"), ("b", "2"), ("a", "3")])).unwrap();
            assert_eq!([it.assert_holds("b", "2"), it.assert_holds("a", "3")], versions[1..]);
        }),
        both!("Clerk::append", |it| {
            let version = it.across(|| it.own.append("key", "1")).unwrap();
            assert_eq!(it.assert_holds("key", "1"), version);
        }),
        both!("Clerk::write", |it| {
            let written =
                it.across(|| it.own.write(Command::Append { key: "key".into(), value: "1".into() }));
            assert_eq!(Some(it.assert_holds("key", "1")), written.unwrap().version());
        }),
        both!("Clerk::compare_and_put", |it| {
            let compared = it.across(|| it.own.compare_and_put("key", 0, "1")).unwrap();
            assert_eq!(compared, Compared::Swapped { version: it.assert_holds("key", "1") });
        }),
        both!("Clerk::push", |it| {
            it.assert_holds(it.across(|| it.own.push("queue/", "1")).unwrap(), "1");
            assert_eq!(it.key_count(), 1);
        }),
        both!("Clerk::add", |it| {
            assert_eq!(it.across(|| it.own.add("key", 1)).unwrap(), 1);
            it.assert_holds("key", "1");
        }),
        both!("Clerk::add_for", |it| {
            assert_eq!(it.across(|| it.own.add_for("key", 1, HOUR)).unwrap(), 1);
            it.assert_holds("key", "1");
        }),
        both!("Clerk::touch", |it| {
            it.wait(it.own.put("key", "1")).unwrap();
            assert!(it.across(|| it.own.touch("key", HOUR)).unwrap());
            assert!(it.wait(it.own.get_with_ttl(["key"])).unwrap().remove(0).unwrap().left.is_some());
        }),
        both!("Clerk::delete", |it| {
            it.wait(it.own.put("key", "1")).unwrap();
            assert!(it.across(|| it.own.delete("key")).unwrap());
            assert_eq!(it.key_count(), 0);
        }),
        both!("Clerk::delete_all", |it| {
            it.wait(it.own.load([("a", ""), ("b", "")])).unwrap();
            assert_eq!(it.across(|| it.own.delete_all(Keys::all())).unwrap(), 2);
            assert_eq!(it.key_count(), 0);
        }),
        both!("Clerk::load", |it| {
            assert_eq!(it.across(|| it.own.load([("a", "1"), ("b", "2")])).unwrap(), 2);
            assert_eq!(it.assert_holds("a", "1"), it.assert_holds("b", "2"));
        }),
        both!("Clerk::load_for", |it| {
            assert_eq!(it.across(|| it.own.load_for([("a", "1"), ("b", "2")], HOUR)).unwrap(), 2);
            assert_eq!(it.assert_holds("a", "1"), it.assert_holds("b", "2"));
        }),
        with_async!("Pending::resolve", |it| {
            resolve_across_takeover(it, |pending| it.wait(pending.resolve(DEADLINE)).map(drop));
        }),
        with_async!("Pending::transacted", |it| {
            it.wait(it.own.delete("key")).unwrap();
            let hasty = it.own.with_deadline(SHORT_DEADLINE);
            let added = it.across(async || match hasty.add("key", 1).await {
                Err(Error::Unknown(pending)) => pending.transacted(DEADLINE).await.map(drop),
                added => added.map(drop),
            });
            assert_applied_once_or_not_sent(it, added);
        }),
        blocking!("Map::resolve", |it| {
            resolve_across_takeover(it, |pending| it.own.resolve(pending, DEADLINE).map(drop));
        }),
    ]
}

/// A deadline that passes while the relay holds the response.
const SHORT_DEADLINE: Duration = Duration::from_millis(1);

fn resolve_across_takeover(
    trial: &Trial,
    resolve: impl FnOnce(raftmap::errors::Pending) -> raftmap::Result<()>,
) {
    // With a session, the write is sent at once, and so ends as unknown.
    trial.block_on(trial.clerk().delete("key")).unwrap();
    let hasty = trial.clerk().with_deadline(SHORT_DEADLINE);
    let appended = trial.call_across_takeover(|| match trial.block_on(hasty.append("key", "1")) {
        Err(Error::Unknown(pending)) => resolve(pending),
        appended => appended.map(drop),
    });
    assert_applied_once_or_not_sent(trial, appended);
}

fn assert_applied_once_or_not_sent(trial: &Trial, written: raftmap::Result<()>) {
    match written {
        Ok(()) => _ = trial.assert_holds("key", "1"),
        Err(Error::NoAnswer { .. }) => assert_eq!(trial.key_count(), 0),
        Err(error) => panic!("{error}"),
    }
}
