//! `init` after a restore, and a trial restore beside a healthy cluster.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::admin::InitError;
use raftmap::cluster::{BootstrapState, Readiness, StopReason};
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, ConnectOptions, Error, NodeConfig, NodeOptions};
use support::{DEADLINE, Member, Nodes, eventually, free_addresses, node_config, within_deadline};

/// Returns the index at which the restored log starts.
fn restore_into(backup: &Path, config: &NodeConfig) -> u64 {
    restore::look(&[backup.into()]).unwrap().restore(&config.clone().into(), AcceptLostWrites).unwrap().index
}

/// Returns two backups of one private map, in which `balance` is `older` and `newer`.
async fn two_backups(home: &Path) -> [PathBuf; 2] {
    let source = Member::open(home.join("source")).await;
    for name in ["older", "newer"] {
        source.put("balance", name).await.unwrap();
        source.node.backup(home.join(name)).await.unwrap();
    }
    ["older", "newer"].map(|name| home.join(name))
}

/// Returns the settings of two members that list each other.
fn two_members(home: &Path) -> [NodeConfig; 2] {
    let peers = free_addresses(2);
    [1, 2].map(|id| NodeConfig {
        peers: peers.clone(),
        ..node_config(id, home.join(id.to_string()), peers[&id])
    })
}

/// Asserts that the node's report, its readiness and a client's errors all name the missing step.
async fn assert_awaits_init(member: &Member) {
    let advice = "start all new members, and run `admin::init` once";
    let monitor = member.node.monitor();
    let report = monitor.report().await.unwrap();
    assert_eq!(report.cluster_info.unwrap().state, BootstrapState::Restored);
    assert!(report.members.unwrap().members.is_empty(), "clients would take this list for their cluster's");
    assert_matches!(
        monitor.readiness().await.unwrap(),
        Readiness::NotAMember { waits_for: Some(why), .. } if why.contains(advice)
    );

    let impatient = member.with_deadline(Duration::from_millis(300));
    let has_advice = |error| matches!(error, Error::NotReady { why, .. } if why.contains(advice));
    eventually("a read's reason", async || has_advice(impatient.get("balance").await.unwrap_err())).await;
    eventually("a write's reason", async || has_advice(impatient.put("early", "1").await.unwrap_err())).await;
    impatient.get_stale("balance").await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn init_cluster_founds_the_newer_of_two_copies_and_the_other_node_joins_after_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let configs = two_members(home.path());
    for (backup, config) in two_backups(home.path()).await.iter().zip(&configs) {
        restore_into(backup, config);
    }
    let first = Member::start(configs[0].clone()).await;
    let second = Member::start(configs[1].clone()).await;
    assert_awaits_init(&second).await;

    let restart_first = async {
        assert_matches!(within_deadline(first.node.stop_reason()).await, Some(StopReason::GaveWay(_)));
        drop(first);
        Member::start(configs[0].clone()).await
    };
    let (founded, first) = tokio::join!(second.node.init_cluster(DEADLINE), restart_first);
    assert!(founded.unwrap().created && !first.node.init_cluster(DEADLINE).await.unwrap().created);
    assert_eq!(first.get("balance").await.unwrap().unwrap().value, "newer");
    assert_eq!(first.members().await.unwrap().voters(), 2);

    let kept = restore::look(&[configs[0].dir.join("damaged")]).unwrap();
    assert_eq!(kept.pairs(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_record_is_corrupt_still_waits_for_init() {
    let home = tempfile::tempdir().unwrap();
    let [one, two] = two_members(home.path());
    restore_into(&two_backups(home.path()).await[0], &two);
    let record = two.dir.join("RAFTMAP-RESTORED");
    let mut bytes = std::fs::read(&record).unwrap();
    bytes[40] ^= 1;
    std::fs::write(record, bytes).unwrap();

    let (empty, restored) = (Member::start(one).await, Member::start(two).await);
    assert_awaits_init(&restored).await;
    empty.node.init_cluster(DEADLINE).await.unwrap();
    assert_eq!(empty.get("balance").await.unwrap().unwrap().value, "older");
}

/// Replaces the record of the restore in `dir`, whose log starts at `index`, by the file `LINEAGE` of release 0.9.0.
fn put_lineage(dir: &Path, index: u64, has_served: bool, has_yielded: bool) {
    let disk = raftmap::storage::disk_of(&OsFs, dir).unwrap();
    let index = [&[0xfd][..], &index.to_le_bytes()].concat();
    let (parent, term, settings_checksum) = ([0xaa; 16], 1, [0xfc, 0x12, 0xd9, 0x41, 0xff]);
    let flags = [has_served.into(), has_yielded.into()];
    let body = [&[1][..], &parent, &index, &[term, 1], &index, &settings_checksum, &flags].concat();

    let content = [&b"RAFTLINE\x01\0\0\0"[..], &disk.0, &body].concat();
    std::fs::write(dir.join("LINEAGE"), [&content[..], blake3::hash(&content).as_bytes()].concat()).unwrap();
    std::fs::remove_file(dir.join("RAFTMAP-RESTORED")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_an_earlier_release_has_restored_waits_for_init_only_if_it_is_untouched() {
    let home = tempfile::tempdir().unwrap();
    let [backup, _] = two_backups(home.path()).await;
    let cases = [
        ("waiting", false, false, BootstrapState::Restored),
        ("yielded", true, true, BootstrapState::Restored),
        ("served", true, false, BootstrapState::HasLog),
        ("written", false, false, BootstrapState::HasLog),
        ("private", false, false, BootstrapState::HasLog),
    ];
    for (name, has_served, has_yielded, state) in cases {
        let [config, _] = two_members(&home.path().join(name));
        let index = restore_into(&backup, &config);

        // Those releases elected a leader while they waited. A private map never updated the file, and closes with a snapshot.
        let earlier = match name {
            "private" => Member::open(&config.dir).await,
            _ => Member::start(NodeConfig { peers: [].into(), ..config.clone() }).await,
        };
        earlier.get("balance").await.unwrap();
        if ["written", "private"].contains(&name) {
            earlier.put("balance", "written").await.unwrap();
        }
        earlier.node.shutdown().await.unwrap();
        put_lineage(&config.dir, index, has_served, has_yielded);

        for _start in 0..2 {
            let member = Member::start(config.clone()).await;
            let report = member.node.monitor().report().await.unwrap();
            assert_eq!(report.cluster_info.unwrap().state, state, "{name}");
            assert!(!config.dir.join("LINEAGE").exists());
            member.node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_an_earlier_release_has_not_finished_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let [config, _] = two_members(home.path());
    Member::start(config.clone()).await.node.shutdown().await.unwrap();
    std::fs::write(config.dir.join("RAFTMAP-RESTORED"), "").unwrap();
    put_lineage(&config.dir, 1 << 32, false, false);

    let refused = raftmap::chain(&raftmap::Node::start(config).await.unwrap_err());
    assert!(refused.contains("a restore into it has not finished"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_at_a_stopped_members_address_takes_no_write_and_init_refuses_it() {
    let mut cluster = Nodes::start(3).await;
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("map.backup");
    let addresses = [1, 2, 3].map(|id| cluster.address(id));
    let connect = || Clerk::connect(&addresses, &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
    let application = connect();
    application.put("balance", "last night").await.unwrap();
    cluster[1].node.backup(&backup).await.unwrap();
    application.put("balance", "today").await.unwrap();
    cluster.shutdown(1).await;

    // Alone on a port that production does not know, the trial serves at once.
    let [fresh, used] = ["fresh", "used"].map(|name| node_config(1, home.path().join(name), addresses[0]));
    restore_into(&backup, &fresh);
    restore_into(&backup, &used);
    let elsewhere = Member::start(NodeConfig { listen: free_addresses(1)[&1], ..used.clone() }).await;
    assert_eq!(elsewhere.get("balance").await.unwrap().unwrap().value, "last night");
    elsewhere.node.shutdown().await.unwrap();

    let with_join = NodeOptions::of(fresh.clone()).join(addresses.map(Into::into));
    for (round, options) in [fresh.into(), with_join, used.into()].into_iter().enumerate() {
        let trial = Member::start(options).await;
        let alone = [(1, addresses[0].into())];
        let refused = raftmap::admin::init(&alone, &ConnectOptions::default(), DEADLINE).await;
        assert_matches!(refused, Err(InitError::Refused(why)) if why.contains("belongs to a cluster"));
        assert_awaits_init(&trial).await;

        for (name, client) in [("old", &application), ("new", &connect())] {
            let key = format!("order/{round}/{name}");
            client.put(&key, "paid").await.unwrap();
            assert_eq!(client.get("balance").await.unwrap().unwrap().value, "today");
            assert!(cluster[2].get(&key).await.unwrap().is_some());
        }
        trial.node.shutdown().await.unwrap();
    }
    assert!(!cluster[2].node.monitor().has_stopped() && !cluster[3].node.monitor().has_stopped());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_with_the_only_voters_id_does_not_serve_at_a_stopped_learners_address() {
    let home = tempfile::tempdir().unwrap();
    let (addresses, backup) = (free_addresses(2), home.path().join("map.backup"));
    let config = |id, name, at| node_config(id, home.path().join(name), addresses[&at]);
    let voter = Member::start(config(1, "voter", 1)).await;
    voter.put("balance", "last night").await.unwrap();
    voter.node.backup(&backup).await.unwrap();

    let joining = NodeOptions::of(config(2, "learner", 2)).join([addresses[&1].into()]).without_vote();
    let learner = Member::start(joining).await;
    learner.wait_ready().await;
    learner.node.shutdown().await.unwrap();

    // On a busy machine the voter may dial too late, and then fences the trial.
    restore_into(&backup, &config(1, "trial", 2));
    let trial = Member::start(config(1, "trial", 2)).await;
    let trial = trial.node.monitor();
    eventually("the trial has noticed the voter", async || match trial.readiness().await {
        Ok(Readiness::NotAMember { waits_for: Some(why), .. }) => why.contains("has met node 1"),
        _ => trial.has_stopped(),
    })
    .await;
    voter.put("balance", "today").await.unwrap();
}

/// The server may have grown into a cluster since its backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_private_copy_of_a_single_server_waits_for_init_if_it_is_started_as_a_member() {
    let home = tempfile::tempdir().unwrap();
    let [config, _] = two_members(home.path());
    let backup = home.path().join("map.backup");
    let alone = NodeConfig { peers: [].into(), dir: home.path().join("source"), ..config.clone() };
    let source = Member::start(alone).await;
    source.put("balance", "last night").await.unwrap();
    source.node.backup(&backup).await.unwrap();
    source.node.shutdown().await.unwrap();

    restore::look(&[backup]).unwrap().restore_alone(&config.dir, AcceptLostWrites).unwrap();
    assert_awaits_init(&Member::start(config).await).await;
}
