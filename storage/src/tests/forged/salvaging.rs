//! What salvage returns from a forged log, and when it suspects that entries are lost.

use super::*;

#[test]
fn salvage_returns_no_other_entry_from_a_segment_that_changed_after_the_scan() {
    let with = |range| directory(&[ForgedSegment::first().then(&state(1, None)).entries(range, 20).synced()]);
    let fs = with(1..=2);
    let mut found = crate::salvage(fs.clone(), Path::new(DIR), KEEP).unwrap();
    assert_eq!(found.indexes(), [Index(1), Index(2)]);
    fs.put(&segment(1), with(5..=6).peek(&segment(1)).unwrap());
    assert_eq!((found.entry(Index(1)), found.entry(Index(2))), (None, None));
}

#[test]
fn salvage_suspects_lost_entries_only_after_damage_at_the_end_of_the_log() {
    let up_to = |last| ForgedSegment::first().then(&state(1, None)).entries(1..=last, 60);
    let without_entry = |index: u64| {
        let mut forged = up_to(3).synced();
        forged.bytes[up_to(index - 1).bytes.len() + 8..][..2].fill(0xff);
        forged
    };
    for (case, forged, is_damaged, is_suspected) in [
        ("intact", up_to(3).synced(), false, false),
        ("middle entry", without_entry(2), true, false),
        ("last entry", without_entry(3), true, true),
        ("last segment", up_to(3).then(&WalRecord::Seal { next: SegmentId(2) }), true, true),
    ] {
        let found = crate::salvage(directory(&[forged]), Path::new(DIR), KEEP).unwrap();
        assert_eq!(found.damage().is_some(), is_damaged, "{case}");
        assert_eq!(found.may_have_lost_tail_entries(), is_suspected, "{case}");
    }
}

#[test]
fn salvage_takes_no_entry_from_a_segment_under_the_name_of_another() {
    let fs = directory(&[ForgedSegment::first().then(&state(1, None)).entries(1..=2, 20).synced()]);
    fs.put(&segment(2), fs.peek(&segment(1)).unwrap());
    fs.delete(&segment(1));
    let found = crate::salvage(fs, Path::new(DIR), KEEP).unwrap();
    assert!(found.damage().is_some());
    assert_eq!(found.indexes(), []);
}
