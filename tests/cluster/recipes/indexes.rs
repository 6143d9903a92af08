//! The secondary indexes of `examples/users.rs`.

#[expect(dead_code, reason = "`tests/cli` runs the example's `main`")]
#[expect(unreachable_pub, reason = "the example is a crate of its own")]
#[path = "../../../examples/users.rs"]
mod example;

use raftmap::blocking::Map;

use self::example::{Store, User};

#[test]
fn indexes_follow_concurrent_changes_of_a_user_and_keep_no_stale_entry() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let store = &Store::new(map.clone());

    // All threads move the same user to their own city and address. The user has the city as a name.
    let cities = ["York", "Yorktown", "Yo"];
    std::thread::scope(|scope| {
        for city in cities {
            scope.spawn(move || {
                for _ in 0..5 {
                    assert!(store.save(1, &User::new(city, city, city)).unwrap());
                    assert!(store.names_in(city).unwrap().iter().all(|name| name == city));
                }
            });
        }
    });
    let found = cities.map(|city| store.names_in(city).unwrap()).concat();
    assert_eq!((found.len(), map.len().unwrap()), (1, 3), "one user has one entry in each index");

    let rival = User::new("rival", &found[0], "Bath");
    assert!(!store.save(2, &rival).unwrap());
    store.remove(1).unwrap();
    assert_eq!(map.len().unwrap(), 0);
    assert!(store.save(2, &rival).unwrap());
}
