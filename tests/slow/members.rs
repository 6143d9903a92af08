//! Members that come and go, and disks that die, while a clerk writes: each an ordinary event with one command
//! on one machine, and whatever was acknowledged is there afterwards.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap::Clerk;
use raftmap::cluster::{MemberRole, Members};
use tokio::task::JoinHandle;

use support::{
    Cluster, CommandOutput, RunningProcess, SHORT_WAITS, THREE_IDS, TIMEOUT, copy_dir, eventually,
    free_address, pause, raftmap_command, read_data_files,
};

/// Appends tokens until it is stopped, and records which were acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    written: JoinHandle<Vec<String>>,
}

impl Writer {
    fn start(clerk: Clerk) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let written = tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let token = format!("{number};");
                clerk.append("log", &token).await.unwrap_or_else(|error| panic!("write {number}: {error}"));
                acknowledged.push(token);
                pause(Duration::from_millis(20)).await;
            }
            acknowledged
        });
        Self { stop, written }
    }

    /// Every write is there, once, in order.
    async fn check(self, clerk: &Clerk) {
        self.stop.store(true, Ordering::Relaxed);
        let acknowledged = self.written.await.unwrap();
        let found = clerk.get("log").await.unwrap().unwrap();
        assert!(
            !acknowledged.is_empty() && found.value == acknowledged.concat(),
            "a write is lost or doubled"
        );
    }
}

/// The `status` of the node at one address, once it responds.
async fn status_json_of(cluster: &Cluster, address: SocketAddr) -> serde_json::Value {
    let mut command =
        raftmap_command(&["status", "--json", "--timeout", TIMEOUT, "--servers", &address.to_string()]);
    command.arg("--identity").arg(cluster.dir.path().join("client"));
    eventually("a complete status", async || {
        let node = CommandOutput::from_output(command.output().unwrap()).json()["nodes"][0].take();
        if node["removed"].is_array() { Ok(node) } else { Err(node) }
    })
    .await
}

/// `member remove`, once a quorum answers the leader. The leader waits one election timeout for that, whatever the command's.
async fn remove_member(cluster: &Cluster, id: &str) -> CommandOutput {
    eventually("a quorum that answers the leader", async || {
        let ended = cluster.call_as_operator(&["member", "remove", id]);
        if ended.stderr.contains(": no quorum") {
            Err(ended.expect_code(1))
        } else {
            Ok(ended.expect_code(0))
        }
    })
    .await
}

/// Waits until the leader says so of the members.
async fn wait_for_members(clerk: &Clerk, description: &str, holds: impl Fn(&Members) -> bool) -> Members {
    eventually(description, async || {
        let members = clerk.members().await.unwrap();
        if holds(&members) { Ok(members) } else { Err(members) }
    })
    .await
}

/// Just these vote, by their disks, nothing is under way, and all are heard.
fn has_exactly_voters(ids: &[u64]) -> impl Fn(&Members) -> bool {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    move |members| {
        let vote = |member: &&raftmap::cluster::MemberStatus| member.role == MemberRole::Voter;
        let voters: BTreeSet<u64> = members.members.iter().filter(vote).map(|member| member.id).collect();
        members.level == 2
            && members.waits_for.is_none()
            && voters == ids
            && members.members.len() == ids.len()
            && members.tolerates == Some((ids.len() as u32 - 1) / 2)
    }
}

/// As [`has_exactly_voters`], and node `id` has another disk than `before`.
fn has_rebuilt_member(ids: &[u64], id: u64, before: &Members) -> impl Fn(&Members) -> bool {
    let disk = move |members: &Members| members.get(id).and_then(|member| member.disk);
    let (is_settled, old) = (has_exactly_voters(ids), disk(before));
    move |members| is_settled(members) && disk(members) != old
}

/// The first three of five members, and their configuration.
async fn start_three_of_five() -> (Cluster, Members) {
    let flags = [&SHORT_WAITS[..], &["--max-raft-state", "64KiB"]].concat();
    let mut cluster = Cluster::prepare(5, &flags);
    cluster.initial_members = THREE_IDS.into();
    cluster.spawn_each(&THREE_IDS);
    cluster.bootstrap();
    let members = wait_for_members(&cluster.clerk(), "a new cluster", has_exactly_voters(&THREE_IDS)).await;
    (cluster, members)
}

/// Node 1 runs alone, and so many nodes are prepared in all.
fn start_first_of(nodes: u64) -> Cluster {
    let mut cluster = Cluster::prepare(nodes, &SHORT_WAITS);
    cluster.initial_members = vec![1];
    cluster.spawn(1);
    cluster.bootstrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_replaced_added_removed_and_rebuilt_while_a_client_writes() {
    let (mut cluster, before) = start_three_of_five().await;
    let (clerk, writer) = (cluster.clerk(), Writer::start(cluster.clerk()));

    // A dead machine: another one is started by the same line.
    cluster.kill(3);
    assert_eq!(clerk.members().await.unwrap().tolerates, Some(0), "a dead voter counts");
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    wait_for_members(&clerk, "node 3 replaced", has_rebuilt_member(&THREE_IDS, 3, &before)).await;
    cluster
        .wait_logged("node 3 has an empty directory and its cluster has a log: it takes the place of disk")
        .await;
    cluster.wait_logged("node 3 votes; of 3 voters").await;

    cluster.spawn(4);
    wait_for_members(&clerk, "node 4 joined", has_exactly_voters(&[1, 2, 3, 4])).await;

    let output = remove_member(&cluster, "2").await;
    assert!(output.stdout_text().starts_with("node 2 is out; of 3 voters "), "{output:?}");
    wait_for_members(&clerk, "node 2 removed", has_exactly_voters(&[1, 3, 4])).await;
    cluster.wait_exit(2).await;
    assert!(cluster.log(2).contains("with a new directory in place of"));
    assert!(remove_member(&cluster, "2").await.stdout_text().starts_with("node 2 was no member"));
    assert_eq!(status_json_of(&cluster, cluster.addresses[&1]).await["removed"], serde_json::json!([2]));
    assert!(status_json_of(&cluster, cluster.addresses[&3]).await["waits_for"].is_null());

    // It stays out until an operator lets it in.
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.spawn(2);
    cluster.wait_exit(2).await;
    cluster.call_as_operator(&["member", "allow", "2"]).expect_code(0);
    cluster.spawn(2);
    wait_for_members(&clerk, "node 2 is back", has_exactly_voters(&[1, 2, 3, 4])).await;

    writer.check(&clerk).await;
    cluster.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_can_lead_only_after_a_restart_without_the_learner_flag() {
    let mut cluster = start_first_of(2);
    let clerk = cluster.clerk();
    cluster.spawn_with(2, &["--learner"]);
    wait_for_members(&clerk, "a learner", |members| members.get(2).is_some_and(|two| two.matched > 0)).await;
    let list = cluster.call_as_operator(&["member", "list"]).expect_code(0);
    assert!(
        list.stdout_text().contains("\n2   learner") && list.stdout_text().contains("the only voter"),
        "{list:?}"
    );
    cluster.call_as_operator(&["member", "lead", "2"]).expect_code(1);
    cluster.terminate(2).await;
    cluster.spawn(2);
    wait_for_members(&clerk, "node 2 votes", has_exactly_voters(&[1, 2])).await;

    // Leadership may move again at any moment, but a term never falls.
    for names_the_successor in [true, false] {
        let old = eventually("a leader", async || {
            Some(cluster.status(cluster.leader().await).await).filter(|status| status.role == "leader")
        })
        .await;
        let other = (3 - old.id.0).to_string();
        let successor = if names_the_successor { &[&other[..]][..] } else { &[] };
        let output = cluster
            .call_as_operator(&[&["member", "lead", "--json"], successor].concat())
            .expect_code(0)
            .json();
        let new = cluster.status(output["leader"].as_u64().unwrap()).await;
        assert!(new.term > old.term && (new.id != old.id || !names_the_successor), "{old:?} {new:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_directory_is_rebuilt_from_the_other_members() {
    let (mut cluster, before) = start_three_of_five().await;
    let (clerk, writer) = (cluster.clerk(), Writer::start(cluster.clerk()));
    cluster.terminate(3).await;
    damage_log(&cluster.node_dir(3));
    // A repair needs a leader.
    clerk.members().await.unwrap();
    cluster.spawn(3);
    wait_for_members(&clerk, "node 3 filled anew", has_rebuilt_member(&THREE_IDS, 3, &before)).await;
    writer.check(&clerk).await;
    cluster.wait_equal_digests().await;
    eventually("the quarantine to be deleted", async || !cluster.node_dir(3).join("damaged").exists()).await;
}

async fn newest_snapshot(dir: &Path) -> PathBuf {
    let is_snapshot = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with("snap-");
    let paths = || fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    eventually("a snapshot", async || paths().filter(is_snapshot).max()).await
}

/// The map in memory is sound, and no client writes: no snapshot would be due for the log's sake.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_snapshot_is_damaged_or_missing_sends_a_member_a_new_snapshot() {
    let (mut cluster, _) = start_three_of_five().await;
    let clerk = cluster.clerk();
    let rot = |path: &Path| fs::OpenOptions::new().write(true).open(path)?.write_all_at(&[0xff; 8], 200);
    let harms: [fn(&Path) -> std::io::Result<()>; 2] = [rot, |path| fs::remove_file(path)];
    let mut voters = vec![1, 2, 3];
    for number in 0..60 {
        clerk.put(format!("key-{number}"), [b'v'; 1_024]).await.unwrap();
    }
    cluster.wait_all_applied().await;
    for (new, harm) in (4..).zip(harms) {
        // On every voter, because any may lead.
        for id in &voters {
            harm(&newest_snapshot(&cluster.node_dir(*id)).await).unwrap();
        }
        cluster.spawn(new);
        voters.push(new);
        wait_for_members(&clerk, "one more is filled", has_exactly_voters(&voters)).await;
    }
    assert!(cluster.logs().contains("the snapshot of this node is damaged"), "{}", cluster.logs());
    cluster.wait_equal_digests().await;
}

/// Node 1 began alone and has left. The others' command lines and the clerk were given only its address.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_rebuilt_although_its_flags_name_only_a_removed_member() {
    let mut cluster = start_first_of(4);
    let clerk = cluster.clerk();
    clerk.put("k", "kept").await.unwrap();
    cluster.spawn_each(&[2, 3, 4]);
    wait_for_members(&clerk, "three have joined", has_exactly_voters(&[1, 2, 3, 4])).await;
    remove_member(&cluster, "1").await;
    let before = wait_for_members(&clerk, "node 1 has left", has_exactly_voters(&[2, 3, 4])).await;
    cluster.kill(1);

    cluster.terminate(4).await;
    fs::write(cluster.node_dir(4).join("FORGOT"), "it is an older copy").unwrap();
    clerk.members().await.unwrap();
    cluster.spawn(4);
    wait_for_members(&clerk, "node 4 filled anew", has_rebuilt_member(&[2, 3, 4], 4, &before)).await;
    assert_eq!(clerk.get("k").await.unwrap().unwrap().value, "kept");
}

/// Nothing can be ended beside a voter that stands still, and nothing is held up for it.
#[tokio::test(flavor = "multi_thread")]
async fn member_commands_explain_that_a_silent_voter_blocks_the_change() {
    let (mut cluster, _) = start_three_of_five().await;
    cluster.kill(3);
    let dead = cluster.addresses[&3].to_string();
    cluster.addresses.retain(|id, _| *id < 3);
    let mut unsent =
        raftmap_command(&["member", "lead", "2", "--timeout", "100ms", "--identity", "identity-1"]);
    CommandOutput::from_output(unsent.args(["--servers", &dead]).current_dir(&cluster.dir).output().unwrap())
        .expect_code(4);
    let output = cluster.call_as_operator(&["member", "remove", "2"]).expect_code(1).stderr;
    assert!(output.contains("nothing was changed: no quorum"), "{output}");
    let of_a_leader = async || {
        Some(cluster.call_as_operator(&["status", "--json"]).json())
            .filter(|status| !status["tolerates"].is_null())
    };
    let status = eventually("the leader's status", of_a_leader).await;
    assert_eq!([&status["voters"], &status["tolerates"]], [3, 0], "{status}");
    let output = remove_member(&cluster, "7").await;
    assert!(output.stdout_text().contains("stays out until: raftmap member allow 7"), "{output:?}");
}

/// Damages the log, and leaves the identity readable.
fn damage_log(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if bytes.len() > 4_096 {
            bytes[200..300].fill(0xff);
            fs::write(&path, bytes).unwrap();
        }
    }
}

/// Starts node 3, which must exit with this reason and leave its files as they are.
async fn assert_is_not_repaired(cluster: &mut Cluster, reason: &str) {
    let dir = cluster.node_dir(3);
    let both = || [dir.clone(), dir.join("damaged")].map(|dir| dir.exists().then(|| read_data_files(&dir)));
    let before = both();
    cluster.clerk().members().await.unwrap();
    cluster.spawn(3);
    cluster.wait_exit(3).await;
    let log = cluster.log(3);
    let error = log.lines().last().unwrap();
    assert!(error.contains(reason) && !error.contains("it is rebuilt"), "{reason}: {error}");
    assert!(both() == before, "{reason}: the files have changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_touches_no_copied_directory_and_no_files_of_another_cluster() {
    let (mut cluster, _) = start_three_of_five().await;
    let (dir, foreign) = (cluster.node_dir(3), cluster.dir.path().join("foreign"));
    eventually("the cluster id on node 3", async || cluster.cluster_info(3).await.cluster_id).await;
    cluster.stop_each(&[3]).await;
    cluster.kill_all();
    fs::rename(&dir, &foreign).unwrap();
    [1, 2].into_iter().for_each(|id| fs::remove_dir_all(cluster.node_dir(id)).unwrap());
    cluster.spawn_each(&THREE_IDS);
    cluster.bootstrap();
    wait_for_members(&cluster.clerk(), "a second cluster", has_exactly_voters(&THREE_IDS)).await;
    cluster.stop_each(&[3]).await;
    damage_log(&dir);

    let home = cluster.addresses.insert(3, free_address()).unwrap();
    assert_is_not_repaired(&mut cluster, "may be a copy").await;
    cluster.addresses.insert(3, home);

    copy_dir(&foreign, &dir.join("damaged"));
    assert_is_not_repaired(&mut cluster, "which a repair would replace").await;

    fs::remove_dir_all(&dir).unwrap();
    damage_log(&foreign);
    fs::rename(foreign, &dir).unwrap();
    assert_is_not_repaired(&mut cluster, "is another cluster's").await;
}

/// Its directory is set back while it is down, and a copy of it is started beside it.
#[tokio::test(flavor = "multi_thread")]
async fn a_stale_copy_of_a_data_directory_is_never_accepted_as_the_member() {
    let (mut cluster, before) = start_three_of_five().await;
    let (clerk, writer) = (cluster.clerk(), Writer::start(cluster.clerk()));
    let copy = cluster.dir.path().join("copy");
    cluster.terminate(3).await;
    cluster.copy_volume(3);
    copy_dir(&cluster.node_dir(3), &copy);
    cluster.spawn(3);
    clerk.put("later", "than the copy").await.unwrap();
    wait_for_members(&clerk, "node 3 is back", has_exactly_voters(&THREE_IDS)).await;

    // On another machine, while node 3 runs. The copy advertises the address of its original, which is its entry in `--peers`.
    let elsewhere = free_address();
    let double = RunningProcess::start(&mut cluster.serve_command_from(3, &copy, elsewhere));
    let advice = double.wait_for_line("node 3 runs twice");
    assert!(
        advice.contains("if both still run, stop this process, the copy: stopping the other can end both"),
        "{advice}"
    );
    let is_refused = async || {
        status_json_of(&cluster, elsewhere).await["waits_for"].to_string().contains("keeps its place")
    };
    eventually("the refusal in the copy's status", is_refused).await;
    drop(double);
    // It is refused before it receives anything, and so keeps its files.
    assert!(!copy.join("FORGOT").exists() && !copy.join("damaged").exists());
    let beside = wait_for_members(&clerk, "node 3 goes on", has_exactly_voters(&THREE_IDS)).await;
    assert_eq!(beside.get(3).unwrap().disk, before.get(3).unwrap().disk);

    cluster.kill(3);
    cluster.mount(3);
    cluster.spawn(3);
    wait_for_members(&clerk, "node 3 filled anew", has_rebuilt_member(&THREE_IDS, 3, &before)).await;
    cluster.wait_logged("starts again: the data directory is a stale copy").await;
    let status = status_json_of(&cluster, cluster.addresses[&3]).await;
    assert!(status["forgot"].to_string().contains("a stale copy"), "{status}");
    writer.check(&clerk).await;
    cluster.wait_equal_digests().await;
}

/// Its old disk still has the seat, and no majority is there to change that.
#[tokio::test(flavor = "multi_thread")]
async fn status_does_not_report_a_wiped_member_as_a_voter() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.spawn_all().await;
    cluster.kill(2);
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.spawn(2);
    let status = eventually("a complete status of both", async || {
        let status = cluster.call_as_operator(&["status", "--json"]).json();
        if (0..2).all(|at| status["nodes"][at]["removed"].is_array()) { Ok(status) } else { Err(status) }
    })
    .await;
    let shown = |at: usize| {
        ["seat", "level", "speaks", "boot"].map(|field| status["nodes"][at][field].to_string()).join(" ")
    };
    assert_eq!([shown(0), shown(1)], [r#""voter" 2 8 1"#, r#""waiting" null 8 1"#]);
    assert_eq!(status["cluster_version"], 8);
}

/// After a power cut node 2 has lost a write that only node 1 shares, and node 1 is the last to boot.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_startup_check_saves_a_write_whose_only_holder_starts_late() {
    let mut cluster = Cluster::start(&["--startup-wait", "10m"]).await;
    let clerk = cluster.clerk();
    clerk.add("early", 1).await.unwrap();
    cluster.wait_equal_digests().await;
    let waits = async |cluster: &Cluster, id| {
        status_json_of(cluster, cluster.addresses[&id]).await["waits_for"]
            .to_string()
            .contains("--startup-wait")
    };
    eventually("the end of the startup checks", async || {
        !waits(&cluster, 1).await && !waits(&cluster, 2).await
    })
    .await;
    cluster.kill(3);
    cluster.signal(2, "STOP");
    cluster.snapshot_volume(2);
    cluster.signal(2, "CONT");
    clerk.put("k", "acknowledged").await.unwrap();
    cluster.kill_all();
    cluster.mount(2);

    cluster.spawn_each(&[2, 3]);
    assert!(waits(&cluster, 2).await && waits(&cluster, 3).await);
    // Longer than the startup check lasts by default.
    let early = clerk.with_deadline(Duration::from_secs(4)).get("k").await;
    assert!(early.is_err(), "{early:?}");
    assert!(waits(&cluster, 2).await && waits(&cluster, 3).await);
    cluster.spawn(1);
    assert_eq!(clerk.get("k").await.unwrap().unwrap().value, "acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replace_flag_replaces_a_live_member_once_even_if_the_flag_stays_set() {
    let (mut cluster, _) = start_three_of_five().await;
    let (clerk, writer) = (cluster.clerk(), Writer::start(cluster.clerk()));
    let line = ["--replace", "3"];
    cluster.spawn_with(4, &line);
    wait_for_members(&clerk, "node 3 exchanged", has_exactly_voters(&[1, 2, 4])).await;
    cluster.wait_exit(3).await;

    let replaced = raftmap::ConnectOptions { identity: Some(cluster.dir.path().join("identity-3")) };
    let replaced =
        Clerk::connect(&[cluster.addresses[&4]], &replaced).unwrap().with_deadline(support::DEADLINE);
    assert!(matches!(replaced.get("k").await, Err(raftmap::Error::NotAllowed)));
    cluster.call_as_operator(&["member", "allow", "3"]).expect_code(0);

    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    let before = wait_for_members(&clerk, "a later node 3", has_exactly_voters(&[1, 2, 3, 4])).await;
    cluster.kill(4);
    fs::remove_dir_all(cluster.node_dir(4)).unwrap();
    cluster.spawn_with(4, &line);
    wait_for_members(&clerk, "node 3 stays", has_rebuilt_member(&[1, 2, 3, 4], 4, &before)).await;
    cluster.wait_logged("node 3 stays: --replace").await;
    writer.check(&clerk).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_not_added_at_an_address_where_it_does_not_answer() {
    let mut cluster = start_first_of(2);
    let (clerk, dead) = (cluster.clerk(), free_address().to_string());
    cluster.spawn_with(2, &["--advertise", &dead]);
    cluster.wait_logged(&format!("not let in yet: the leader cannot reach node 2 at {dead}")).await;
    assert!(clerk.members().await.unwrap().get(2).is_none());
    cluster.kill(2);
    cluster.spawn(2);
    wait_for_members(&clerk, "node 2 at its own address", has_exactly_voters(&[1, 2])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_backup_tolerate_a_server_name_that_does_not_resolve() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    // Too long a label for any name server to be asked.
    let servers = format!("{}.invalid:1,{}", "x".repeat(64), cluster.addresses[&1]);
    let run = |args: &[&str]| {
        let mut command = raftmap_command(args);
        command.args(["--json", "--timeout", TIMEOUT, "--identity", "identity-1", "--servers", &servers]);
        CommandOutput::from_output(command.current_dir(&cluster.dir).output().unwrap())
    };
    let answered = async || Some(run(&["status"])).filter(|status| status.json()["leader"] == 1);
    let status = eventually("the status of node 1", answered).await.expect_code(0).json();
    assert!(status["nodes"][0]["error"].to_string().contains("cannot be resolved"), "{status}");
    assert_eq!(run(&["backup", "--out", "map.backup"]).expect_code(0).json()["pairs"], 0);
    assert!(
        cluster.call_as_operator(&["member", "remove", "1"]).expect_code(1).stderr.contains("the last voter")
    );
}
