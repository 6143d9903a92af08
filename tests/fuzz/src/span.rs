//! The payload of a span entry: refused, or applied exactly as an entry for each of its writes would be.

use raftmap::kv::{Limits, LogTime, MultiWriteSpan, Proposal, Request, StateMachine};
use raftmap::raft::entry::{self, EntryKind};
use raftmap_storage::types::Position;

use crate::memory;

/// Input: the number of writes minus one, then a span's payload without its kind and its padding.
pub(crate) fn span(data: &[u8]) {
    let Some((&earlier, body)) = data.split_first() else { return };
    let payload = entry::multi_write_span_payload(usize::from(earlier) + 1, body);
    assert_eq!(entry::entry_kind(&payload) == Ok(EntryKind::Span), earlier > 0);
    let (count, body) = entry::split_span_payload(&payload);
    let decoded =
        memory::within(8 * payload.len() + memory::SLACK, "a span", || MultiWriteSpan::decode(count, body));
    let Ok(span) = decoded else { return };
    assert_eq!(span.copy_writes_as_proposals().count(), count);

    // Session 1 belongs to the owner of the first write.
    let mut joined = StateMachine::new(Limits::default());
    let (owner, _) = span
        .copy_writes_as_proposals()
        .next()
        .and_then(|first| first.request.owner_and_request_id())
        .expect("a span holds writes");
    joined.apply(Position::new(1, 1), Proposal { at: LogTime(0), request: Request::Open { owner } }).unwrap();
    let mut single = joined.clone();
    for (place, proposal) in span.copy_writes_as_proposals().enumerate() {
        let position = Position::new(2 + place as u64, 1);
        assert_eq!(
            joined.apply_from_span(position, &span, place, |_, _| {}).unwrap(),
            single.apply(position, proposal).unwrap()
        );
    }
    assert_eq!(joined.digest().unwrap(), single.digest().unwrap());
}
