//! Messages and entries to bytes and back: one put, and an append of a hundred.

use bytes::Bytes;
use divan::Bencher;
use raftmap::kv::{Limits, Proposal};
use raftmap::raft::{Append, Message, MessageBody, entry};
use raftmap::storage::types::{Entry, Index, Position, Term};
use raftmap::wire::client::{Request, RequestBody, decode_request, encode_request};
use raftmap::wire::peer;

fn main() {
    divan::main();
}

#[divan::bench]
fn request_out(bencher: Bencher<'_, '_>) {
    let request = Request { id: 1, body: RequestBody::Write(raftmap_units::write(1, 1)) };
    bencher.bench(|| encode_request(&request).expect("within the limits"));
}

#[divan::bench]
fn request_in(bencher: Bencher<'_, '_>) {
    let request = Request { id: 1, body: RequestBody::Write(raftmap_units::write(1, 1)) };
    let bytes = encode_request(&request).expect("within the limits");
    bencher.bench(|| decode_request(&bytes).expect("just encoded"));
}

#[divan::bench]
fn proposal_out(bencher: Bencher<'_, '_>) {
    let (proposal, limits) = (raftmap_units::proposal(1, 1), Limits::default());
    bencher.with_inputs(|| Vec::with_capacity(512)).bench_refs(|out| proposal.encode_into(out, &limits));
}

#[divan::bench]
fn proposal_in(bencher: Bencher<'_, '_>) {
    let (bytes, limits) = (raftmap_units::entry(1, 1), Limits::default());
    bencher.bench(|| Proposal::decode(&bytes, &limits).expect("just encoded"));
}

fn append() -> Message {
    let entries = (1..=100).map(|index| {
        Entry::new(Position::new(index, 1), entry::command_payload(&raftmap_units::entry(index, index)))
    });
    let append = Append { number: 1, prev: Position::ZERO, commit: Index(0), entries: entries.collect() };
    Message { term: Term(1), body: MessageBody::Append(append) }
}

#[divan::bench]
fn append_out(bencher: Bencher<'_, '_>) {
    let append = append();
    bencher.bench(|| peer::encode_message_in_parts(&append).expect("within the limits"));
}

#[divan::bench]
fn append_in(bencher: Bencher<'_, '_>) {
    let bytes: Bytes = peer::encode(&append()).expect("within the limits").expect("it is sent");
    bencher.bench(|| peer::decode(&bytes).expect("just encoded"));
}
