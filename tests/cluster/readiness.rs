//! Ready means that the next member may be stopped or replaced. A member that is not ready says what it knows.

use std::time::Duration;

use raftmap::Error;
use raftmap::blocking::Map;
use raftmap::cluster::ListMismatch;
use support::{DEADLINE, eventually_blocking, free_address};

use crate::one_call::Deployment;

/// Starts a member that is replaced after a second of silence, instead of ten.
fn start(deployment: &Deployment, id: u64) -> Map {
    let options = deployment.options(id).wait_unit(Duration::from_millis(50));
    Map::start(options).unwrap().with_deadline(DEADLINE)
}

fn begin_three(deployment: &Deployment) -> [Map; 3] {
    let maps = [1, 2, 3].map(|id| start(deployment, id));
    maps[0].init_cluster(DEADLINE).unwrap();
    maps
}

/// Waits until a short `wait_ready` fails with a message that has all of `words`, and returns that error.
fn refusal_with(map: &Map, words: &[&str]) -> Error {
    eventually_blocking(&format!("a message with {words:?}"), || {
        let error = map.wait_ready(Duration::from_millis(100)).err();
        error.filter(|error| words.iter().all(|word| error.to_string().contains(word)))
    })
}

#[test]
fn a_member_with_a_new_disk_is_ready_only_once_the_next_may_go() {
    let deployment = Deployment::with_secret(3);
    let [first, second, third] = begin_three(&deployment);
    first.put("color", "green").unwrap();

    let replace = |id, old: Map| {
        old.crash();
        std::fs::remove_dir_all(deployment.data(id)).unwrap();
        let new = start(&deployment, id);
        new.wait_ready(DEADLINE).unwrap();
        new
    };
    let _third = replace(3, third);
    let first = replace(1, first);
    drop(second);
    assert_eq!(first.get("color").unwrap().unwrap().value, "green");
}

#[test]
fn a_voter_that_the_lists_lack_is_named_and_keeps_its_successor_from_being_ready() {
    let mut deployment = Deployment::with_secret(3);
    let [first, second, third] = begin_three(&deployment);
    third.close().unwrap();
    deployment.members[2] = (4, free_address().to_string());

    let fourth = start(&deployment, 4);
    refusal_with(&fourth, &["`Clerk::remove_member` for 3"]);
    let mismatches = |map: &Map| map.node().unwrap().report().unwrap().list_mismatches();
    assert_eq!(mismatches(&fourth), [ListMismatch::UnlistedVoter(3)]);
    assert!(first.members().unwrap().get(3).is_some(), "nothing is removed by itself");

    // A member that serves keeps passing its probes.
    second.close().unwrap();
    let second = start(&deployment, 2);
    second.wait_ready(DEADLINE).unwrap();
    assert_eq!(mismatches(&second), [ListMismatch::UnlistedVoter(3)]);

    fourth.remove_member(3).unwrap();
    fourth.wait_ready(DEADLINE).unwrap();
    assert_eq!(mismatches(&fourth), []);
    first.wait_ready(DEADLINE).unwrap();
    assert_eq!(mismatches(&first), [ListMismatch::UnlistedVoter(4), ListMismatch::NotAMember(3)]);
}

#[test]
fn a_rollout_of_wrong_listen_addresses_halts_before_it_loses_the_quorum() {
    let deployment = Deployment::with_secret(3);
    let [first, second, third] = begin_three(&deployment);
    let restart_elsewhere = |id, old: Map| {
        old.close().unwrap();
        Map::start(deployment.options(id).listen(free_address())).unwrap()
    };

    // Each of the two can dial node 1, but not the other.
    let third = restart_elsewhere(3, third);
    third.wait_ready(DEADLINE).unwrap();
    let second = restart_elsewhere(2, second);
    eventually_blocking("node 2 names the missing link", || {
        let _only_if_it_does_not_lead = first.transfer_leadership(Some(1));
        let waited = second.wait_ready(Duration::from_secs(1));
        waited.is_err_and(|error| error.to_string().contains("node 2 has no connection to node 3"))
    });
}

#[test]
fn a_member_that_is_alone_names_the_addresses_that_do_not_answer() {
    let deployment = Deployment::with_secret(2);
    let [own, other] = [0, 1].map(|at| deployment.members[at].1.as_str());
    let first = start(&deployment, 1);
    let empty = refusal_with(&first, &["no log", other]);
    assert!(!empty.to_string().contains(own), "{empty}");

    let second = start(&deployment, 2);
    first.init_cluster(DEADLINE).unwrap();
    second.crash();
    let error = refusal_with(&first, &["2 of 2 voters must be up", &format!("node 2 at {other}")]);
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
}

#[test]
fn a_wait_just_after_the_loss_of_the_quorum_names_the_other_voters() {
    let deployment = Deployment::with_secret(3);
    let [first, second, third] = begin_three(&deployment);
    first.wait_ready(DEADLINE).unwrap();
    second.crash();
    third.crash();

    // The node still counts both as connected at first, and may still lead.
    for milliseconds in [10, 500] {
        // On a machine that stalls, the node may not report in time which voters those are.
        eventually_blocking("the error names the voters", || {
            let error = first.wait_ready(Duration::from_millis(milliseconds)).unwrap_err();
            let message = error.to_string();
            assert!(!message.contains("wait_ready"), "{error:?}");

            let names_both = message.contains("node 2 at") && message.contains("node 3 at");
            let names_dead_leader = matches!(error, Error::LeaderUnreached { leader: 2 | 3, .. });
            if names_dead_leader || (matches!(error, Error::NoQuorum { .. }) && names_both) {
                Ok(())
            } else {
                Err(error)
            }
        });
    }
}

/// Waits until the command warns with `words` about the member at `address`. The calls of `map`, which is that member or
/// its client, must fail with the error on which programs retry.
fn assert_calls_hear(deployment: &Deployment, address: &str, map: &Map, words: &str) {
    let identity = format!("--identity={}", deployment.secret().display());
    eventually_blocking(words, || {
        let get = support::run(&["get", "color", "--servers", address, &identity, "--timeout", "300ms"]);
        if get.stderr.matches(words).count() == 1 { Ok(()) } else { Err(get) }
    });

    let hasty = map.with_deadline(Duration::from_millis(100));
    let calls: [&dyn Fn() -> Option<Error>; 2] =
        [&|| hasty.get("color").err(), &|| hasty.put("color", "red").err()];
    for call in calls {
        eventually_blocking("a call finds no leader", || match call() {
            Some(Error::NoLeader) => Ok(()),
            Some(error @ Error::NoQuorum { .. }) => panic!("{error:?}"),
            other => Err(other),
        });
    }
}

#[test]
fn a_client_of_a_restarted_sole_survivor_hears_whom_to_start() {
    let deployment = Deployment::with_secret(2);
    let maps = [1, 2].map(|id| start(&deployment, id));
    maps[0].init_cluster(DEADLINE).unwrap();
    for map in maps {
        map.crash();
    }

    let first = deployment.start(1).unwrap();
    assert_calls_hear(
        &deployment,
        &deployment.members[0].1,
        &first,
        "node 1 has restarted, and needs a majority of the voters before it serves, but gets no answer from node 2",
    );
    let _second = start(&deployment, 2);
    first.put("color", "green").unwrap();
}

#[test]
fn a_client_of_a_joiner_that_is_not_let_in_hears_why() {
    let deployment = Deployment::with_secret(2);
    let maps = [1, 2].map(|id| start(&deployment, id));
    maps[0].init_cluster(DEADLINE).unwrap();

    // A second machine claims the id of a member that runs.
    let address = free_address().to_string();
    let members = [deployment.members[0].clone(), (2, address.clone())];
    let _joiner = Map::start_member(deployment.data(3), 2, members, deployment.secret()).unwrap();
    let options = raftmap::ConnectOptions { identity: Some(deployment.secret()) };
    let client = Map::connect(&[address.parse().unwrap()], &options).unwrap();
    assert_calls_hear(&deployment, &address, &client, "node 2 is not let in yet");
}
