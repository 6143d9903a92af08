//! A typed map notices another key type, and never reaches the pairs of another map.

use raftmap::blocking::{Map, TypedMap};
use raftmap::typed::{MapKey, TypedError};
use raftmap::{Error, OpenOptions, Transaction};

/// Makes every kind of call that takes a range, and returns the errors' messages.
fn range_calls<K: MapKey>(map: &Map, typed: &TypedMap<K, i64>) -> Vec<Result<(), String>> {
    let snapshot = typed.snapshot().unwrap();
    let mut refused = typed.pairs(..);
    let first = refused.next().transpose().map(drop);
    assert!(first.is_ok() || refused.next().is_none(), "a refusal ends the stream");

    let results: [Result<(), TypedError>; _] = [
        first,
        typed.range_back(..).visit(|_, _| {}),
        typed.count(..).map(drop),
        typed.watch(.., None).map(drop),
        typed.mirror().map(drop),
        snapshot.range(..).next().transpose().map(drop),
        snapshot.count(..).map(drop),
        typed.transact(|t| t.range(..).map(drop)),
        typed.transact(|t| t.last(.., 1).map(drop)),
        typed.transact(|t| {
            t.clear(..);
            Ok(())
        }),
        map.apply(Transaction::new().when_count(typed, .., 0..=9, u64::MAX)).map(drop).map_err(Into::into),
        map.apply(Transaction::new().clear_in(typed, ..)).map(drop).map_err(Into::into),
        typed.delete_all(..).map(drop),
    ];
    results.into_iter().map(|result| result.map_err(|error| error.to_string())).collect()
}

/// Makes every kind of call that takes a key.
fn key_calls<K: MapKey + Clone>(map: &Map, typed: &TypedMap<K, i64>, key: &K) -> Vec<Result<(), String>> {
    let results: [Result<(), TypedError>; _] = [
        typed.get(key).map(drop),
        typed.get_many(std::slice::from_ref(key)).map(drop),
        typed.snapshot().unwrap().get(key).map(drop),
        typed.transact(|t| t.get(key).map(drop)),
        typed.delete(key).map(drop),
        map.apply(Transaction::new().when_absent(typed, key)).map(drop).map_err(Into::into),
        typed.put(key, &1).map(drop),
        typed.add(key, 1).map(drop),
        typed.transact(|t| t.put(key, &1)),
        map.apply(Transaction::new().add_in(typed, key, 1)).map(drop).map_err(Into::into),
    ];
    results.into_iter().map(|result| result.map_err(|error| error.to_string())).collect()
}

#[track_caller]
fn assert_all_refused(results: &[Result<(), String>], words: &str) {
    assert!(results.iter().all(|it| it.as_ref().is_err_and(|why| why.contains(words))), "{results:#?}");
}

#[test]
fn another_key_type_is_refused_until_the_pairs_are_moved() {
    let dir = tempfile::tempdir().unwrap();
    Map::open(dir.path()).unwrap().typed::<u64, i64>("users").put(&7, &70).unwrap();

    let reader = Map::open_with(dir.path(), OpenOptions::new().read_only()).unwrap();
    assert_eq!(reader.typed::<u64, i64>("users").get(&7).unwrap(), Some(70));
    assert!(matches!(reader.typed::<i64, i64>("users").get(&7), Err(TypedError::KeyType { .. })));
    assert_eq!(reader.typed::<u8, i64>("none").mirror().unwrap().get(&1).unwrap(), None);
    drop(reader);

    let map = Map::open(dir.path()).unwrap();
    let (old, new) = (map.typed::<u64, i64>("users"), map.typed::<i64, i64>("users"));
    assert_all_refused(&[key_calls(&map, &new, &7), range_calls(&map, &new)].concat(), "`u64`, not `i64`");
    assert_eq!(new.load([(7, 1)]).unwrap_err().stored, 0);
    assert_eq!(map.len().unwrap(), 1, "the record is no key of the user");

    let moved = map.typed::<i64, i64>("users-2");
    moved.load(old.pairs(..).map(|pair| pair.map(|(key, value)| (key as i64, value)))).unwrap();
    old.delete_all(..).unwrap();
    new.load(moved.pairs(..)).unwrap();
    assert_eq!(new.get(&7).unwrap(), Some(70));
    assert!(matches!(old.get(&7), Err(TypedError::KeyType { .. })));
}

#[test]
fn every_first_write_and_a_watch_of_an_empty_map_record_the_type() {
    let map = Map::temporary().unwrap();
    type Use<'a> = &'a dyn Fn(TypedMap<(u8, u8), i64>);
    let uses: [Use<'_>; _] = [
        &|typed| _ = typed.within(&1).add(&1, 1).unwrap(),
        &|typed| _ = typed.load([((1, 1), 1)]).unwrap(),
        &|typed| typed.transact(|t| t.put(&(1, 1), &1)).unwrap(),
        &|typed| _ = map.apply(Transaction::new().add_in(&typed, &(1, 1), 1)).unwrap(),
        &|typed| drop(typed.watch(.., None).unwrap()),
    ];
    for (name, first_use) in uses.into_iter().enumerate() {
        let other = map.typed::<u16, i64>(&name.to_string());
        assert_eq!(other.get(&1).unwrap(), None);
        first_use(map.typed(&name.to_string()));
        assert!(matches!(other.get(&1), Err(TypedError::KeyType { .. })), "{name}");
    }
}

#[test]
fn a_new_map_among_the_keys_of_another_is_refused() {
    let map = Map::temporary().unwrap();
    map.typed::<String, i64>("users").put(&"banned/ada".into(), &1).unwrap();
    for inner in [map.typed::<String, i64>("users/banned"), map.within("users/").typed("new")] {
        let calls = [key_calls(&map, &inner, &"ada".into()), range_calls(&map, &inner)].concat();
        assert_all_refused(&calls, "lie among those of `users`");
    }
    map.typed::<u8, i64>("users2/banned").put(&1, &1).unwrap();
}

/// Either map may store its record first. Usually the outer map does, and the inner map then gives way.
#[tokio::test]
async fn of_two_overlapping_maps_that_begin_together_neither_lists_the_pairs_of_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let node = raftmap::Node::open(dir.path()).await.unwrap();
    let (ada, bob) = ("ada".to_owned(), "bob".to_owned());

    let mut inner_gave_way = false;
    for round in 0..50 {
        let map = node.within(format!("{round}/"));
        let (users, banned) = (map.typed::<String, i64>("users"), map.typed::<String, i64>("users/banned"));
        let (outer, inner) = tokio::join!(users.put(&ada, &1), banned.put(&bob, &2));
        outer.unwrap();

        for users in [users, map.typed("users")] {
            match (&inner, users.count(..).await) {
                (Err(TypedError::Overlap { .. }), Ok(1)) => inner_gave_way = true,
                (Ok(_), Err(TypedError::Overlap { .. })) => assert_eq!(banned.count(..).await.unwrap(), 1),
                outcome => panic!("round {round}: {outcome:?}"),
            }
        }
    }
    assert!(inner_gave_way);
}

#[test]
fn overlapping_maps_without_records_stay_readable_and_can_be_separated() {
    let map = Map::temporary().unwrap();
    let (users, banned) = (map.typed::<String, i64>("users"), map.typed::<String, i64>("users/banned"));
    let (ada, bob) = ("ada".to_owned(), "bob".to_owned());
    map.put(users.key(&ada), "1").unwrap();
    map.put(banned.key(&bob), "2").unwrap();
    assert!(matches!(map.typed::<u64, i64>("users/banned").get(&1), Err(TypedError::KeyType { .. })));

    assert_eq!((users.add(&ada, 0).unwrap(), banned.add(&bob, 0).unwrap()), (1, 2));
    let reaching = [key_calls(&map, &users, &"banned/bob".into()), range_calls(&map, &users)].concat();
    assert_all_refused(&reaching, "`users/banned` lie among");
    assert!(key_calls(&map, &users, &ada).iter().all(Result::is_ok));
    assert_eq!(users.count(.."b".to_owned()).unwrap(), 1);

    let moved = map.typed::<String, i64>("banned");
    moved.load(banned.pairs(..)).unwrap();
    banned.delete_all(..).unwrap();
    assert_eq!((users.count(..).unwrap(), moved.get(&bob).unwrap()), (1, Some(2)));
    assert!(range_calls(&map, &users).iter().all(Result::is_ok));
}

#[test]
fn a_typed_map_of_a_copied_directory_is_refused_on_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
    Map::open(&original).unwrap().typed::<u8, i64>("t").put(&1, &1).unwrap();
    assert!(std::process::Command::new("cp").arg("-Rp").args([&original, &copy]).status().unwrap().success());

    let (original, copy) = (Map::open(original).unwrap(), Map::open(copy).unwrap());
    let typed = copy.typed::<u8, i64>("t");
    assert!(matches!(original.apply(Transaction::new().add_in(&typed, &1, 1)), Err(Error::OtherMap)));
    let read = original.transact(|t| typed.during(t).get(&1));
    assert!(matches!(read, Err(TypedError::Call(Error::OtherMap))));
    assert!(matches!(
        typed.at(&original.snapshot().unwrap()).get(&1),
        Err(TypedError::Call(Error::OtherMap))
    ));
}
