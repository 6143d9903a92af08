//! Ready means that the next member may be stopped or replaced. A member that is not ready says what it knows.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::{ListMismatch, Readiness};
use raftmap::storage::model::ModelFs;
use raftmap::{Error, Node};
use support::{DEADLINE, eventually, eventually_blocking, free_address};

use crate::one_call::Deployment;

/// A model disk without a quota would never be measured again.
const ROOMY_DISK_BYTES: u64 = 10 << 30;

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
    // A leader takes 200 ms to give up on a silent voter, so the waits grow.
    let mut waits = [100, 500, 2_000].into_iter().cycle().map(Duration::from_millis);
    eventually_blocking(&format!("a message with {words:?}"), || {
        let error = map.wait_ready(waits.next().unwrap()).err();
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
        new.wait_serving(DEADLINE).unwrap();
        new.wait_ready(DEADLINE).unwrap();
        new
    };
    let _third = replace(3, third);
    let first = replace(1, first);
    drop(second);
    assert_eq!(first.get("color").unwrap().unwrap().value, "green");
}

#[test]
fn the_other_members_wait_through_every_step_of_a_replacement() {
    let deployment = Deployment::with_secret(3);
    let [first, _second, third] = begin_three(&deployment);
    first.wait_serving(DEADLINE).unwrap();
    let disk_of_third = || first.members().unwrap().get(3).and_then(|member| member.disk);
    let old_disk = disk_of_third();
    third.close().unwrap();
    std::fs::remove_dir_all(deployment.data(3)).unwrap();

    let _third = start(&deployment, 3);
    first.wait_ready(DEADLINE).unwrap();
    assert_eq!(first.members().unwrap().voters(), 3);
    assert_ne!(disk_of_third(), old_disk);

    first.remove_member(3).unwrap();
    refusal_with(&first, &["no member may stop", "add a third"]);
    assert!(!first.node().unwrap().cluster_readiness().unwrap().is_ready());
}

#[test]
fn calls_work_before_a_member_with_a_new_disk_is_let_in() {
    let deployment = Deployment::with_secret(3);
    let patient =
        |id| Map::start(deployment.options(id).wait_unit(DEADLINE)).unwrap().with_deadline(DEADLINE);
    let [first, _second, third] = [1, 2, 3].map(patient);
    first.init_cluster(DEADLINE).unwrap();
    first.wait_serving(DEADLINE).unwrap();
    third.close().unwrap();
    std::fs::remove_dir_all(deployment.data(3)).unwrap();

    let third = patient(3);
    third.wait_serving(DEADLINE).unwrap();
    third.put("color", "green").unwrap();
    assert!(third.wait_ready(Duration::from_millis(100)).is_err());
    refusal_with(&first, &["no member may stop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_may_stop_while_a_disk_is_full_but_all_applications_start() {
    let deployment = Deployment::with_secret(3);
    let disk = ModelFs::new(1);
    disk.set_quota(Some(ROOMY_DISK_BYTES));
    let first = Node::start(deployment.options(1)).await.unwrap();
    let second = Node::start_on(disk.clone(), deployment.options(2).no_lead()).await.unwrap();
    let _third = Node::start(deployment.options(3)).await.unwrap();
    first.init_cluster(DEADLINE).await.unwrap();

    disk.set_quota(Some(disk.used()));
    let names_disk = |why: String| why.contains("node 2 at") && why.contains("lacks disk space");
    eventually("the check to name the disk", async || {
        first.with_deadline(DEADLINE).put("color", "green").await.unwrap();
        let verdict = first.monitor().cluster_readiness().await.unwrap();
        matches!(verdict, Readiness::NoMemberMayStop { why, .. } if names_disk(why.clone()))
    })
    .await;
    eventually("the wait to name the disk", async || {
        names_disk(first.wait_ready(Duration::from_secs(1)).await.unwrap_err().to_string())
    })
    .await;
    eventually("the probe to pass", async || first.monitor().readiness().await.unwrap().is_ready()).await;

    second.wait_serving(DEADLINE).await.unwrap();
    assert_eq!(second.with_deadline(DEADLINE).add("count", 1).await.unwrap(), 1);

    disk.set_quota(Some(ROOMY_DISK_BYTES));
    first.wait_ready(DEADLINE).await.unwrap();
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

    // A member that serves can start, and keeps passing its probes. But no member may stop.
    second.close().unwrap();
    let second = start(&deployment, 2);
    eventually_blocking("readiness", || second.node().unwrap().readiness().unwrap().is_ready());
    assert!(second.wait_ready(Duration::from_secs(2)).is_err(), "the first wait is like any other");
    second.wait_serving(DEADLINE).unwrap();
    refusal_with(&second, &["no member may stop", "node 3"]);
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
        let error = first.wait_ready(Duration::from_millis(milliseconds)).unwrap_err();
        let message = error.to_string();
        assert!(!message.contains("wait_ready"), "{error:?}");

        let names_both = message.contains("node 2 at") && message.contains("node 3 at");
        let names_dead_leader = matches!(error, Error::LeaderUnreached { leader: 2 | 3, .. });
        assert!(names_dead_leader || (matches!(error, Error::NoQuorum { .. }) && names_both), "{error:?}");
    }
}

/// Waits until the command warns with `words` about the member at `address`. The calls of `map`, which is that member or
/// its client, must fail with the error on which programs retry.
fn assert_calls_hear(deployment: &Deployment, address: &str, map: &Map, words: &str) {
    let identity = format!("--identity={}", deployment.secret().display());
    // On a busy machine, a short timeout ends before the command has connected. So each attempt gets twice as long.
    let mut timeout_ms = 150;
    eventually_blocking(words, || {
        timeout_ms = (2 * timeout_ms).min(10_000);
        let timeout = format!("--timeout={timeout_ms}ms");
        let get = support::run(&["get", "color", "--servers", address, &identity, &timeout]);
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
