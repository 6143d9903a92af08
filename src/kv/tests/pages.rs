//! The tree of pages against a `BTreeMap`: pairs of all lengths, and clones that later writes must not change.

use std::collections::BTreeMap;
use std::ops::Bound;

use raftmap_storage::random::SplitMix64;

use super::layers::for_each_seed;
use super::*;
use crate::kv::store::builder::PairStoreBuilder;
use crate::kv::store::page::LEAF_PAGE_BYTES_MAX;
use crate::kv::store::pairs::PairStore;

type Model = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

fn assert_equals_model(pairs: &PairStore, model: &Model) {
    assert_eq!(pairs.length, model.len());
    let bytes: usize = model.iter().map(|(key, (value, _))| key.len() + value.len()).sum();
    assert_eq!(pairs.bytes, bytes as u64);
    pairs.tree.check_and_count_branches();
    let stored = pairs.tree.pages_from(&[]).flat_map(|page| {
        let bytes: usize = page.pairs().map(|pair| pair.record_bytes()).sum();
        assert!(bytes <= LEAF_PAGE_BYTES_MAX || page.pairs().count() == 1, "a page of {bytes} bytes");
        page.pairs().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.version)))
    });
    assert!(stored.eq(model.clone()));

    let (mut next, mut descending) = (Some(Scan { limit: 37, ..Scan::prefix("") }), Vec::new());
    while let Some(scan) = next {
        let page = pairs.scan_back(&scan).unwrap();
        next = scan.next(&page);
        descending.extend(page.pairs.into_iter().map(|pair| pair.key));
    }
    assert!(descending.iter().eq(model.keys().rev()));
}

/// The key of a number, in one of six families.
fn key_of_family(family: u64, number: u64) -> Vec<u8> {
    let digits = number.to_string().into_bytes();
    match family {
        0 => digits,
        1 => format!("key-{number:012}").into_bytes(),
        // Keys that begin with each other, of the bytes that pad a head and fill an unused one.
        2 => (0..=number.max(1).ilog2()).map(|bit| [0, 255][(number >> bit) as usize % 2]).collect(),
        // Equal heads, with the difference in the tails.
        3 => [&vec![b'a' + (number % 5) as u8; 4 + number as usize % 45], &digits[..]].concat(),
        4 if number < 6 => [&vec![255; KEY_BYTES_MAX as usize - 1], &digits[..]].concat(),
        4 => [&[255; 300], &digits[..]].concat(),
        _ => key_of_family(number % 5, number / 5),
    }
}

fn rebuild_with_builder(pairs: &PairStore) -> PairStore {
    let mut builder = PairStoreBuilder::default();
    pairs.tree.pages_from(&[]).flat_map(|page| page.pairs()).for_each(|pair| builder.push(pair));
    builder.finish()
}

/// The map grows, shrinks and grows again. Values are empty, short, longer than a page, or at the limit.
fn run_seed(seed: u64) {
    let mut random = SplitMix64(seed);
    let mut below = move |bound: u64| random.below(bound);
    // One seed in seven has a page for most pairs, and so three levels of branches.
    let deep = seed.is_multiple_of(7);
    let (keys, long) = if deep { (12_000, 0) } else { (10 + below(1_500), below(4) * 600) };
    let (mut pairs, mut model) = (PairStore::default(), Model::new());
    let mut images = vec![(pairs.clone(), model.clone())];
    for version in 1..=keys * 5 / 2 {
        let mut key = key_of_family(seed % 6, below(keys));
        let shrinks = version / keys == 1;
        let next = model.range(key.clone()..).next().map(|(key, _)| key.clone());
        let from = Keys::Range { start: key.clone().into(), end: None };
        let first = pairs
            .scan(&Scan { keys: from, after: None, limit: 1 })
            .unwrap()
            .pairs
            .pop()
            .map(|pair| pair.key.to_vec());
        assert_eq!(first.as_ref(), next.as_ref());
        if shrinks {
            key = next.unwrap_or(key);
        }
        pairs.tree.prefetch([&key[..], &[], &[255; 9]].into_iter());
        let found = pairs.tree.get(&key).map(|(_, pair)| (pair.value.to_vec(), pair.version));
        assert_eq!(found.as_ref(), model.get(&key));
        if below(10) < if shrinks { 9 } else { 1 } {
            assert_eq!(pairs.delete(&key).unwrap(), model.remove(&key).is_some());
        } else {
            let length = match below(2_000) {
                0 => VALUE_BYTES_MAX.into(),
                _ if deep => 600,
                _ => [0, 8, 8, 60, below(1 + long)][below(5) as usize],
            };
            let value = vec![version as u8; length as usize];
            pairs.put(&key, &value, version).unwrap();
            model.insert(key, (value, version));
        }
        if below(keys / 2) == 0 {
            images.push((pairs.clone(), model.clone()));
        }
        if below(keys * 2) == 0 {
            pairs = rebuild_with_builder(&pairs);
        }
    }
    images.iter().for_each(|(image, then)| assert_equals_model(image, then));
    assert_equals_model(&pairs, &model);
    for (key, (value, version)) in &model {
        assert_eq!(
            pairs.get(key).unwrap(),
            Some(Versioned { value: value.clone().into(), version: *version })
        );
        let from = Scan { keys: Keys::Prefix(Bytes::new()), after: Some(key.clone().into()), limit: 1 };
        let next = pairs.scan(&from).unwrap().pairs.first().map(|pair| pair.key.to_vec());
        assert_eq!(
            next.as_ref(),
            model.range::<[u8], _>((Bound::Excluded(&key[..]), Bound::Unbounded)).next().map(|(key, _)| key)
        );
    }
}

/// `RAFTMAP_SEED=n` plays that seed alone.
#[test]
fn the_page_tree_matches_a_btree_map_under_random_writes() {
    for_each_seed("the_page_tree_matches_a_btree_map_under_random_writes", 15..28, run_seed);
}

#[test]
fn a_map_that_shrinks_merges_its_pages_and_branches() {
    let size =
        |pairs: &PairStore| (pairs.tree.pages_from(&[]).count(), pairs.tree.check_and_count_branches());
    let mut full = PairStore::default();
    (0..5_000_u32).for_each(|number| _ = full.put(&number.to_be_bytes(), &[7; 600], 1).unwrap());
    let (mut emptied, mut thinned) = (full.clone(), full.clone());
    for number in 0..5_000_u32 {
        emptied.put(&number.to_be_bytes(), &[], 2).unwrap();
        if number % 200 != 0 {
            thinned.delete(&number.to_be_bytes()).unwrap();
        }
    }
    assert_eq!(size(&full).0, 5_000);
    let (pages, branches) = size(&emptied);
    assert!(pages < 300 && branches < 15, "{pages} pages and {branches} branches");
    assert_eq!(size(&thinned), (25, 1));
}

#[test]
fn a_long_value_is_shared_with_its_readers() {
    let mut pairs = PairStore::default();
    pairs.put(b"key", &[7; 2 * LEAF_PAGE_BYTES_MAX], 1).unwrap();
    assert_eq!(
        pairs.get(b"key").unwrap().unwrap().value.as_ptr(),
        pairs.tree.get(b"key").unwrap().1.value.as_ptr()
    );
}

#[test]
fn an_emptied_page_tree_accepts_new_pairs() {
    let mut pairs = PairStore::default();
    for round in 0..3 {
        (0..2_000_u32).for_each(|number| _ = pairs.put(&number.to_be_bytes(), &[7; 50], 1 + round).unwrap());
        assert_eq!(pairs.length, 2_000);
        for number in 0..2_000_u32 {
            assert!(pairs.delete(&number.to_be_bytes()).unwrap());
        }
        assert_equals_model(&pairs, &Model::new());
    }
}

#[test]
fn inserts_in_ascending_key_order_leave_full_pages() {
    let mut pairs = PairStore::default();
    (0..10_000_u32).for_each(|number| _ = pairs.put(&number.to_be_bytes(), &[7; 50], 1).unwrap());
    let (pages, bytes) = (pairs.tree.pages_from(&[]).count(), 10_000 * (17 + 4 + 50));
    assert!(pages * LEAF_PAGE_BYTES_MAX * 9 / 10 < bytes, "{pages} pages for {bytes} bytes");
}

#[test]
fn consuming_a_tree_yields_all_pages_and_releases_each_yielded_page() {
    let mut pairs = PairStore::default();
    (0..10_000_u32).for_each(|key| _ = pairs.put(&key.to_be_bytes(), &[1; 200], 1).unwrap());
    let frozen = pairs.tree.clone();
    (0..10_000_u32).step_by(100).for_each(|key| _ = pairs.put(&key.to_be_bytes(), &[1; 200], 1).unwrap());
    let mut consumed = frozen.into_pages();
    for page in pairs.tree.pages_from(&[]) {
        assert_eq!(consumed.next().unwrap().records(), page.records());
        assert_eq!(page.reference_count(), 1);
    }
    assert!(consumed.next().is_none());
}
