//! Typed maps that are read by the first parts of their keys, and the typed parts of transactions. The blocking calls forward to
//! the async ones, so these tests cover both.

use std::time::Duration;

use raftmap::blocking::{Map, TypedMap};
use raftmap::results::Compared;
use raftmap::typed::{MapKey, TupleKey, TypedError, TypedEvent};
use raftmap::{Condition, Error, Keys, Transacted, Transaction};
use support::DEADLINE;

use super::HOUR;

fn open() -> (tempfile::TempDir, Map) {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    (dir, map)
}

/// Stores two pairs under each of `firsts`, and checks that each kind of call on one first part meets its pairs and no others.
fn check_first_parts_stay_apart<F: MapKey + Clone>(map: &Map, name: &str, firsts: &[F]) {
    let whole = map.typed::<(F, u8), usize>(name);
    let pairs_of = |position| vec![(0, position), (u8::MAX, position)];
    let watches = Vec::from_iter(firsts.iter().map(|first| whole.within(first).watch(.., None).unwrap()));
    let mut fill = Transaction::new();
    for (position, first) in firsts.iter().enumerate() {
        for (last, value) in pairs_of(position) {
            fill = fill.put_in(&whole, &(first.clone(), last), &value).unwrap();
        }
    }
    map.apply(fill).unwrap();

    let (snapshot, view) = (whole.snapshot().unwrap(), whole.mirror().unwrap().view().unwrap());
    for ((position, first), mut watch) in firsts.iter().enumerate().zip(watches) {
        let (part, pairs) = (whole.within(first), pairs_of(position));
        assert_eq!(part.range(.., 9).unwrap(), pairs);
        assert_eq!(part.range(1.., 9).unwrap(), pairs[1..]);
        assert_eq!(Vec::from_iter(part.range_back(..).map(Result::unwrap)), [pairs[1], pairs[0]]);
        assert_eq!(part.count(..).unwrap(), 2);
        assert_eq!(part.mirror().unwrap().range(..).unwrap(), pairs);
        assert_eq!(view.within(first).range(..).unwrap(), pairs);
        assert_eq!(whole.transact(|t| t.within(first).range(..)).unwrap(), pairs);
        assert_eq!(whole.transact(|t| t.within(first).last(.., 1)).unwrap(), pairs[1..]);

        let Some(TypedEvent::Changes { changes, .. }) = watch.next_timeout(DEADLINE).unwrap() else {
            panic!("the watch has missed the transaction");
        };
        let changes = changes.into_iter().map(Result::unwrap);
        assert_eq!(Vec::from_iter(changes.map(|change| (change.key, change.now.unwrap()))), pairs);
    }

    for (position, first) in firsts.iter().enumerate() {
        match position % 3 {
            0 => assert_eq!(whole.within(first).delete_all(..).unwrap(), 2),
            1 => _ = map.apply(Transaction::new().clear_in(&whole.within(first), ..)).unwrap(),
            _ => whole
                .transact(|t| {
                    t.within(first).clear(..);
                    Ok::<_, Error>(())
                })
                .unwrap(),
        }
        assert_eq!(whole.count(..).unwrap() as usize, 2 * (firsts.len() - position - 1));
        assert_eq!(Vec::from_iter(snapshot.within(first).range(..).map(Result::unwrap)), pairs_of(position));
    }
}

#[test]
fn a_first_part_matches_as_a_whole_in_every_kind_of_call() {
    let (_dir, root) = open();
    let map = root.within("tenant/");
    // This is the first key after those of the map `numbers`, whose highest first part is all 0xFF.
    map.put("numbers0", "foreign").unwrap();

    check_first_parts_stay_apart(
        &map,
        "words",
        &["", "a", "ab", "a\0", "a\0\0", "a/", "b"].map(String::from),
    );
    check_first_parts_stay_apart(&map, "bytes", &[vec![0], vec![0, 0xFF], vec![0xFF], vec![0xFF, 0xFF]]);
    check_first_parts_stay_apart(&map, "numbers", &[0, 0xFE, 0xFF, 0x100, u16::MAX]);
    check_first_parts_stay_apart(
        &map,
        "nested",
        &[(1_u8, "a".to_owned()), (1, "ab".into()), (2, "a".into())],
    );
    assert_eq!(root.len().unwrap(), 1);
}

#[test]
fn a_map_within_first_parts_stores_under_the_bytes_of_the_whole_key() {
    fn within<K: TupleKey>(map: &TypedMap<K, u8>, first: impl Into<K::First>) -> TypedMap<K::Rest, u8> {
        map.within(&first.into())
    }

    let (_dir, map) = open();
    let whole = map.typed::<(String, i16, String, String), u8>("m");
    let last_part = within(&within(&within(&whole, "a\0"), -2_i16), "b");
    assert_eq!(last_part.key(&"z".into()), &b"m/a\0\xFF\0\0\x7F\xFEb\0\0z"[..]);

    last_part.put(&String::new(), &1).unwrap();
    assert_eq!(whole.range(.., 9).unwrap(), [(("a\0".into(), -2, "b".into(), String::new()), 1)]);
    assert_eq!(last_part.range(.., 9).unwrap(), [(String::new(), 1)]);
}

#[test]
fn each_typed_condition_lets_a_transaction_pass_only_if_it_is_met() {
    let (_dir, map) = open();
    let names = &map.within("tenant/").typed::<u8, String>("names");
    let ada = "ada".to_owned();
    let version = names.put(&1, &ada).unwrap();

    let new = Transaction::new;
    for (met, unmet) in [
        (new().when_absent(names, &2), new().when_absent(names, &1)),
        (new().when_present(names, &1), new().when_present(names, &2)),
        (new().when_at(names, &1, version), new().when_at(names, &1, version + 1)),
        (new().when_holds(names, &1, &ada).unwrap(), new().when_holds(names, &1, &"bob".into()).unwrap()),
        (new().when_count(names, .., 1..=1, version), new().when_count(names, 2.., 1..=1, version)),
        (new().when_count(names, .., 0..=9, u64::MAX), new().when_count(names, .., 0..=9, version - 1)),
    ] {
        assert!(matches!(map.commit(met).unwrap(), Transacted::Done { .. }));
        assert!(matches!(map.apply(unmet.delete_in(names, &1)), Err(Error::Unmet { condition: 0, .. })));
    }
    assert_eq!(names.get(&1).unwrap(), Some(ada));
}

#[test]
fn each_typed_step_has_the_effect_of_its_untyped_namesake() -> raftmap::Result<()> {
    let (_dir, root) = open();
    let map = root.within("tenant/");
    let (numbers, log) = (&map.typed::<u8, i64>("numbers"), &map.typed::<String, char>("log"));
    numbers.load_for((1..=6).map(|key| (key, 0)), HOUR)?;
    numbers.put(&7, &0)?;

    let steps = Transaction::new()
        .put_in(numbers, &1, &10)?
        .replace_in(numbers, &2, &20)?
        .keep_in(numbers, &3)
        .delete_in(numbers, &4)
        .clear_in(numbers, 5..=6)
        .touch_in(numbers, &7, HOUR)
        .put_for_in(numbers, &8, &80, HOUR)?
        .add_for_in(numbers, &9, -9, HOUR)
        .push_in(log, &'a')?
        .push("untyped/", "")
        .push_for_in(log, &'b', HOUR)?
        .add_in(numbers, &1, 1);
    let Transacted::Done { version, number: 11 } = map.commit(steps.clone())? else { panic!("a wrong sum") };

    let found = (1..=9).filter_map(|key| Some((key, numbers.get_with_ttl(&key).unwrap()?)));
    let found = Vec::from_iter(found.map(|(key, (value, ttl))| (key, value, ttl.is_some())));
    assert_eq!(
        found,
        [(1, 11, false), (2, 20, true), (3, 0, false), (7, 0, true), (8, 80, true), (9, -9, true)]
    );

    let pushed = steps.pushed_keys_in(log, version);
    assert_eq!(log.get_many(&pushed)?, [Some('a'), Some('b')]);
    assert!(log.get_with_ttl(&pushed[1])?.unwrap().1.is_some());
    Ok(())
}

#[test]
fn typed_parts_keep_the_prefix_of_their_map_and_untyped_ones_take_that_of_the_commit() -> raftmap::Result<()>
{
    let (_dir, root) = open();
    let [ada, bob, bank] = &["ada/", "bob/", ""].map(|tenant| root.within(tenant).typed::<u8, i64>("cash"));
    ada.put(&1, &100)?;
    root.put("ada/open", "")?;

    let transfer = Transaction::new()
        .when_holds(ada, &1, &100)?
        .when(Condition::present("open"))
        .when_absent(bob, &1)
        .add_in(ada, &1, -11)
        .put("receipt", "")
        .add_in(bob, &1, 10)
        .add_in(bank, &1, 1);
    root.within("ada/").apply(transfer)?;

    assert_eq!([ada.get(&1)?, bob.get(&1)?, bank.get(&1)?], [Some(89), Some(10), Some(1)]);
    assert!(root.get("ada/receipt")?.is_some());
    assert_eq!(root.len()?, 5);
    Ok(())
}

#[test]
fn a_value_without_json_is_named_in_the_error_and_nothing_is_written() {
    let (_dir, map) = open();
    let (readings, key) = (&map.typed::<String, f64>("readings"), &"cellar".to_owned());
    let begun = || Transaction::new().put("other", "");
    for built in [
        begun().when_holds(readings, key, &f64::NAN),
        begun().put_in(readings, key, &f64::NAN),
        begun().put_for_in(readings, key, &f64::NAN, HOUR),
        begun().replace_in(readings, key, &f64::NAN),
    ] {
        let error = built.unwrap_err();
        assert!(error.to_string().contains("`readings/cellar`"), "{error}");
    }

    assert!(matches!(begun().push_in(readings, &f64::NAN), Err(TypedError::Value { .. })));
    assert!(matches!(readings.push(&f64::NAN), Err(TypedError::Value { .. })));
    assert!(matches!(readings.compare_and_put(key, 0, &f64::NAN), Err(TypedError::Value { .. })));
    let pushed = readings.transact(|t| t.put(key, &1.0).and_then(|()| t.push(&f64::NAN)));
    assert!(matches!(pushed, Err(TypedError::Value { .. })));
    assert_eq!(map.count(Keys::all()).unwrap(), 0);
}

#[test]
fn typed_maps_count_push_compare_and_read_many_keys() -> raftmap::Result<()> {
    let (_dir, root) = open();
    let map = root.within("tenant/");
    let (hits, log) = (map.typed::<u8, i64>("hits"), map.typed::<String, char>("log"));
    assert_eq!((hits.add(&1, -2)?, hits.add_for(&2, 5, HOUR)?), (-2, 5));
    assert!(matches!(hits.compare_and_put(&1, 0, &9)?, Compared::Mismatch { .. }));
    assert!(matches!(hits.compare_and_put(&3, 0, &9)?, Compared::Swapped { .. }));

    let (before, first) = (hits.snapshot()?, log.push(&'a')?);
    let second = root.transact(|t| {
        hits.during(t).add(&1, 1);
        hits.during(t).add_for(&4, 4, HOUR);
        assert_eq!(hits.during(t).get_many(&[4, 0, 1])?, [Some(4), None, Some(-1)]);
        log.during(t).push_for(&'b', HOUR)
    })?;
    assert_eq!(before.get_many(&[3, 4, 1])?, [Some(9), None, Some(-2)]);
    assert_eq!(log.range(.., 9)?, [(first, 'a'), (log.decode_key(&second.get().unwrap())?, 'b')]);
    Ok(())
}

#[test]
fn a_typed_change_has_the_old_value_and_the_cause_and_a_foreign_pair_hides_no_other() -> raftmap::Result<()> {
    let (_dir, map) = open();
    let numbers = map.typed::<u8, u8>("numbers");
    let index = map.apply(Transaction::new().put(numbers.key(&1), "foreign").put_in(&numbers, &2, &20)?)?;
    let mut watch = numbers.watch(.., Some(index - 1))?;
    let Some(Ok(TypedEvent::Changes { changes, .. })) = watch.next() else { panic!("no changes") };
    assert!(matches!(&changes[..], [Err(TypedError::Value { .. }), Ok(change)] if change.now == Some(20)));

    let mut mirror = numbers.mirror()?;
    mirror.reached(map.apply(Transaction::new().put_in(&numbers, &1, &11)?.put_in(&numbers, &2, &21)?)?)?;
    let changes = mirror.next_timeout(DEADLINE)?.unwrap().into_iter().map(Result::unwrap);
    let changes = Vec::from_iter(changes.map(|change| (change.before, change.now)));
    assert_eq!(changes, [(None, Some(11)), (Some(20), Some(21))]);

    let mut watch = numbers.watch(2..=2, None)?;
    numbers.touch(&2, Duration::from_millis(1))?;
    let Some(TypedEvent::Changes { changes, .. }) = watch.next_timeout(DEADLINE)? else {
        panic!("no expiry")
    };
    assert!(matches!(&changes[..], [Ok(change)] if change.expired && change.now.is_none()));
    Ok(())
}
