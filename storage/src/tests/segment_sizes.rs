//! The size of a segment, and the largest entry that it holds.

use super::*;

#[test]
fn the_segment_size_is_a_quarter_of_the_log_bound_and_fits_the_largest_entry() {
    let check = |bound, payload_max, bytes| assert_eq!(crate::segment_bytes(bound, payload_max), bytes);
    check(Some(1000), 1024, 64 << 10);
    check(Some(1 << 20), 1024, 256 << 10);
    check(Some(64 << 20), 1 << 20, 16 << 20);
    check(None, 1 << 20, 16 << 20);
    check(Some(1000), 1 << 20, (1 << 20) + 8192);
    for payload_max in [0, 1, 1 << 20, 256 << 20] {
        let options = WalOptions::new(Some(1000), payload_max);
        assert!(options.validate().is_ok(), "{payload_max}");
    }
    for wrong in [
        WalOptions { spares: 0, ..options() },
        WalOptions { spares: 9, ..options() },
        WalOptions { segment_bytes: 4096, ..options() },
        WalOptions { segment_bytes: 8193, ..options() },
        WalOptions { segment_bytes: 1 << 31, ..options() },
        WalOptions { payload_max: u32::MAX, ..options() },
    ] {
        assert!(matches!(wrong.validate(), Err(OpenError::Options { .. })), "{wrong:?}");
    }
}

#[test]
fn larger_entries_are_accepted_after_the_payload_limit_is_raised() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(20, 1, 60);
    log.sync_all();
    log.wal.raise_payload_limit(50_000);
    log.wal.raise_payload_limit(10);
    log.entries(3, 1, 50_000);
    log.entries(3, 1, 60);
    log.sync_all();
    drop(log);
    let all = open_model(&fs).unwrap().all();
    assert_eq!((all.len(), all[22].payload.len()), (26, 50_000));
}

#[test]
fn the_largest_entry_fits_into_the_smallest_segment() {
    for len in PAYLOAD_MAX as usize - 16..=PAYLOAD_MAX as usize {
        let fs = ModelFs::new(1);
        let bytes = crate::segment::segment_capacity_for(PAYLOAD_MAX);
        let mut log =
            Log::open(&fs, Path::new(DIR), WalOptions { segment_bytes: bytes, ..options() }).unwrap();
        log.hard_state(1, None);
        for _ in 0..12 {
            log.entries(1, 1, len);
            log.sync_all();
        }
        drop(log);
        assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().all(), entries(1..=12, 1, len));
    }
}
