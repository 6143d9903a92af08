//! The rows of reads that return one response.

use super::*;

pub(super) fn rows() -> Vec<Vec<Row>> {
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
