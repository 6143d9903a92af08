//! The rows of transactions, plain and typed.

use super::*;

/// Stores the pairs that the bodies of transactions read.
fn store_operands(trial: &Trial) {
    trial.block_on(trial.clerk().load([("in/a", "1"), ("in/b", "2")])).unwrap();
    trial.block_on(trial.clerk().typed::<u32, u32>("typed").load([(1, 10), (2, 20)])).unwrap();
}

/// Makes the commit of a transaction that has read `contended` conflict, so that its retry takes a turn.
fn contend_meanwhile(trial: &Trial) {
    let clerk = trial.clerk();
    trial.meanwhile(async move {
        for _ in 0..2 {
            clerk.add("contended", 1).await.unwrap();
        }
    });
}

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::commit", |it| {
            let once = Transaction::new().when(Condition::absent("key")).add("key", 1);
            let transacted = it.across(|| it.own.commit(once)).unwrap();
            assert_eq!(transacted, Transacted::Done { version: it.assert_holds("key", "1"), number: 1 });
        }),
        both!("Clerk::apply", |it| {
            let version = it.across(|| it.own.apply(Transaction::new().append("key", "1"))).unwrap();
            assert_eq!(it.assert_holds("key", "1"), version);
        }),
        with_async!("Clerk::transact Attempt::get", |it| {
            contend_meanwhile(it);
            let body = async |attempt: raftmap::Attempt| {
                attempt.get("contended").await.map(|_| attempt.add("key", 1))
            };
            it.across(|| it.own.transact(body)).unwrap();
            it.assert_holds("key", "1");
        }),
        blocking!("Map::transact Attempt::get", |it| {
            contend_meanwhile(it);
            it.across(|| it.own.transact(|attempt| attempt.get("contended").map(|_| attempt.add("key", 1))))
                .unwrap();
            it.assert_holds("key", "1");
        }),
        with_async!("Attempt::get_many Attempt::range Attempt::first Attempt::last", |it| {
            store_operands(it);
            let body = async |attempt: raftmap::Attempt| {
                assert!(attempt.get_many(["in/a"]).await?[0].is_some());
                let all = attempt.range(Keys::prefix("in/")).await?;
                let ends = [
                    attempt.first(Keys::prefix("in/"), 1).await?,
                    attempt.last(Keys::prefix("in/"), 1).await?,
                ];
                Ok::<_, Error>([keys_of(all), keys_of(ends.concat())])
            };
            assert_eq!(it.across(|| it.own.transact(body)).unwrap(), [["in/a", "in/b"]; 2]);
        }),
        blocking!("Attempt::get_many Attempt::range Attempt::first Attempt::last", |it| {
            store_operands(it);
            let body = |attempt: &raftmap::blocking::Attempt| {
                assert!(attempt.get_many(["in/a"])?[0].is_some());
                let all = attempt.range(Keys::prefix("in/"))?;
                let ends = [attempt.first(Keys::prefix("in/"), 1)?, attempt.last(Keys::prefix("in/"), 1)?];
                Ok::<_, Error>([keys_of(all), keys_of(ends.concat())])
            };
            assert_eq!(it.across(|| it.own.transact(body)).unwrap(), [["in/a", "in/b"]; 2]);
        }),
        with_async!(
            "TypedMap::transact TypedAttempt::get TypedAttempt::get_many TypedAttempt::range TypedAttempt::first \
             TypedAttempt::last",
            |it| {
                store_operands(it);
                let typed = it.own.typed::<u32, u32>("typed");
                let body = async |attempt: raftmap::typed::TypedAttempt<u32, u32>| {
                    let old = attempt.get(&1).await?.unwrap();
                    assert_eq!(attempt.get_many(&[2, 3]).await?, [Some(20), None]);
                    assert_eq!(
                        [attempt.first(.., 1).await?, attempt.last(.., 1).await?].concat(),
                        attempt.range(..).await?
                    );
                    attempt.put(&1, &(old + 1))
                };
                it.across(|| typed.transact(body)).unwrap();
                assert_eq!(it.wait(typed.get(&1)).unwrap(), Some(11));
            }
        ),
        blocking!(
            "TypedMap::transact TypedAttempt::get TypedAttempt::get_many TypedAttempt::range TypedAttempt::first \
             TypedAttempt::last",
            |it| {
                store_operands(it);
                let typed = it.own.typed::<u32, u32>("typed");
                let body = |attempt: &raftmap::blocking::TypedAttempt<u32, u32>| {
                    let old = attempt.get(&1)?.unwrap();
                    assert_eq!(attempt.get_many(&[2, 3])?, [Some(20), None]);
                    assert_eq!([attempt.first(.., 1)?, attempt.last(.., 1)?].concat(), attempt.range(..)?);
                    attempt.put(&1, &(old + 1))
                };
                it.across(|| typed.transact(body)).unwrap();
                assert_eq!(typed.get(&1).unwrap(), Some(11));
            }
        ),
    ]
}
