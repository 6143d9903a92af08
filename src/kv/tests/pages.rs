//! The tree of pages against a `BTreeMap`: pairs of all lengths, and images that stand still.

use std::collections::BTreeMap;
use std::ops::Bound;

use raftmap_storage::random::SplitMix64;

use super::*;
use crate::kv::store::page::PAGE_BYTES;
use crate::kv::store::pairs::Pairs;

type Model = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

fn check(pairs: &Pairs, model: &Model) {
    assert_eq!(pairs.length, model.len());
    let bytes: usize = model.iter().map(|(key, (value, _))| key.len() + value.len()).sum();
    assert_eq!(pairs.bytes, bytes as u64);
    let stored = pairs.tree.pages_from(&[]).flat_map(|page| {
        assert!(!page.is_empty());
        let bytes: usize = page.pairs().map(|pair| pair.length()).sum();
        assert!(bytes <= PAGE_BYTES || page.pairs().count() == 1, "a page of {bytes} bytes");
        page.pairs().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.version)))
    });
    assert!(stored.eq(model.clone()));
}

/// Keys close together, so that they meet; values of nothing, of some bytes, and over a page.
fn play(seed: u64, steps: u64) {
    let mut random = SplitMix64(seed);
    let mut below = move |bound: u64| random.draw() % bound;
    let (keys, long) = (10 + below(3_000), below(4) * 600);
    let (mut pairs, mut model) = (Pairs::default(), Model::new());
    let mut images = vec![(pairs.clone(), model.clone())];
    for version in 1..=steps {
        let key = match below(keys) {
            number if number % 50 == 7 => vec![b'k'; 30 + number as usize % 60],
            number => number.to_string().into_bytes(),
        };
        let deletes = if version / 1_000 % 3 == 2 { 8 } else { 2 };
        let expected = model.get(&key).map_or(0, |(_, version)| *version);
        assert_eq!(pairs.get(&key).map_or(0, |found| found.version), expected);
        if below(10) < deletes {
            let existed = model.remove(&key).is_some();
            assert_eq!(pairs.delete(&key), existed);
        } else {
            let length = [0, 8, 8, 60, below(1 + long)][below(5) as usize];
            let value = vec![version as u8; length as usize];
            pairs.put(&key, &value, version);
            model.insert(key, (value, version));
        }
        if below(500) == 0 {
            images.push((pairs.clone(), model.clone()));
        }
        if below(700) == 0 {
            let (image, then) = images.swap_remove(below(images.len() as u64) as usize);
            check(&image, &then);
            images.push((pairs.clone(), model.clone()));
        }
    }
    images.iter().for_each(|(image, then)| check(image, then));
    check(&pairs, &model);
    for (key, (value, version)) in &model {
        assert_eq!(pairs.get(key), Some(Versioned { value: value.clone().into(), version: *version }));
        let from = Scan { keys: Keys::Prefix(Bytes::new()), after: Some(key.clone().into()), limit: 1 };
        let next = pairs.scan(&from).pairs.first().map(|pair| pair.key.to_vec());
        assert_eq!(
            next.as_ref(),
            model.range::<[u8], _>((Bound::Excluded(&key[..]), Bound::Unbounded)).next().map(|(key, _)| key)
        );
    }
}

#[test]
fn pages_hold_what_a_plain_map_holds() {
    (0..12).for_each(|seed| play(seed, 4_000));
}

#[test]
fn what_is_emptied_takes_pairs_again() {
    let mut pairs = Pairs::default();
    for round in 0..3 {
        (0..2_000_u32).for_each(|number| pairs.put(&number.to_be_bytes(), &[7; 50], 1 + round));
        assert_eq!(pairs.length, 2_000);
        for number in 0..2_000_u32 {
            assert!(pairs.delete(&number.to_be_bytes()));
        }
        check(&pairs, &Model::new());
    }
}

#[test]
fn keys_that_only_rise_fill_their_pages() {
    let mut pairs = Pairs::default();
    (0..10_000_u32).for_each(|number| pairs.put(&number.to_be_bytes(), &[7; 50], 1));
    let (pages, bytes) = (pairs.tree.pages_from(&[]).count(), 10_000 * (17 + 4 + 50));
    assert!(pages * PAGE_BYTES * 9 / 10 < bytes, "{pages} pages for {bytes} bytes");
}
