//! A member that several handles start. Each handle has a lock of its own, as each of several processes would.

use std::path::Path;

use raftmap::blocking::Map;
use raftmap::cluster::StopReason;
use raftmap::errors::StartError;
use raftmap::settings::Reads;
use raftmap::storage::OpenError;
use raftmap::{Error, Keys, Node, NodeOptions};
use support::{DEADLINE, eventually, eventually_blocking, within_deadline};

use crate::one_call::Deployment;

fn start_shared(deployment: &Deployment, id: u64) -> Map {
    Map::start(deployment.options(id).shared()).unwrap().with_deadline(DEADLINE).resolving(DEADLINE)
}

fn runs_member(map: &Map) -> bool {
    map.node().unwrap().runs_member()
}

/// The node may create a file while its directory is being emptied.
fn delete_under_node(dir: &Path) {
    while let Err(error) = std::fs::remove_dir_all(dir) {
        assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty);
    }
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap).filter(|file| file.path().is_file()) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[test]
fn calls_wait_through_each_takeover_of_a_sole_member_and_count_once() {
    let deployment = Deployment::with_secret(1);
    let [first, second] = [(); 2].map(|()| start_shared(&deployment, 1));
    assert_eq!([&first, &second].map(runs_member), [true, false]);
    second.init_cluster(DEADLINE).unwrap();

    let count = |map: &Map, times| Vec::from_iter((0..times).map(|_| map.add("hits", 1).unwrap()));
    let sums = std::thread::scope(|scope| {
        let counters = [(); 4].map(|()| scope.spawn(|| count(&second, 25)));
        eventually_blocking("the counting has begun", || first.get("hits").unwrap().is_some());
        first.crash();
        counters
            .into_iter()
            .flat_map(|counter| counter.join().unwrap())
            .collect::<std::collections::BTreeSet<_>>()
    });
    assert!(sums.into_iter().eq(1..=100));
    eventually_blocking("the second handle runs the member", || runs_member(&second));

    let third = start_shared(&deployment, 1);
    assert_eq!(third.count(Keys::prefix("")).unwrap(), 1);
    second.close().unwrap();
    assert_eq!(third.add("hits", 1).unwrap(), 101);
    assert!(runs_member(&third));
}

#[test]
fn a_handle_that_has_lost_its_secret_leaves_the_member_to_one_that_can_run_it() {
    let deployment = Deployment::with_secret(1);
    let runner = start_shared(&deployment, 1);
    runner.init_cluster(DEADLINE).unwrap();
    let old_secret = deployment.dir.path().join("old secret");
    copy_files(&deployment.secret(), &old_secret);
    let options = NodeOptions::for_member(deployment.data(1), 1, deployment.members.clone(), &old_secret);
    let old = Map::start(options.unwrap().shared()).unwrap().with_deadline(DEADLINE).resolving(DEADLINE);

    std::fs::remove_dir_all(&old_secret).unwrap();
    runner.close().unwrap();
    eventually_blocking("the old handle has failed to run the member", || {
        let error = old.wait_ready(std::time::Duration::from_millis(100)).unwrap_err();
        error.to_string().contains("will be started again")
    });

    let new = start_shared(&deployment, 1);
    eventually_blocking("the new handle runs the member", || runs_member(&new));
    assert_eq!(old.add("hits", 1).unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handle_that_does_not_run_the_member_observes_it_and_reads_from_it() {
    let deployment = Deployment::with_secret(2);
    let start = async |id| Node::start(deployment.options(id).shared()).await.unwrap();
    let (other, runner, client) = (start(1).await, start(2).await, start(2).await);
    other.init_cluster(DEADLINE).await.unwrap();
    client.monitor().wait_node_ready(DEADLINE).await.unwrap();
    assert!(runner.runs_member() && !client.runs_member());
    eventually("the client knows the leader", async || client.leader().is_some()).await;

    let map = client.with_deadline(DEADLINE);
    map.put("color", "green").await.unwrap();
    client.compact().await.unwrap();
    assert_eq!(client.node_status().await.unwrap().id.0, 2);
    assert!(client.monitor().metrics_text().await.unwrap().contains("raftmap_peer_connected{peer=\"1\"}"));

    // The machine's own member needs no other for a weaker read.
    runner.monitor().wait_node_ready(DEADLINE).await.unwrap();
    let reads = async || runner.metrics().await.unwrap().counters["node_asked_read"];
    for level in [Reads::Own, Reads::Any] {
        let before = reads().await;
        assert_eq!(map.with_reads(level).get("color").await.unwrap().unwrap().value, "green");
        assert!(reads().await > before, "{level:?}");
    }
}

#[test]
fn a_member_on_a_stale_directory_is_restarted_and_rebuilt_without_its_program() {
    let deployment = Deployment::with_secret(3);
    let start = |id| {
        let options = deployment.options(id).wait_unit(std::time::Duration::from_millis(50));
        Map::start(options.shared()).unwrap().with_deadline(DEADLINE)
    };
    let [first, _second, third] = [1, 2, 3].map(start);
    first.init_cluster(DEADLINE).unwrap();
    third.wait_ready(DEADLINE).unwrap();

    let earlier = deployment.dir.path().join("earlier");
    third.close().unwrap();
    copy_files(&deployment.data(3), &earlier);
    let third = start(3);
    third.put("color", "green").unwrap();
    third.wait_ready(DEADLINE).unwrap();
    let disk = |map: &Map| map.node().unwrap().report().unwrap().node_info.unwrap().disk;
    let old_disk = disk(&third);
    third.close().unwrap();
    std::fs::remove_dir_all(deployment.data(3)).unwrap();
    std::fs::rename(&earlier, deployment.data(3)).unwrap();

    let third = start(3);
    third.wait_ready(DEADLINE).unwrap();
    assert_ne!(disk(&third), old_disk);
    assert_eq!(third.get_stale("color").unwrap().unwrap().value, "green");
}

#[test]
fn a_member_takes_its_place_back_from_a_job_that_ran_without_its_volume() {
    let deployment = Deployment::with_secret(3);
    let start = |id, dir| {
        let options = NodeOptions::for_member(dir, id, deployment.members.clone(), deployment.secret());
        let options = options.unwrap().wait_unit(std::time::Duration::from_millis(50));
        Map::start(options.shared()).unwrap().with_deadline(DEADLINE)
    };
    let [first, _second, third] = [1, 2, 3].map(|id| start(id, deployment.data(id)));
    first.init_cluster(DEADLINE).unwrap();
    third.wait_ready(DEADLINE).unwrap();
    third.close().unwrap();

    let job = start(3, deployment.dir.path().join("no volume"));
    job.wait_ready(DEADLINE).unwrap();
    job.put("color", "green").unwrap();
    job.close().unwrap();

    let third = start(3, deployment.data(3));
    third.wait_ready(DEADLINE).unwrap();
    assert_eq!(third.get_stale("color").unwrap().unwrap().value, "green");
    assert_eq!(first.members().unwrap().voters(), 3);
}

#[test]
fn a_handle_whose_certificate_is_refused_leaves_the_member_to_one_that_is_accepted() {
    let deployment = Deployment::with_secret(2);
    let [first, second] = [1, 2].map(|id| start_shared(&deployment, id));
    first.init_cluster(DEADLINE).unwrap();
    second.close().unwrap();

    // This secret has the cluster's name, but another key.
    let other_secret = deployment.dir.path().join("other secret");
    raftmap::cluster::authority_for(deployment.data(2)).unwrap().save(&other_secret).unwrap();
    let options = NodeOptions::for_member(deployment.data(2), 2, deployment.members.clone(), &other_secret);
    let refused = Map::start(options.unwrap().shared()).unwrap();
    assert!(runs_member(&refused));

    let accepted = start_shared(&deployment, 2);
    assert_eq!(accepted.add("hits", 1).unwrap(), 1);
    assert!(runs_member(&accepted) && !runs_member(&refused));
}

#[test]
fn after_a_final_stop_every_call_of_every_handle_gives_the_reason() {
    let deployment = Deployment::with_secret(1);
    let [runner, client] = [(); 2].map(|()| start_shared(&deployment, 1));
    runner.init_cluster(DEADLINE).unwrap();
    delete_under_node(&deployment.data(1));
    eventually_blocking("the node notices", || runner.resolving(Default::default()).put("a", "1").is_err());

    let reasons = [&runner, &client].map(|map| map.node().unwrap().stop_reason_timeout(DEADLINE));
    assert!(
        matches!(reasons, [Some(StopReason::Storage(_)), Some(StopReason::CannotStart(_))]),
        "{reasons:?}"
    );
    for map in [runner, client] {
        let errors = [map.get("a").err(), map.put("a", "1").err(), map.wait_ready(DEADLINE).err()];
        assert!(errors.iter().all(|error| matches!(error, Some(Error::NodeFailed { .. }))), "{errors:?}");
    }
    assert!(!deployment.data(1).exists(), "a takeover creates no directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_calls_of_a_sole_member_that_is_not_shared_give_the_reason_too() {
    let deployment = Deployment::with_secret(1);
    let node = Node::start(deployment.options(1)).await.unwrap();
    node.init_cluster(DEADLINE).await.unwrap();
    delete_under_node(&deployment.data(1));
    eventually("the node notices", async || node.put("a", "1").await.is_err()).await;

    assert!(within_deadline(node.stop_reason()).await.is_some());
    let error = node.with_deadline(DEADLINE).get("a").await;
    assert!(matches!(error, Err(Error::NodeFailed { .. })), "{error:?}");
}

#[test]
fn a_directory_that_another_node_holds_is_refused() {
    let deployment = Deployment::with_secret(2);
    let _running = start_shared(&deployment, 1);
    let at_first_directory = |id, secret| {
        let options = NodeOptions::for_member(deployment.data(1), id, deployment.members.clone(), secret);
        Map::start(options.unwrap().shared()).unwrap_err()
    };

    let other_id = at_first_directory(2, deployment.secret());
    assert!(matches!(other_id, StartError::Storage(OpenError::WrongIdentity { .. })), "{other_id:?}");
    assert!(other_id.to_string().contains("a process that runs in this one with a wrong id"), "{other_id}");
    let stranger = Deployment::with_secret(1);
    let other_secret = at_first_directory(1, stranger.secret());
    assert!(matches!(other_secret, StartError::OtherCluster { .. }), "{other_secret:?}");
}
