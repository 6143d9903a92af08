//! Reads at any member, and questions that wait for a change.

use super::*;
use crate::clerk::following::{Cursor, Mirror};
use crate::kv::{Changed, Followed, Keys, Page};

fn all() -> Keys {
    Keys::Prefix(Bytes::new())
}

fn watch(machine: &mut Machine) {
    let question = Cursor { keys: all(), after: 9 }.question(5_000);
    machine.read(ms(10), ms(9_000), Query::Follow(Box::new(question)), Reads::Newest);
    sent(machine, A);
}

/// How servers of 0.1.0 answer what they cannot read.
fn misread(machine: &mut Machine) {
    respond(machine, 11, A, 0, Err(Refusal::BadRequest { what: "malformed".into() }));
}

#[test]
fn a_server_of_protocol_1_is_asked_for_a_read_that_it_knows() {
    let mut machine = connected();
    machine.read(ms(10), ms(1_000), Query::Len, Reads::Own);
    sent(&mut machine, A);
    misread(&mut machine);
    assert_eq!(sent(&mut machine, A).body, Ask::Read(Query::Len));
}

#[test]
fn a_watch_leaves_a_server_of_protocol_1_and_one_that_is_silent_to_other_calls() {
    let is_silent = |machine: &mut Machine| _ = machine.write(ms(11), ms(9_000), put("x"));
    for mishap in [misread, is_silent] {
        let mut machine = connected();
        watch(&mut machine);
        mishap(&mut machine);
        machine.tick(ms(400));
        machine.link_up(ms(401), B);
        let goes_on =
            |output: &Output| matches!(output, Output::Send(B, Request { body: Ask::ReadAt { .. }, .. }));
        assert!(machine.outputs().iter().any(goes_on));
    }
}

#[test]
fn an_index_of_another_log_is_given_up_and_a_write_meanwhile_is_not() {
    let mut machine = connected();
    machine.saw(Index(1_000));
    machine.read(ms(10), ms(1_000), Query::Len, Reads::Own);
    let read = sent(&mut machine, A);
    machine.write(ms(10), ms(1_000), put("x"));
    let write = sent(&mut machine, A);
    respond(
        &mut machine,
        11,
        A,
        write.id,
        Ok(Answer::Written { index: Index(21), reply: Reply::Put { version: 21 } }),
    );
    respond(&mut machine, 12, A, read.id, Ok(Answer::Len { index: Index(20), pairs: 1 }));
    assert_eq!(machine.seen(), Index(21));
}

#[test]
fn a_reader_who_has_seen_a_key_come_hears_that_it_went() {
    let mut mirror = Mirror::new(all());
    let page = Some(Page { pairs: Vec::new(), more: false });
    mirror.take(&mirror.question(0), Followed { page, ..Followed::nothing(1..1) });
    let change = |mirror: &mut Mirror, index, value| {
        let changes = vec![Changed { index, key: "k".into(), value, expired: false }];
        mirror.take(&mirror.question(0), Followed { changes, ..Followed::nothing(index - 1..index) });
    };
    change(&mut mirror, 2, Some(Bytes::new()));
    assert_eq!(mirror.take_view().len(), 1);
    change(&mut mirror, 3, None);
    assert_eq!(mirror.update().map(|update| update.index), Some(3));
    assert_eq!(mirror.update(), None);
}
