//! Concurrent gets share a request, and each still ends as it would alone.

use super::*;
use crate::clerk::machine::ServerClusterInfo;
use crate::kv::{SelectResult, SelectedKey, Versioned};
use crate::wire::client::ReadStamp;

const DEADLINE: Duration = Duration::from_secs(5);

/// Returns a client whose next gets are batched, because four are in flight.
fn busy_client() -> ClientMachine {
    let mut machine = client_with_session();
    let cluster = None;
    machine.on_server_cluster_info(ms(5), A, ServerClusterInfo { era: Some(0), cluster });
    machine.set_batching(true);
    for _ in 0..4 {
        get(&mut machine, "single");
        take_only_request(&mut machine, A);
    }
    machine
}

fn get(machine: &mut ClientMachine, key: &'static str) -> CallId {
    machine.start_get(ms(10), DEADLINE, key.into(), None)
}

/// Sends the open batch. Returns the id and the keys of each request that the client has made.
fn flush(machine: &mut ClientMachine) -> Vec<(u64, Vec<Bytes>)> {
    machine.flush_batch();
    let keys_of = |body: &RequestBody| match body.query() {
        Some(Query::Get { key }) => vec![key.clone()],
        Some(Query::Select(select)) => {
            select.wanted.keys().iter().map(|SelectedKey(key)| key.clone()).collect()
        }
        _ => panic!("{body:?}"),
    };
    let requests = machine.take_outputs().into_iter().map(|output| match output {
        ClientAction::Send(_, request) => (request.id, keys_of(&request.body)),
        other => panic!("{other:?}"),
    });
    requests.collect()
}

fn found(version: u64) -> Option<Versioned> {
    (version > 0).then(|| Versioned { value: version.to_string().into(), version })
}

fn values(versions: &[u64]) -> Result<ResponseBody, Refusal> {
    let selected = SelectResult::Values(versions.iter().copied().map(found).collect());
    Ok(ResponseBody::Selected { index: Index(20), selected })
}

fn got(call: CallId, version: u64) -> ClientAction {
    ClientAction::Finish(
        call,
        CallOutcome::Done(ResponseBody::Got { index: Index(20), found: found(version) }),
    )
}

#[test]
fn each_get_of_a_batch_gets_its_own_value_even_if_the_first_is_dropped() {
    let mut machine = busy_client();
    let calls = ["a", "b", "c"].map(|key| get(&mut machine, key));
    let [(request, keys)] = &flush(&mut machine)[..] else { panic!("not one request") };
    assert_eq!((&keys[..], machine.calls_in_flight()), (&["a", "b", "c"].map(Bytes::from)[..], 7));

    machine.forget_call(ms(11), calls[0]);
    respond(&mut machine, 12, A, *request, values(&[5, 0, 7]));
    assert_eq!(machine.take_outputs(), [got(calls[1], 0), got(calls[2], 7)]);
    assert_eq!((machine.calls_in_flight(), machine.highest_seen_index()), (4, Index(20)));
}

#[test]
fn a_batch_whose_gets_are_all_dropped_leaves_no_call() {
    let mut machine = busy_client();
    for call in ["a", "b"].map(|key| get(&mut machine, key)) {
        machine.forget_call(ms(11), call);
    }
    assert_eq!(machine.calls_in_flight(), 4);
}

#[test]
fn a_get_joins_no_batch_that_was_sent_or_has_another_stamp_or_deadline() {
    let stamp: Option<ReadStamp> =
        serde_json::from_str(r#"{"voter": {"id": 2, "disk": [2,2,2,2,2,2,2,2,2,2,2,2,2,2,2,2]}, "term": 3}"#)
            .unwrap();
    let mut machine = busy_client();
    get(&mut machine, "a");
    machine.start_get(ms(10), DEADLINE, "stamped".into(), stamp);
    machine.start_get(ms(10), DEADLINE / 2, "hurried".into(), stamp);
    assert_eq!((machine.open_batch_len(), flush(&mut machine).len()), (1, 3));

    get(&mut machine, "a");
    assert_eq!(flush(&mut machine).len(), 1);
}

#[test]
fn gets_are_repeated_alone_if_their_values_are_too_long_or_one_key_is_refused() {
    let too_long = Ok(ResponseBody::Selected { index: Index(20), selected: SelectResult::TooLong });
    let denied = Err(Refusal::PermissionDenied { key: "b".into(), is_range: false, is_write: false });
    for response in [too_long, denied] {
        let mut machine = busy_client();
        let calls = ["a", "b"].map(|key| get(&mut machine, key));
        let batch = flush(&mut machine)[0].0;
        respond(&mut machine, 11, A, batch, response);

        let singles = flush(&mut machine);
        assert_eq!(Vec::from_iter(singles.iter().map(|(_, keys)| keys.concat())), [b"a", b"b"]);
        respond(
            &mut machine,
            12,
            A,
            singles[0].0,
            Ok(ResponseBody::Got { index: Index(20), found: found(5) }),
        );
        assert_eq!(machine.take_outputs(), [got(calls[0], 5)]);

        get(&mut machine, "c");
        assert_eq!(machine.open_batch_len(), 0);
    }
}

#[test]
fn all_gets_of_an_unanswered_batch_end_at_their_deadline() {
    let mut machine = busy_client();
    let calls = ["a", "b"].map(|key| get(&mut machine, key));
    flush(&mut machine);
    machine.tick(DEADLINE);

    let outputs = machine.take_outputs();
    for call in calls {
        assert!(outputs.contains(&ClientAction::Finish(call, CallOutcome::NoAnswer)), "{outputs:?}");
    }
    assert_eq!(machine.calls_in_flight(), 0);
}
