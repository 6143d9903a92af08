//! The rows of a typed map's reads and writes.

use super::*;

pub(super) fn rows() -> Vec<Vec<Row>> {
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
