//! Logs whose frames are intact, but break a rule of their order or of their contents.

use super::*;

const fn snapshot_at(index: u64, term: u64) -> SnapshotId {
    SnapshotId { position: Position::new(index, term), length: 1, digest: [1; 32] }
}

const fn mark(index: u64, term: u64, reset: bool) -> WalRecord<'static> {
    WalRecord::Snapshot(SnapshotMark { snapshot: snapshot_at(index, term), reset })
}

#[test]
fn a_hand_built_valid_segment_opens() {
    let all = ForgedSegment::first().then(&state(1, Some(NodeId(1)))).entries(1..=3, 60).synced();
    assert_eq!(open_model(&directory(&[all])).unwrap().recovered.last, Position::new(3, 1));
}

#[test]
fn a_misplaced_open_frame_or_a_seal_to_the_wrong_segment_is_refused() {
    let open = WalRecord::Open(open_record(Lsn(0), Position::ZERO));
    assert_refused(&[ForgedSegment::first().then(&open)], "OPEN is the first frame of a segment");
    assert_refused(
        &[ForgedSegment::first().then(&WalRecord::Seal { next: SegmentId(3) })],
        "SEAL leads from segment 1 to 3",
    );
    assert_refused(
        &[
            ForgedSegment::first().then(&WalRecord::Seal { next: SegmentId(2) }),
            ForgedSegment::new(2).synced(),
        ],
        "OPEN is the first",
    );
}

#[test]
fn a_durable_lsn_that_decreases_or_points_ahead_is_refused() {
    let ahead = SegmentId(1).at(CAPACITY);
    assert_refused(&[ForgedSegment::first().frame(&state(1, None), ahead)], "durable_lsn 1:8192 at");
    assert_refused(
        &[ForgedSegment::first().then(&state(1, None)).synced().then(&state(2, None))],
        "durable_lsn 0:0 at",
    );
    let begun = ForgedSegment::first();
    let before = SegmentId(1).at(SEGMENT_HEADER_LEN);
    assert_refused(&[begun.frame(&WalRecord::Synced, before)], "has durable_lsn 1:4096");
}

#[test]
fn an_entry_in_the_space_reserved_for_synced_and_seal_is_refused() {
    let begun = ForgedSegment::first().then(&state(1, None));
    let room = (CAPACITY - begun.bytes.len() as u64 - record::SEGMENT_END_RESERVE_BYTES) as usize;
    let frame = crate::types::frame_len(0) as usize;
    let payload = vec![b'x'; room - frame + 8];
    let position = Position::new(1, 1);
    let made = Entry::new(position, Bytes::from(payload.clone()));
    let entry =
        WalRecord::Entry { position, extra_indexes: 0, payload: &payload, payload_crc: made.payload_crc };
    assert_refused(&[begun.then(&entry)], "a frame in the space reserved");
}

#[test]
fn an_open_frame_that_contradicts_the_previous_segment_is_refused() {
    let sealed = || {
        ForgedSegment::first()
            .then(&state(1, None))
            .entries(1..=2, 60)
            .then(&WalRecord::Seal { next: SegmentId(2) })
    };
    let end = sealed().end();
    let reported = SegmentOpenRecord {
        hard_state: HardState { term: Term(1), vote: None },
        ..open_record(end, Position::new(2, 1))
    };
    let next = |open: SegmentOpenRecord, durable| {
        [sealed(), ForgedSegment::new(2).frame(&WalRecord::Open(open), durable)]
    };
    assert!(open_model(&directory(&next(reported, end))).is_ok(), "a matching OPEN is accepted");

    let other_vote = HardState { vote: Some(NodeId(3)), ..reported.hard_state };
    assert_refused(
        &next(SegmentOpenRecord { hard_state: other_vote, ..reported }, end),
        "OPEN differs from the log before it",
    );
    assert_refused(
        &next(SegmentOpenRecord { last: Position::new(1, 1), ..reported }, end),
        "OPEN differs from the log before it",
    );
    let extra_indexes = Lsn(end.0 - 8);
    assert_refused(
        &next(SegmentOpenRecord { previous: extra_indexes, ..reported }, extra_indexes),
        "OPEN differs from the log before it",
    );
    assert_refused(
        &next(SegmentOpenRecord { previous: extra_indexes, ..reported }, end),
        "OPEN has durable_lsn",
    );
}

/// A segment is opened only after the SEAL before it was synced. Here only the OPEN shows that, and its durable_lsn is too low.
#[test]
fn an_unsealed_segment_is_damage_if_the_next_segment_is_in_use() {
    let cut = || ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
    let early = SegmentId(1).at(SEGMENT_HEADER_LEN);
    let hard_state = HardState { term: Term(1), vote: None };
    let open = WalRecord::Open(SegmentOpenRecord { hard_state, ..open_record(early, Position::new(3, 1)) });
    assert_refused(&[cut(), ForgedSegment::new(2).frame(&open, early)], "(the later segment 2 is in use)");
    assert!(
        open_model(&directory(&[cut(), ForgedSegment::new(2)])).is_ok(),
        "an unused segment proves nothing"
    );
}

#[test]
fn a_gap_between_the_snapshot_and_the_log_is_refused() {
    let begins = |last, snapshot| {
        let open = SegmentOpenRecord {
            hard_state: HardState { term: Term(1), vote: None },
            snapshot,
            ..open_record(Lsn(0), Position::new(last, 1))
        };
        [ForgedSegment::new(1).then(&WalRecord::Open(open)).synced()]
    };
    assert_refused(&begins(10, None), "covers entries up to 0 only");
    assert_refused(&begins(10, Some(snapshot_at(4, 1))), "covers entries up to 4 only");
    assert_refused(&begins(3, Some(snapshot_at(4, 1))), "are missing");
}

#[test]
fn a_log_with_a_decreasing_term_or_a_changed_vote_is_refused() {
    let voted = || ForgedSegment::first().then(&state(2, Some(NodeId(1))));
    assert_refused(&[voted().then(&state(1, None))], "term 1 after term 2");
    assert_refused(&[voted().then(&state(2, Some(NodeId(2))))], "another vote in term 2");
    assert_refused(&[voted().then(&state(2, None))], "another vote in term 2");
    assert!(open_model(&directory(&[voted().then(&state(2, Some(NodeId(1)))).synced()])).is_ok());
}

#[test]
fn a_log_with_non_contiguous_entries_or_an_invalid_truncation_is_refused() {
    let three = || ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
    assert_refused(&[three().entries(5..=5, 60)], "entry");
    assert_refused(&[three().entries(3..=3, 60)], "entry");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(4, 1)))], "truncation to");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(2, 0)))], "where the log has term 1");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(3, 2)))], "where the log has term 1");
    let above = ForgedSegment::first().then(&state(1, None)).entries(1..=1, 60);
    assert_refused(
        &[above.then(&state(3, None)).then(&WalRecord::Truncate(Position::new(0, 1)))],
        "truncation to",
    );
}

#[test]
fn a_log_with_a_misplaced_or_split_span_is_refused() {
    let span = |last, extra_indexes| {
        let Entry { position, payload, payload_crc } = entry(last, 1, 60);
        let three = ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
        three.then(&WalRecord::Entry { position, extra_indexes, payload: &payload, payload_crc })
    };
    assert_eq!(open_model(&directory(&[span(6, 2).synced()])).unwrap().recovered.last, Position::new(6, 1));
    assert_refused(&[span(6, 1)], "entry 6@1 after 3@1");
    assert_refused(&[span(6, 3)], "entry 6@1 after 3@1");
    assert_refused(
        &[span(6, 2).then(&WalRecord::Truncate(Position::new(5, 1)))],
        "in the middle of an entry",
    );
    assert_refused(&[span(6, 2).then(&mark(4, 1, false))], "in the middle of an entry");
}

#[test]
fn a_snapshot_record_that_contradicts_the_log_is_refused() {
    let three = || ForgedSegment::first().then(&state(2, None)).entries(1..=3, 60);
    assert_refused(&[three().then(&mark(2, 2, false))], "where the log has term 1");
    assert_refused(&[three().then(&mark(4, 1, false))], "which is not in the log");
    assert_refused(&[three().then(&mark(4, 3, true))], "in term 2");
    assert_refused(&[three().then(&mark(0, 0, false))], "snapshot of");
    assert_refused(&[three().then(&mark(2, 1, false)).then(&mark(1, 1, false))], "after the snapshot of");
    assert_refused(&[three().then(&mark(9, 2, true)).then(&mark(10, 1, true))], "after the snapshot of");
    assert_refused(
        &[three().then(&mark(2, 1, false)).then(&WalRecord::Truncate(Position::new(1, 1)))],
        "below the snapshot",
    );
    // After a reset only the snapshot's position is known, and no entry.
    assert_refused(&[three().then(&mark(9, 2, true)).then(&mark(9, 1, false))], "snapshot of");
}

/// A wrong offset table must not make one entry pass for another, nor another frame for an entry.
#[test]
fn a_wrong_offset_in_a_sealed_segment_is_an_error_and_not_another_entry() {
    let begun = ForgedSegment::first();
    let voted = begun.end().offset();
    let forged = begun.then(&state(1, None));
    let first = forged.end().offset();
    let ForgedSegment { header, bytes } = forged.entries(1..=2, 60);
    let sealed = |index: Index, offset| {
        let mut table = crate::segment::sealed::EntryOffsetTable::default();
        table.push(index.0..=index.0, offset);
        let file = Arc::new(Bytes::from(bytes.clone()));
        SealedSegment::new(segment(1), SegmentId(1), ChecksumSeed::new(&header), table, file).entry(index)
    };
    assert_eq!(sealed(Index(1), first).unwrap().position, Position::new(1, 1));
    for astray in [sealed(Index(2), first), sealed(Index(1), voted)] {
        let error = astray.unwrap_err().to_string();
        assert!(error.contains("another frame instead of entry"), "{error}");
    }
}

/// Frames with valid checksums and payloads that no version writes.
#[test]
fn a_frame_payload_with_missing_extra_or_reserved_bytes_is_refused() {
    let frame = |kind, position, payload: &[u8]| {
        let frame =
            record::WalFrame { kind, extra_indexes: 0, position, durable: Lsn(0), payload, payload_crc: 0 };
        frame
            .record()
            .map(|_| ())
            .map_err(|error| error.contains("never written") || error.contains("unknown"))
    };
    let zeros = [0; 200];
    let open = record::SEGMENT_OPEN_FRAME_LEN as usize - crate::types::frame_len(0) as usize;
    for (kind, payload) in [(1, open), (2, 16), (5, 48), (7, 8)] {
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload]), Ok(()), "kind {kind}");
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload + 8]), Err(true), "kind {kind}, too long");
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload - 8]), Err(true), "kind {kind}, too short");
    }
    let mut reserved = zeros;
    reserved[open - 8] = 1;
    assert_eq!(frame(1, Position::ZERO, &reserved[..open]), Err(true), "OPEN's reserved bytes");
    let mut unnamed = zeros;
    unnamed[24] = 1;
    unnamed[32] = 1;
    assert_eq!(frame(1, Position::ZERO, &unnamed[..open]), Err(true), "a snapshot without its flag");
    let mut flags = zeros;
    flags[40] = 2;
    assert_eq!(frame(5, Position::ZERO, &flags[..48]), Err(true), "SNAPSHOT's flags");
    let mut vote = zeros;
    vote[0] = 1;
    assert_eq!(frame(2, Position::ZERO, &vote[..16]), Err(true), "a vote without its flag");
    vote[8] = 2;
    assert_eq!(frame(2, Position::ZERO, &vote[..16]), Err(true), "HARDSTATE names a snapshot");
    assert_eq!(frame(2, Position::new(1, 1), &zeros[..16]), Err(true), "HARDSTATE with an index");
    assert_eq!(frame(3, Position::ZERO, &zeros[..8]), Err(true));
    assert_eq!(frame(6, Position::ZERO, &zeros[..8]), Err(true));
    assert_eq!(frame(6, Position::new(0, 1), &[]), Err(true));
    assert_eq!(frame(7, Position::new(0, 1), &zeros[..8]), Err(true));
    assert_eq!(frame(8, Position::ZERO, &[]), Err(true));
}
