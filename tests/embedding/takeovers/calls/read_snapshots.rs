//! The rows of read snapshots, plain and typed.

use super::*;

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

pub(super) fn rows() -> Vec<Vec<Row>> {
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
