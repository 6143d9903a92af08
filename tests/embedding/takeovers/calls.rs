//! The table of calls. Each row prepares its keys, makes one call across the takeover, and checks the result and the keys.
//!
//! A write shows that it was applied exactly once by its version, or by a value that a repetition would change.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::ops::ControlFlow;
use std::time::Duration;

use raftmap::backup::{Backup, Contents};
use raftmap::blocking::Map;
use raftmap::errors::MemberError;
use raftmap::results::{Command, Compared, Event, Scan};
use raftmap::typed::{TypedError, TypedEvent};
use raftmap::{Condition, Error, Keys, Node, Pair, Transacted, Transaction, Versioned, redis};
use support::DEADLINE;

use super::callers::{
    Api, AsyncCaller, BlockingCaller, FIXED_NUMBERS, FIXED_PAIRS, FIXED_PREFIX, Row, Trial, fixed_keys,
};
use crate::handles::HOUR;
use crate::shared_maps::shared;

/// A row of the async API.
macro_rules! with_async {
    ($methods:literal, |$caller:ident| $body:expr) => {
        row!($methods, Api::Async, AsyncCaller, $caller, $body)
    };
}

/// A row of the blocking API.
macro_rules! blocking {
    ($methods:literal, |$caller:ident| $body:expr) => {
        row!($methods, Api::Blocking, BlockingCaller, $caller, $body)
    };
}

/// A row of each API.
macro_rules! both {
    ($methods:literal, |$caller:ident| $body:expr) => {
        [with_async!($methods, |$caller| $body), blocking!($methods, |$caller| $body)].concat()
    };
}

macro_rules! row {
    ($methods:literal, $api:expr, $handles:ident, $caller:ident, $body:expr) => {{
        fn run(trial: &Trial) {
            let $caller = &$handles::of(trial);
            $body
        }
        vec![Row { methods: $methods, api: $api, run }]
    }};
}

pub(super) fn rows() -> Vec<Row> {
    let tables =
        [writes, reads, streams, read_snapshots, transactions, watches, locks, typed_maps, whole_map, node];
    tables.iter().flat_map(|table| table()).flatten().collect()
}

fn writes() -> Vec<Vec<Row>> {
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

#[track_caller]
fn assert_is_fixed_07(found: Option<Versioned>) {
    assert_eq!(found.unwrap().value, "07");
}

fn reads() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::get", |it| assert_is_fixed_07(it.across(|| it.fixed.get("07")).unwrap())),
        both!("Clerk::get_stale", |it| assert_is_fixed_07(it.across(|| it.fixed.get_stale("07")).unwrap())),
        both!("Clerk::get_with_index", |it| {
            assert_is_fixed_07(it.across(|| it.fixed.get_with_index("07")).unwrap().1);
        }),
        both!("Clerk::get_many", |it| {
            assert_is_fixed_07(it.across(|| it.fixed.get_many(["06", "07"])).unwrap().1.remove(1));
        }),
        both!("Clerk::get_with_ttl", |it| {
            it.wait(it.own.put_for("key", "1", HOUR)).unwrap();
            let left = it.across(|| it.own.get_with_ttl(["key"])).unwrap().remove(0).unwrap().left;
            assert!((HOUR / 2..=HOUR).contains(&left.unwrap()));
        }),
        both!("Clerk::scan", |it| {
            assert_eq!(keys_of(it.across(|| it.fixed.scan(Scan::prefix(""))).unwrap().pairs), fixed_keys());
        }),
        both!("Clerk::count", |it| {
            assert_eq!(it.across(|| it.fixed.count(Keys::prefix("1"))).unwrap(), 10);
        }),
        both!("Clerk::len", |it| assert_eq!(it.across(|| it.fixed.len()).unwrap(), u64::from(FIXED_PAIRS))),
        blocking!("Map::is_empty", |it| assert!(!it.across(|| it.fixed.is_empty()).unwrap())),
        both!("Clerk::read_index", |it| {
            let version = it.wait(it.own.put("key", "1")).unwrap();
            assert!(it.across(|| it.own.read_index()).unwrap() >= version);
        }),
    ]
}

fn keys_of(pairs: impl IntoIterator<Item = Pair>) -> Vec<String> {
    pairs.into_iter().map(|pair| String::from_utf8(pair.key.into()).unwrap()).collect()
}

fn reversed<T>(mut items: Vec<T>) -> Vec<T> {
    items.reverse();
    items
}

/// Reads a stream or an iterator to its end across the takeover, and returns its items or its error.
macro_rules! read_across {
    ($caller:ident, $stream:expr) => {{
        let mut stream = $stream;
        let items = || std::iter::from_fn(|| $caller.wait(stream.next())).collect::<Result<Vec<_>, _>>();
        $caller.call_across_takeover(items)
    }};
}

fn streams() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::pairs Pairs::next", |it| {
            assert_eq!(keys_of(read_across!(it, it.fixed.pairs(Keys::all())).unwrap()), fixed_keys());
        }),
        both!("Clerk::range Pairs::keys_only", |it| {
            assert_eq!(
                keys_of(read_across!(it, it.fixed.range(Keys::all()).keys_only()).unwrap()),
                fixed_keys()
            );
        }),
        both!("Clerk::range_back", |it| {
            let pairs = read_across!(it, it.fixed.range_back(Keys::all())).unwrap();
            assert_eq!(keys_of(reversed(pairs)), fixed_keys());
        }),
        with_async!("Pairs::limit Pairs::into_vec", |it| {
            let pairs = it.across(|| it.fixed.range_back(Keys::all()).limit(20).into_vec()).unwrap();
            assert_eq!(keys_of(reversed(pairs)), fixed_keys()[70..]);
        }),
        both!("Pairs::visit", |it| {
            let mut keys = Vec::new();
            let note = |pair: raftmap::results::PairRef<'_>| keys.push(pair.key.escape_ascii().to_string());
            it.across(|| it.fixed.range_back(Keys::all()).visit(note)).unwrap();
            assert_eq!(reversed(keys), fixed_keys());
        }),
        both!("Pairs::try_visit", |it| {
            let mut skipped = 0;
            let find = |pair: raftmap::results::PairRef<'_>| match pair.key {
                b"85" => ControlFlow::Break(()),
                _ => {
                    skipped += 1;
                    ControlFlow::Continue(())
                }
            };
            assert_eq!(it.across(|| it.fixed.range(Keys::all()).try_visit(find)).unwrap(), Some(()));
            assert_eq!(skipped, 85);
        }),
    ]
}

/// A read snapshot that the user has opened may end with its host, but never gives a wrong answer.
#[track_caller]
fn assert_right_or_expired<T: PartialEq + std::fmt::Debug>(
    result: Result<T, impl Into<TypedError>>,
    right: T,
) {
    match result.map_err(Into::into) {
        Ok(found) => assert_eq!(found, right),
        Err(error) => assert!(matches!(error, TypedError::Call(Error::SnapshotExpired)), "{error}"),
    }
}

fn fixed_numbers() -> Vec<(u32, u32)> {
    (0..FIXED_PAIRS).map(|number| (number, number)).collect()
}

fn read_snapshots() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::snapshot", |it| {
            let snapshot = it.across(|| it.fixed.snapshot()).unwrap();
            assert_right_or_expired(it.wait(snapshot.count(Keys::all())), FIXED_PAIRS.into());
        }),
        both!("Snapshot::get", |it| {
            let snapshot = it.wait(it.own.snapshot()).unwrap();
            it.wait(it.own.put("later", "1")).unwrap();
            assert_right_or_expired(it.across(|| snapshot.get("later")), None);
        }),
        both!("Snapshot::get_many", |it| {
            let snapshot = it.wait(it.own.snapshot()).unwrap();
            it.wait(it.own.put("later", "1")).unwrap();
            assert_right_or_expired(it.across(|| snapshot.get_many(["later"])), vec![None]);
        }),
        both!("Snapshot::count", |it| {
            let snapshot = it.wait(it.own.snapshot()).unwrap();
            it.wait(it.own.put("later", "1")).unwrap();
            assert_right_or_expired(it.across(|| snapshot.count(Keys::all())), 0);
        }),
        both!("Snapshot::range", |it| {
            let snapshot = it.wait(it.fixed.snapshot()).unwrap();
            assert_right_or_expired(read_across!(it, snapshot.range(Keys::all())).map(keys_of), fixed_keys());
        }),
        both!("Snapshot::range_back", |it| {
            let snapshot = it.wait(it.fixed.snapshot()).unwrap();
            let keys = read_across!(it, snapshot.range_back(Keys::all())).map(keys_of);
            assert_right_or_expired(keys, reversed(fixed_keys()));
        }),
        both!("TypedMap::snapshot", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            let snapshot = it.across(|| numbers.snapshot()).unwrap();
            assert_right_or_expired(it.wait(snapshot.get(&7)), Some(7));
        }),
        both!("TypedSnapshot::get", |it| {
            let snapshot = it.wait(it.root.typed::<u32, u32>(FIXED_NUMBERS).snapshot()).unwrap();
            assert_right_or_expired(it.across(|| snapshot.get(&7)), Some(7));
        }),
        both!("TypedSnapshot::get_many", |it| {
            let snapshot = it.wait(it.root.typed::<u32, u32>(FIXED_NUMBERS).snapshot()).unwrap();
            assert_right_or_expired(it.across(|| snapshot.get_many(&[7])), vec![Some(7)]);
        }),
        both!("TypedSnapshot::count", |it| {
            let snapshot = it.wait(it.root.typed::<u32, u32>(FIXED_NUMBERS).snapshot()).unwrap();
            assert_right_or_expired(it.across(|| snapshot.count(..7)), 7);
        }),
        both!("TypedSnapshot::range", |it| {
            let snapshot = it.wait(it.root.typed::<u32, u32>(FIXED_NUMBERS).snapshot()).unwrap();
            assert_right_or_expired(read_across!(it, snapshot.range(..)), fixed_numbers());
        }),
        both!("TypedSnapshot::range_back", |it| {
            let snapshot = it.wait(it.root.typed::<u32, u32>(FIXED_NUMBERS).snapshot()).unwrap();
            assert_right_or_expired(read_across!(it, snapshot.range_back(..)), reversed(fixed_numbers()));
        }),
    ]
}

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

fn transactions() -> Vec<Vec<Row>> {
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

/// Asserts that a watch has reported the put of `key`, or a gap.
#[track_caller]
fn assert_reports_key(trial: &Trial, event: Event) {
    if let Event::Changes { index, changes } = event {
        assert_eq!(Vec::from_iter(changes.iter().map(|change| &change.key)), ["key"]);
        assert_eq!(trial.assert_holds("key", "1"), index);
    }
}

/// As [`assert_reports_key`], for the key 7 of a typed map.
#[track_caller]
fn assert_reports_seven(event: TypedEvent<u32, u32>) {
    if let TypedEvent::Changes { changes, .. } = event {
        assert!(matches!(&changes[..], [Ok(change)] if (change.key, change.now) == (7, Some(1))));
    }
}

fn watches() -> Vec<Vec<Row>> {
    vec![
        with_async!("Clerk::watch Watch::next_until", |it| {
            let version = it.wait(it.own.put("key", "1")).unwrap();
            let event = it.across(async || {
                it.own.watch(Keys::all(), Some(version - 1)).await?.next_until(version).await
            });
            assert_reports_key(it, event.unwrap().unwrap());
        }),
        blocking!("Map::watch", |it| {
            let version = it.own.put("key", "1").unwrap();
            let mut watch = it.across(|| it.own.watch(Keys::all(), Some(version - 1))).unwrap();
            assert_reports_key(it, watch.next().unwrap().unwrap());
        }),
        with_async!("Watch::next", |it| {
            let mut watch = it.wait(it.own.watch(Keys::all(), None)).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next()).unwrap());
        }),
        blocking!("Watch::next", |it| {
            let mut watch = it.own.watch(Keys::all(), None).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next()).unwrap().unwrap());
        }),
        blocking!("Watch::next_timeout", |it| {
            let mut watch = it.own.watch(Keys::all(), None).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next_timeout(DEADLINE)).unwrap().unwrap());
        }),
        both!("Clerk::mirror", |it| {
            assert_eq!(
                it.across(|| it.fixed.mirror(Keys::all())).unwrap().view().len(),
                FIXED_PAIRS as usize
            );
        }),
        both!("Mirror::reached", |it| {
            let mirror = it.wait(it.own.mirror(Keys::all())).unwrap();

            // The mirror's long poll gets no response for a key that it does not have.
            let later = it.wait(it.root.put("unwatched", "")).unwrap();
            it.across(|| mirror.reached(later)).unwrap();
            assert!(mirror.view().index() >= later);
        }),
        with_async!("Mirror::changed Mirror::next", |it| {
            let mut mirror = it.wait(it.own.mirror(Keys::all())).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.changed()).unwrap().changes[0].key, "key");
        }),
        blocking!("Mirror::next", |it| {
            let mut mirror = it.own.mirror(Keys::all()).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.next()).unwrap().unwrap().changes[0].key, "key");
        }),
        blocking!("Mirror::next_timeout", |it| {
            let mut mirror = it.own.mirror(Keys::all()).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.next_timeout(DEADLINE)).unwrap().unwrap().changes[0].key, "key");
        }),
        both!("TypedMap::mirror", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.mirror()).unwrap().range(..).unwrap(), fixed_numbers());
        }),
        with_async!("TypedMirror::changed TypedMirror::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = it.wait(typed.mirror()).unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_eq!(it.across(|| mirror.changed()).unwrap().remove(0).unwrap().now, Some(1));
        }),
        both!("TypedMirror::reached", |it| {
            let mirror = it.wait(it.own.typed::<u32, u32>("typed").mirror()).unwrap();
            let later = it.wait(it.root.put("unwatched", "")).unwrap();
            it.across(|| mirror.reached(later)).unwrap();
            assert!(mirror.view().index() >= later);
        }),
        with_async!("TypedMap::watch TypedWatch::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = it.wait(typed.put(&7, &1)).unwrap();
            let event = it.across(async || typed.watch(.., Some(version - 1)).await?.next().await);
            assert_reports_seven(event.unwrap());
        }),
        blocking!("TypedMap::watch TypedWatch::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = typed.put(&7, &1).unwrap();
            let event = it.across(|| typed.watch(.., Some(version - 1)).unwrap().next());
            assert_reports_seven(event.unwrap().unwrap());
        }),
        blocking!("TypedWatch::next_timeout", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut watch = typed.watch(.., None).unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_reports_seven(it.across(|| watch.next_timeout(DEADLINE)).unwrap().unwrap());
        }),
        blocking!("TypedMirror::next_timeout", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = typed.mirror().unwrap();
            it.put_meanwhile(typed.key(&7));
            let mut changes = it.across(|| mirror.next_timeout(DEADLINE)).unwrap().unwrap();
            assert_eq!(changes.remove(0).unwrap().now, Some(1));
        }),
        blocking!("TypedMirror::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = typed.mirror().unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_eq!(it.across(|| mirror.next()).unwrap().unwrap().remove(0).unwrap().now, Some(1));
        }),
    ]
}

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

fn locks() -> Vec<Vec<Row>> {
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
        both!("Registration::end", |it| {
            let registration = it.wait(it.own.register("key", "1", HOUR)).unwrap();
            it.across(|| registration.end()).unwrap();
            assert_eq!(it.key_count(), 0);
        }),
    ]
}

fn typed_maps() -> Vec<Vec<Row>> {
    vec![
        both!("TypedMap::get", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.get(&7)).unwrap(), Some(7));
        }),
        both!("TypedMap::get_versioned", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.get_versioned(&7)).unwrap().unwrap().0, 7);
        }),
        both!("TypedMap::get_many", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.get_many(&[7, FIXED_PAIRS])).unwrap(), [Some(7), None]);
        }),
        both!("TypedMap::get_with_ttl", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.get_with_ttl(&7)).unwrap(), Some((7, None)));
        }),
        both!("TypedMap::count", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.count(..7)).unwrap(), 7);
        }),
        both!("TypedMap::range", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.range(.., 1_000)).unwrap(), fixed_numbers());
        }),
        both!("TypedMap::pairs TypedPairs::next", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(read_across!(it, numbers.pairs(..)).unwrap(), fixed_numbers());
        }),
        both!("TypedMap::range_back TypedPairs::visit", |it| {
            let mut pairs = Vec::new();
            let backwards = it.root.typed::<u32, u32>(FIXED_NUMBERS).range_back(..);
            it.across(|| backwards.visit(|key, value| pairs.push((key, value)))).unwrap();
            assert_eq!(reversed(pairs), fixed_numbers());
        }),
        with_async!("TypedPairs::limit TypedPairs::into_vec", |it| {
            let backwards = it.root.typed::<u32, u32>(FIXED_NUMBERS).range_back(..);
            assert_eq!(
                reversed(it.across(|| backwards.limit(20).into_vec()).unwrap()),
                fixed_numbers()[70..]
            );
        }),
        both!("TypedMap::put", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = it.across(|| typed.put(&7, &1)).unwrap();
            assert_eq!(it.assert_holds(typed.key(&7), "1"), version);
        }),
        both!("TypedMap::put_for", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = it.across(|| typed.put_for(&7, &1, HOUR)).unwrap();
            assert_eq!(it.assert_holds(typed.key(&7), "1"), version);
        }),
        both!("TypedMap::compare_and_put", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let compared = it.across(|| typed.compare_and_put(&7, 0, &1)).unwrap();
            assert_eq!(compared, Compared::Swapped { version: it.assert_holds(typed.key(&7), "1") });
        }),
        both!("TypedMap::add", |it| {
            let typed = it.own.typed::<u32, i64>("typed");
            assert_eq!(it.across(|| typed.add(&7, 1)).unwrap(), 1);
            it.assert_holds(typed.key(&7), "1");
        }),
        both!("TypedMap::add_for", |it| {
            let typed = it.own.typed::<u32, i64>("typed");
            assert_eq!(it.across(|| typed.add_for(&7, 1, HOUR)).unwrap(), 1);
            it.assert_holds(typed.key(&7), "1");
        }),
        both!("TypedMap::push", |it| {
            let typed = it.own.typed::<String, u32>("typed");
            it.assert_holds(typed.key(&it.across(|| typed.push(&1)).unwrap()), "1");
            assert_eq!(it.key_count(), 1);
        }),
        both!("TypedMap::delete_all", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            it.wait(typed.put(&7, &1)).unwrap();
            assert_eq!(it.across(|| typed.delete_all(..)).unwrap(), 1);
            assert_eq!(it.key_count(), 0);
        }),
        both!("TypedMap::touch", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            it.wait(typed.put(&7, &1)).unwrap();
            assert!(it.across(|| typed.touch(&7, HOUR)).unwrap());
        }),
        both!("TypedMap::delete", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            it.wait(typed.put(&7, &1)).unwrap();
            assert!(it.across(|| typed.delete(&7)).unwrap());
            assert_eq!(it.key_count(), 0);
        }),
        both!("TypedMap::load", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            assert_eq!(it.across(|| typed.load([(7, 1)])).unwrap(), 1);
            it.assert_holds(typed.key(&7), "1");
        }),
        both!("TypedMap::load_for", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            assert_eq!(it.across(|| typed.load_for([(7, 1)], HOUR)).unwrap(), 1);
            it.assert_holds(typed.key(&7), "1");
        }),
    ]
}

/// Asserts that `file` is an intact backup with the fixed pairs, and returns its summary.
#[track_caller]
pub(super) fn check_backup(file: &std::path::Path) -> Backup {
    let contents = Contents::open(file).unwrap();
    assert_eq!(contents.scan(&Scan::prefix(FIXED_PREFIX)).pairs.len(), FIXED_PAIRS as usize);
    contents.backup()
}

/// The quota that rows set. It leaves room for all others.
pub(super) const QUOTA_BYTES: u64 = 1 << 30;

fn whole_map() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::backup", |it| {
            assert_eq!(it.across(|| it.root.backup(it.file())).unwrap(), check_backup(&it.file()));
        }),
        both!("Clerk::backup_with_progress", |it| {
            let backup = it.across(|| it.root.backup_with_progress(it.file(), drop)).unwrap();
            assert_eq!(backup, check_backup(&it.file()));
        }),
        with_async!("Node::compact", |it| it.across(|| it.node.compact()).unwrap()),
        blocking!("Map::compact", |it| it.across(|| it.root.compact()).unwrap()),
        both!("Clerk::quota", |it| assert!(it.across(|| it.root.quota()).unwrap().used > 0)),
        both!("Clerk::set_quota", |it| {
            it.across(|| it.root.set_quota(Some(QUOTA_BYTES))).unwrap();
            assert_eq!(it.wait(it.root.quota()).unwrap().set, Some(QUOTA_BYTES));
        }),
        both!("Clerk::limits", |it| assert_eq!(it.across(|| it.root.limits()).unwrap(), Default::default())),
        with_async!("Node::open_with", |it| {
            let opened = it.across(|| Node::open_with(it.dir(), shared().guest())).unwrap();
            assert_is_fixed_07(it.wait(opened.within(FIXED_PREFIX).get("07")).unwrap());
            it.wait(opened.shutdown()).unwrap();
        }),
        blocking!("Map::open_with", |it| {
            let opened = it.across(|| Map::open_with(it.dir(), shared().guest())).unwrap();
            assert_is_fixed_07(opened.within(FIXED_PREFIX).get("07").unwrap());
        }),
        // All rows of an API share one session, so these two have a guest of their own.
        with_async!("Clerk::close_session", |it| {
            let guest = it.wait(Node::open_with(it.dir(), shared().guest())).unwrap();
            it.wait(guest.delete("absent")).unwrap();
            it.across(|| guest.close_session()).unwrap();
            assert!(!it.wait(guest.delete("absent")).unwrap());
            it.wait(guest.shutdown()).unwrap();
        }),
        blocking!("Map::close_session", |it| {
            let guest = Map::open_with(it.dir(), shared().guest()).unwrap();
            guest.delete("absent").unwrap();
            it.across(|| guest.close_session()).unwrap();
            assert!(!guest.delete("absent").unwrap());
        }),
        with_async!("redis::listen", |it| {
            let mut options = redis::Options::new(([127, 0, 0, 1], 0).into());
            options.deadline = DEADLINE;
            let listener = it.wait(redis::listen(&it.own, &options)).unwrap();
            let mut client = BufReader::new(TcpStream::connect(listener.address()).unwrap());
            let mut ask = |command: &str| {
                client.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
                (&mut client).lines().next().unwrap().unwrap()
            };
            assert_eq!(it.call_across_takeover(|| [ask("DBSIZE"), ask("INCR key")]), [":0", ":1"]);
            it.assert_holds("key", "1");
        }),
    ]
}

/// Asserts that a change of members has the outcome that it has without a takeover. A private map refuses most of them.
#[track_caller]
fn assert_same_outcome<T>(across: Result<T, MemberError>, undisturbed: Result<T, MemberError>) {
    assert_eq!(across.err().map(|error| error.to_string()), undisturbed.err().map(|error| error.to_string()));
}

fn node() -> Vec<Vec<Row>> {
    vec![
        both!("Node::wait_ready", |it| it.across(|| it.node.wait_ready(DEADLINE)).unwrap()),
        both!("Node::node_status", |it| {
            assert!(it.across(|| it.node.node_status()).unwrap().pairs >= FIXED_PAIRS.into());
        }),
        both!("Node::metrics", |it| {
            assert!(it.across(|| it.node.metrics()).unwrap().counters.contains_key("map_read_snapshots_now"));
        }),
        both!("Node::digest", |it| {
            let version = it.wait(it.own.put("key", "1")).unwrap();
            assert!(it.across(|| it.node.digest()).unwrap().0 >= version);
        }),
        both!("Monitor::report", |it| {
            assert!(it.across(|| it.monitor.report()).unwrap().status.pairs >= FIXED_PAIRS.into());
        }),
        both!("Monitor::metrics_text", |it| {
            assert!(it.across(|| it.monitor.metrics_text()).unwrap().contains("raftmap_"));
        }),
        both!("Monitor::readiness", |it| assert!(it.across(|| it.monitor.readiness()).unwrap().is_ready())),
        both!("Clerk::members", |it| assert_eq!(it.across(|| it.root.members()).unwrap().members.len(), 1)),
        both!("Clerk::wait_voter", |it| {
            assert_eq!(it.across(|| it.root.wait_voter(1, DEADLINE)).unwrap().members.len(), 1);
        }),
        both!("Clerk::remove_member", |it| {
            assert_same_outcome(it.across(|| it.root.remove_member(1)), it.wait(it.root.remove_member(1)));
        }),
        both!("Clerk::allow_member", |it| {
            assert_same_outcome(it.across(|| it.root.allow_member(2)), it.wait(it.root.allow_member(2)));
        }),
        both!("Clerk::transfer_leadership", |it| {
            let transfer = || it.root.transfer_leadership(None);
            assert_same_outcome(it.across(transfer), it.wait(transfer()));
        }),
        with_async!("Clerk::revoke_key", |it| {
            assert_same_outcome(
                it.across(|| it.root.revoke_key([7; 32])),
                it.wait(it.root.revoke_key([7; 32])),
            );
        }),
    ]
}
