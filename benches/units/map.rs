//! The map alone: entries applied, keys read, and snapshots on both their ways.

use divan::Bencher;
use raftmap::kv::{Scan, SnapshotDecoder, StateMachine};
use raftmap_units::{entry, map, next, scattered};

const PAIRS: [u64; 2] = [1_000, 100_000];

fn main() {
    divan::main();
}

/// Entries that write to a full map, in its one session.
fn entries(pairs: u64) -> impl FnMut() -> Vec<u8> {
    let mut number = pairs;
    move || {
        number += 1;
        entry(number, scattered(number, pairs))
    }
}

#[divan::bench(args = PAIRS)]
fn put_over_a_value(bencher: Bencher<'_, '_>, pairs: u64) {
    let mut map = map(pairs);
    let apply = |entry: Vec<u8>| map.apply_bytes(next(&map), &entry, |_, _| {}).expect("a proposal");
    bencher.with_inputs(entries(pairs)).bench_local_values(apply);
}

/// Each finds its page shared for the first time.
#[divan::bench(args = PAIRS)]
fn put_beside_an_image(bencher: Bencher<'_, '_>, pairs: u64) {
    let full = map(pairs);
    let mut entries = entries(pairs);
    let first = entries();
    let apply = |mut map: StateMachine| {
        map.apply_bytes(next(&map), &first, |_, _| {}).expect("a proposal");
        map
    };
    bencher.with_inputs(|| full.clone()).bench_local_values(apply);
}

#[divan::bench(args = PAIRS)]
fn get(bencher: Bencher<'_, '_>, pairs: u64) {
    let (map, mut number) = (map(pairs), 0);
    let key = || {
        number += 1;
        format!("key-{:012}", scattered(number, pairs))
    };
    bencher.with_inputs(key).bench_local_values(|key| map.get(key.as_bytes()).expect("every key is there"));
}

#[divan::bench(args = PAIRS)]
fn scan_a_page(bencher: Bencher<'_, '_>, pairs: u64) {
    let (map, scan) = (map(pairs), Scan::prefix("key-0000000005"));
    bencher.bench_local(|| map.scan(&scan));
}

#[divan::bench(args = PAIRS, sample_count = 10)]
fn snapshot_out(bencher: Bencher<'_, '_>, pairs: u64) {
    let image = map(pairs).image();
    bencher.bench_local(|| image.chunks().map(|chunk| chunk.expect("it is in memory").len()).sum::<usize>());
}

#[divan::bench(args = PAIRS, sample_count = 10)]
fn snapshot_in(bencher: Bencher<'_, '_>, pairs: u64) {
    let content: Vec<Vec<u8>> =
        map(pairs).image().chunks().collect::<Result<_, _>>().expect("it is in memory");
    bencher.bench_local(|| {
        let mut restore = SnapshotDecoder::new();
        content.iter().for_each(|chunk| restore.feed(chunk).expect("it was just written"));
        restore.finish().expect("it is whole")
    });
}
