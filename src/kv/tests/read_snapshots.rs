//! The limits of read snapshots. The simulator checks their contents against its model.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap_storage::random::SplitMix64;

use super::*;
use crate::kv::{
    ReadSnapshotId, ReadSnapshotLimits, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection,
    ReadSnapshots,
};

const LIMITS: ReadSnapshotLimits = ReadSnapshotLimits {
    count: 2,
    lifetime: Duration::from_secs(10),
    bytes: 50_000,
    limits_kept_bytes: true,
};

fn map_with_pairs(pairs: u64) -> StateMachine {
    let mut map = StateMachine::new(Limits::default());
    (0..pairs).for_each(|key| _ = map.pairs.put(&key.to_be_bytes(), &[0; 100], 0).unwrap());
    map
}

fn open_read_snapshot(held: &mut ReadSnapshots, map: &mut StateMachine, second: u64) -> ReadSnapshotResponse {
    held.serve(Duration::from_secs(second), map.log_time(), map, &ReadSnapshotRequest::Open { token: second })
        .unwrap()
        .1
}

fn is_held(held: &mut ReadSnapshots, map: &mut StateMachine, token: u64) -> bool {
    let read = ReadSnapshotRequest::Read(
        ReadSnapshotId { index: Index(0), token },
        ReadSnapshotSelection::Keys(Vec::new()),
    );
    held.serve(Duration::ZERO, map.log_time(), map, &read).unwrap().1 != ReadSnapshotResponse::Gone
}

#[test]
fn read_snapshots_are_limited_in_number_and_lifetime() {
    let (mut map, held) = (map_with_pairs(1), &mut ReadSnapshots::new(LIMITS, None));
    let opened = [1, 2, 3].map(|second| open_read_snapshot(held, &mut map, second));
    assert_eq!(
        opened,
        [ReadSnapshotResponse::Opened, ReadSnapshotResponse::Opened, ReadSnapshotResponse::TooMany]
    );
    held.release_expired(Duration::from_secs(11));
    assert_eq!([1, 2, 3].map(|token| is_held(held, &mut map, token)), [false, true, false]);
}

#[test]
fn the_lifetime_of_a_read_snapshot_counts_from_its_last_use() {
    let (mut map, held) = (map_with_pairs(1), &mut ReadSnapshots::new(LIMITS, None));
    open_read_snapshot(held, &mut map, 1);
    let (id, report) =
        (ReadSnapshotId { index: Index(0), token: 1 }, ReadSnapshotSelection::Keys(Vec::new()));
    assert_eq!(
        held.clone_held_states().read(id, &report).unwrap(),
        None,
        "a loan leaves a report to the member"
    );

    let report = ReadSnapshotRequest::Read(id, report);
    held.serve(Duration::from_secs(9), map.log_time(), &mut map, &report).unwrap();
    for (second, count) in [(18, 1), (19, 0)] {
        held.release_expired(Duration::from_secs(second));
        assert_eq!(held.count(), count);
    }
}

#[test]
fn a_read_snapshot_is_charged_for_the_ttls_that_writes_replace() {
    let (mut map, held) = (map_with_pairs(10_000), &mut ReadSnapshots::new(LIMITS, None));
    let touch_all = |map: &mut StateMachine, end| {
        for key in 0..10_000_u64 {
            map.pairs.set_expiry(&key.to_be_bytes(), true, Some(crate::kv::LogTime(end))).unwrap();
        }
    };
    touch_all(&mut map, 500);
    open_read_snapshot(held, &mut map, 1);
    touch_all(&mut map, 900);
    assert!(held.retained_bytes_bound(&map) > LIMITS.bytes as u64);
}

#[test]
fn the_oldest_read_snapshot_expires_once_all_exceed_the_share_and_the_later_ones_the_limit() {
    let (mut map, held) = (map_with_pairs(10_000), &mut ReadSnapshots::new(LIMITS, None));
    let mut write = |opens: bool, keys: std::ops::Range<u64>, share_bytes| {
        if opens {
            map.applied.index.0 += 1;
            open_read_snapshot(held, &mut map, 1);
        }
        keys.for_each(|key| _ = map.pairs.put(&key.to_be_bytes(), &[1; 100], 2).unwrap());
        held.enforce_memory_limit(&mut map, share_bytes);
        held.count()
    };
    assert_eq!(write(true, 0..10_000, 0), 1, "one alone may keep the whole map");
    assert_eq!((0..100).map(|turn| write(turn == 0, 0..200, 0)).last(), Some(2), "a page counts once");
    assert_eq!(write(false, 200..1_000, 2_000_000), 2);
    assert_eq!(write(false, 0..0, 1_000_000), 1);
}

#[test]
fn the_memory_counted_for_read_snapshots_covers_every_page_they_keep_alive() {
    for seed in 0..20 {
        let (mut random, mut map, mut held) =
            (SplitMix64(seed), map_with_pairs(3_000), ReadSnapshots::new(LIMITS, None));
        // Every second page is half empty, and will be merged with a neighbour although no write touches it.
        let width = map.pairs.tree.pages_from(&[]).next().map_or(1, |page| page.pairs().count() as u64);
        let is_touched = |key: &u64| (key / width).is_multiple_of(2);
        for key in (0..3_000).filter(|key| !is_touched(key) && key % width >= width / 2) {
            map.pairs.delete(&key.to_be_bytes()).unwrap();
        }
        open_read_snapshot(&mut held, &mut map, 1);
        let old = map.pairs.tree.clone();
        for key in (0..3_000).filter(|key| is_touched(key) && key % width > 0) {
            match random.draw() % 64 {
                0 => {
                    map.pairs.put(&key.to_be_bytes(), &vec![2; (random.draw() % 1_500) as usize], 2).unwrap();
                }
                _ => _ = map.pairs.delete(&key.to_be_bytes()).unwrap(),
            }
        }
        let live: BTreeSet<_> = map.pairs.tree.pages_from(&[]).map(|page| page.records().as_ptr()).collect();
        let kept =
            old.pages_from(&[]).map(|page| page.records()).filter(|page| !live.contains(&page.as_ptr()));
        let (kept, counted) = (kept.map(<[u8]>::len).sum::<usize>() as u64, held.retained_bytes_bound(&map));
        assert!((kept..2 * kept).contains(&counted), "seed {seed}: {kept} bytes are kept, {counted} counted");
    }
}

#[test]
fn pages_held_only_by_other_clones_of_the_map_are_not_charged_to_a_read_snapshot() {
    let (mut map, held) = (map_with_pairs(1_000), &mut ReadSnapshots::new(LIMITS, None));
    open_read_snapshot(held, &mut map, 1);
    let counted = [1, 2, 3].map(|version| {
        let _image = map.snapshot_image();
        map.pairs.put(&7_u64.to_be_bytes(), &[1; 100], version).unwrap();
        held.retained_bytes_bound(&map)
    });
    assert!(counted[0] > 0 && counted[2] == counted[0], "{counted:?}");
}

/// The pair goes before the page, after it, or into it. A clone of the tree shares every branch and page at each write.
#[test]
fn repeated_puts_and_deletes_of_a_key_are_charged_to_a_read_snapshot_once() {
    for (neighbour_bytes, key) in [(100_000, b"m/a"), (100_000, b"m/z"), (10, b"m/z")] {
        let (mut map, held) = (map_with_pairs(10_000), &mut ReadSnapshots::new(LIMITS, None));
        map.pairs.put(b"m/m", &vec![7; neighbour_bytes], 0).unwrap();
        open_read_snapshot(held, &mut map, 1);
        let counted = [1, 2, 3].map(|version| {
            let _before_the_put = map.pairs.tree.clone();
            map.pairs.put(key, b"1", version).unwrap();
            let _before_the_delete = map.pairs.tree.clone();
            map.pairs.delete(key).unwrap();
            held.retained_bytes_bound(&map)
        });
        assert!(counted[0] < 20_000 && counted[2] == counted[0], "{neighbour_bytes}: {counted:?}");
    }
}
