//! Members that come and go, and disks that die, while a clerk writes: each an ordinary event with one command
//! on one machine, and whatever was acknowledged is there afterwards.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::{Clerk, MemberRole, Members};
use tokio::task::JoinHandle;

use support::{Cluster, DEADLINE, Ended, copy_dir, free_address, raftmap};

/// Appends one token after another until it is told to stop; which of them were acknowledged.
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
                tokio::time::sleep(Duration::from_millis(2)).await;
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

/// A member's command, as a member, to its end.
fn operate(cluster: &Cluster, args: &[&str]) -> Ended {
    let servers: Vec<String> = cluster.addresses.values().map(ToString::to_string).collect();
    let identity = cluster.dir.path().join("identity-1");
    let mut command = raftmap(args);
    command.args(["--timeout", "60s", "--servers", &servers.join(",")]).arg("--identity").arg(identity);
    Ended::of(command.output().unwrap())
}

/// What `status` shows of the node at one address.
fn shown(cluster: &Cluster, address: SocketAddr) -> serde_json::Value {
    let mut command = raftmap(&["status", "--json", "--timeout", "60s", "--servers", &address.to_string()]);
    command.arg("--identity").arg(cluster.dir.path().join("client"));
    // A handshake may be too slow on a busy machine.
    let mut tries = (0..10).map(|_| Ended::of(command.output().unwrap()).json()["nodes"][0].take());
    tries.find(|node| node["removed"].is_array()).unwrap()
}

/// Waits until the leader says so of the members.
async fn wait(cluster: &Cluster, clerk: &Clerk, what: &str, holds: impl Fn(&Members) -> bool) -> Members {
    let begun = Instant::now();
    loop {
        let members = clerk.members().await.unwrap();
        if holds(&members) {
            return members;
        }
        assert!(begun.elapsed() < DEADLINE, "{what}: {members:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until a node has logged these words.
async fn says(cluster: &Cluster, words: &str) {
    let begun = Instant::now();
    while !cluster.logs().contains(words) {
        assert!(begun.elapsed() < DEADLINE, "nobody says `{words}`\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Just these vote, by their disks, nothing is under way, and all are heard.
fn settled(ids: &[u64]) -> impl Fn(&Members) -> bool {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    move |members| {
        let vote = |member: &&raftmap::MemberStatus| member.role == MemberRole::Voter;
        let voters: BTreeSet<u64> = members.members.iter().filter(vote).map(|member| member.id).collect();
        members.level == 2
            && members.waits_for.is_none()
            && voters == ids
            && members.members.len() == ids.len()
            && members.tolerates == Some((ids.len() as u32 - 1) / 2)
    }
}

/// Waits until a node has ended by itself.
async fn ended(cluster: &mut Cluster, id: u64) -> ExitStatus {
    let begun = Instant::now();
    loop {
        if let Some(status) = cluster.has_ended(id) {
            return status;
        }
        assert!(begun.elapsed() < DEADLINE, "node {id} goes on\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Three founders of five that there will be.
async fn three() -> Cluster {
    let mut cluster = Cluster::prepare(5, &["--max-protocol", "2", "--max-raft-state", "64KiB"]);
    cluster.founders = vec![1, 2, 3];
    for id in 1..=3 {
        cluster.spawn(id);
    }
    cluster.wait_all_applied().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_replaced_added_removed_and_filled_anew_while_a_clerk_writes() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    let writer = Writer::start(cluster.clerk());
    let before = wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;

    // A dead machine: another one is started by the same line.
    cluster.kill(3);
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    let disk = |members: &Members, id| members.get(id).and_then(|member| member.disk);
    let replaced = |members: &Members| settled(&[1, 2, 3])(members) && disk(members, 3) != disk(&before, 3);
    wait(&cluster, &clerk, "node 3 replaced", replaced).await;
    says(&cluster, "node 3 has an empty directory and its cluster has a log: it takes the place of disk")
        .await;
    says(&cluster, "node 3 votes; of 3 voters").await;

    cluster.spawn(4);
    wait(&cluster, &clerk, "node 4 joined", settled(&[1, 2, 3, 4])).await;

    let said = operate(&cluster, &["member", "remove", "2"]).code(0);
    assert!(said.text().starts_with("node 2 is out; of 3 voters "), "{said:?}");
    wait(&cluster, &clerk, "node 2 removed", settled(&[1, 3, 4])).await;
    assert_eq!(ended(&mut cluster, 2).await.code(), Some(5), "{}", cluster.logs());
    assert!(operate(&cluster, &["member", "remove", "2"]).code(0).text().starts_with("node 2 was no member"));

    cluster.wait_all_applied().await;
    assert_eq!(shown(&cluster, cluster.addresses[&1])["removed"], serde_json::json!([2]));
    assert!(shown(&cluster, cluster.addresses[&3])["waits_for"].is_null());

    // A busy machine may add an election of its own.
    let is_obeyed = async || {
        let before = clerk.members().await.unwrap().leader;
        operate(&cluster, &["member", "lead"]).code(0);
        let has_moved = clerk.members().await.unwrap().leader != before;
        operate(&cluster, &["member", "lead", &before.unwrap().to_string()]).code(0);
        has_moved && clerk.members().await.unwrap().leader == before
    };
    assert!(is_obeyed().await || is_obeyed().await);

    // It stays out until a person lets it in, here as a copy for reads.
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.spawn(2);
    assert_eq!(ended(&mut cluster, 2).await.code(), Some(5), "{}", cluster.logs());
    operate(&cluster, &["member", "allow", "2"]).code(0);
    cluster.spawn_with(2, &["--learner", "--join", &cluster.addresses[&1].to_string()]);
    wait(&cluster, &clerk, "node 2 is back", |members| members.get(2).is_some_and(|two| two.matched > 0))
        .await;
    let list = operate(&cluster, &["member", "list"]).code(0);
    assert!(list.text().contains("\n2   learner") && list.text().contains("of 3 voters"), "{list:?}");
    operate(&cluster, &["member", "lead", "2"]).code(1);
    cluster.terminate(2).await;
    cluster.spawn(2);
    wait(&cluster, &clerk, "node 2 votes", settled(&[1, 2, 3, 4])).await;

    writer.check(&clerk).await;
    cluster.wait_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_directory_is_filled_anew() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    let writer = Writer::start(cluster.clerk());
    let before = wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;
    let victim = if cluster.leader().await == 3 { 2 } else { 3 };
    cluster.terminate(victim).await;
    damage(&cluster.node_dir(victim));
    cluster.spawn(victim);
    let is_filled = |members: &Members| settled(&[1, 2, 3])(members) && members.index > before.index;
    wait(&cluster, &clerk, "filled anew", is_filled).await;
    cluster.wait_all_applied().await;
    writer.check(&clerk).await;
    cluster.wait_equal().await;
    let aside = cluster.node_dir(victim).join("damaged");
    let begun = Instant::now();
    while aside.exists() {
        assert!(begun.elapsed() < DEADLINE, "{} stays", aside.display());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn newest_snapshot(dir: &Path) -> PathBuf {
    let is_snapshot = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with("snap-");
    let begun = Instant::now();
    loop {
        let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        if let Some(newest) = files.filter(is_snapshot).max() {
            return newest;
        }
        assert!(begun.elapsed() < DEADLINE, "no snapshot in {}", dir.display());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The map in memory is sound, and nobody writes: no snapshot would be due for the log's sake.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_snapshot_is_damaged_or_gone_fills_a_member_from_a_new_one() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    let rot = |path: &Path| fs::OpenOptions::new().write(true).open(path)?.write_all_at(&[0xff; 8], 200);
    let harms: [fn(&Path) -> std::io::Result<()>; 2] = [rot, |path| fs::remove_file(path)];
    let mut voters = vec![1, 2, 3];
    wait(&cluster, &clerk, "a new cluster", settled(&voters)).await;
    for number in 0..60 {
        clerk.put(format!("key-{number}"), [b'v'; 1_024]).await.unwrap();
    }
    cluster.wait_all_applied().await;
    for (new, harm) in (4..).zip(harms) {
        // Whoever leads: a busy machine may add an election.
        for id in &voters {
            harm(&newest_snapshot(&cluster.node_dir(*id)).await).unwrap();
        }
        cluster.spawn(new);
        voters.push(new);
        wait(&cluster, &clerk, "one more is filled", settled(&voters)).await;
    }
    assert!(cluster.logs().contains("the snapshot of this node is damaged"), "{}", cluster.logs());
    cluster.wait_equal().await;
}

/// Node 1 began alone and has left; the lines of the others name nobody else.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_filled_though_its_line_names_only_one_that_has_left() {
    let mut cluster = Cluster::prepare(4, &[]);
    cluster.founders = vec![1];
    cluster.spawn(1);
    let clerk = cluster.clerk();
    clerk.put("k", "kept").await.unwrap();
    (2..=4).for_each(|id| cluster.spawn(id));
    wait(&cluster, &clerk, "three have joined", settled(&[1, 2, 3, 4])).await;
    operate(&cluster, &["member", "remove", "1"]).code(0);
    let before = wait(&cluster, &clerk, "node 1 has left", settled(&[2, 3, 4])).await;
    ended(&mut cluster, 1).await;
    says(&cluster, "with a new directory in place of").await;
    cluster.wait_all_applied().await;

    cluster.terminate(4).await;
    fs::write(cluster.node_dir(4).join("FORGOT"), "it is an older copy").unwrap();
    cluster.spawn(4);
    wait(&cluster, &clerk, "filled", |members| settled(&[2, 3, 4])(members) && members.index > before.index)
        .await;
    assert_eq!(clerk.get("k").await.unwrap().unwrap().value, "kept");
}

/// It began alone on loopback, and is restarted when its damaged files have just been set aside.
#[tokio::test(flavor = "multi_thread")]
async fn a_repair_that_is_interrupted_begins_no_second_map() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.founders = vec![1];
    (1..=2).for_each(|id| cluster.spawn(id));
    wait(&cluster, &cluster.clerk(), "one has joined", settled(&[1, 2])).await;
    // It remembers those who came with a log.
    cluster.terminate(2).await;
    cluster.spawn(2);
    let begun = Instant::now();
    while !cluster.node_dir(1).join("PEERS").exists() {
        assert!(begun.elapsed() < DEADLINE, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.terminate(1).await;
    cluster.kill(2);
    raftmap::storage::set_aside(&raftmap::storage::os::OsFs, &cluster.node_dir(1)).unwrap();
    cluster.spawn(1);
    assert_eq!(shown(&cluster, cluster.addresses[&1])["seat"], "waiting");
}

/// Nothing can be ended beside a voter that stands still, and nothing is held up for it.
#[tokio::test(flavor = "multi_thread")]
async fn commands_say_what_a_silent_voter_keeps_them_from() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;
    cluster.kill(3);
    wait(&cluster, &clerk, "node 3 is silent", |members| members.tolerates == Some(0)).await;
    let briefly = |args: &[&str]| {
        let servers = format!("{},{}", cluster.addresses[&1], cluster.addresses[&2]);
        let mut command = raftmap(args);
        command.args(["--timeout", "4s", "--identity", "identity-1", "--servers", &servers]);
        Ended::of(command.current_dir(&cluster.dir).output().unwrap())
    };
    let said = briefly(&["member", "lead", "3"]).code(3).stderr;
    assert!(said.contains("the outcome is unknown: waiting for node 3 to answer"), "{said}");
    let dead = cluster.addresses[&3].to_string();
    let mut unsent = raftmap(&["member", "lead", "2", "--timeout", "100ms", "--identity", "identity-1"]);
    Ended::of(unsent.args(["--servers", &dead]).current_dir(&cluster.dir).output().unwrap()).code(4);
    let said = operate(&cluster, &["member", "remove", "2"]).code(1).stderr;
    assert!(said.contains("nothing was changed: no quorum"), "{said}");
    // A handshake may be too slow on a busy machine.
    let mut tries = (0..10).map(|_| briefly(&["status", "--json"]).json());
    let status = tries.find(|status| !status["tolerates"].is_null()).unwrap();
    assert_eq!([&status["voters"], &status["tolerates"]], [3, 0], "{status}");
    let said = operate(&cluster, &["member", "remove", "7"]).code(0);
    assert!(said.text().contains("stays out until: raftmap member allow 7"), "{said:?}");
}

/// The identity stays readable; what the log holds does not.
fn damage(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if bytes.len() > 4_096 {
            bytes[200..300].fill(0xff);
            fs::write(&path, bytes).unwrap();
        }
    }
}

/// Three members of which node 3 is down, and node 3's directory of an earlier cluster.
async fn after_an_earlier_cluster() -> (Cluster, std::path::PathBuf) {
    let mut cluster = three().await;
    wait(&cluster, &cluster.clerk(), "a new cluster", settled(&[1, 2, 3])).await;
    let foreign = cluster.dir.path().join("foreign");
    cluster.terminate(3).await;
    fs::rename(cluster.node_dir(3), &foreign).unwrap();
    for id in [1, 2] {
        cluster.kill(id);
        fs::remove_dir_all(cluster.node_dir(id)).unwrap();
    }
    (1..=3).for_each(|id| cluster.spawn(id));
    wait(&cluster, &cluster.clerk(), "a second cluster", settled(&[1, 2, 3])).await;
    cluster.terminate(3).await;
    (cluster, foreign)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_does_not_replace_the_quarantined_files_of_another_cluster() {
    let (mut cluster, foreign) = after_an_earlier_cluster().await;
    damage(&cluster.node_dir(3));
    let (quarantine, identity) =
        (cluster.node_dir(3).join("damaged"), fs::read(foreign.join("CLUSTER")).unwrap());
    fs::rename(foreign, &quarantine).unwrap();
    cluster.spawn(3);
    assert!(!ended(&mut cluster, 3).await.success());
    assert!(cluster.logs().contains("which a repair would replace"), "{}", cluster.logs());
    assert_eq!(fs::read(quarantine.join("CLUSTER")).unwrap(), identity);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_directory_of_another_cluster_is_not_touched() {
    let (mut cluster, foreign) = after_an_earlier_cluster().await;
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    damage(&foreign);
    fs::rename(foreign, cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    assert!(!ended(&mut cluster, 3).await.success());
    assert!(cluster.logs().contains("is another cluster's"), "{}", cluster.logs());
    assert!(!cluster.node_dir(3).join("damaged").exists());
}

/// It was told of a single server, which is not there any more.
#[tokio::test(flavor = "multi_thread")]
async fn a_clerk_outlives_all_its_servers() {
    let mut cluster = three().await;
    let clerk = cluster.clerk_of(&[1]);
    let writer = Writer::start(cluster.clerk_of(&[1]));
    wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;
    cluster.spawn(4);
    cluster.spawn(5);
    wait(&cluster, &clerk, "nodes 4 and 5 joined", settled(&[1, 2, 3, 4, 5])).await;
    for id in [1, 2] {
        operate(&cluster, &["member", "remove", &id.to_string()]).code(0);
        ended(&mut cluster, id).await;
    }
    wait(&cluster, &clerk, "three others", settled(&[3, 4, 5])).await;
    writer.check(&clerk).await;
}

/// Its directory is set back while it is down, and a copy of it is started beside it.
#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_a_directory_never_speaks_for_its_disk() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    let writer = Writer::start(cluster.clerk());
    let before = wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;
    let (older, copy) = (cluster.dir.path().join("older"), cluster.dir.path().join("copy"));
    cluster.terminate(3).await;
    copy_dir(&cluster.node_dir(3), &older);
    copy_dir(&older, &copy);
    cluster.spawn(3);
    cluster.wait_all_applied().await;

    // On another machine, while node 3 runs: that one goes on as if nothing had happened.
    let log = fs::File::create(cluster.dir.path().join("copy.log")).unwrap();
    let elsewhere = free_address();
    // It advertises the address of its original, which is its entry in `--peers`.
    let mut double =
        cluster.serve_from(3, &copy, elsewhere).stdout(Stdio::null()).stderr(log).spawn().unwrap();
    let said = || fs::read_to_string(cluster.dir.path().join("copy.log")).unwrap();
    let begun = Instant::now();
    while !said().contains("node 3 runs twice") {
        assert!(begun.elapsed() < DEADLINE, "{}\n{}", said(), cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // It is refused before it is told anything, and so keeps its files.
    while !shown(&cluster, elsewhere)["waits_for"].to_string().contains("keeps its place") {
        assert!(begun.elapsed() < DEADLINE, "{}\n{}", said(), cluster.logs());
    }
    assert!(!said().contains("starts again") && !copy.join("damaged").exists(), "{}", said());
    double.kill().unwrap();
    double.wait().unwrap();
    let disk = |members: &Members| members.get(3).and_then(|member| member.disk);
    let beside = wait(&cluster, &clerk, "node 3 goes on", settled(&[1, 2, 3])).await;
    assert_eq!(disk(&beside), disk(&before));

    cluster.kill(3);
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    copy_dir(&older, &cluster.node_dir(3));
    cluster.spawn(3);
    let replaced = |members: &Members| settled(&[1, 2, 3])(members) && disk(members) != disk(&before);
    wait(&cluster, &clerk, "node 3 filled anew", replaced).await;
    says(&cluster, "starts again: the data directory is a stale copy").await;
    let status = shown(&cluster, cluster.addresses[&3]);
    assert!(status["forgot"].to_string().contains("a stale copy"), "{status}");
    writer.check(&clerk).await;
    cluster.wait_equal().await;
}

/// No leader has ever seen this disk follow.
#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_the_leader_is_known_by_its_followers() {
    let mut cluster = three().await;
    let clerk = cluster.clerk();
    let before = wait(&cluster, &clerk, "a new cluster", settled(&[1, 2, 3])).await;
    cluster.wait_all_applied().await;
    let (leader, copy) = (cluster.leader().await, cluster.dir.path().join("copy"));
    cluster.signal(leader, "STOP");
    copy_dir(&cluster.node_dir(leader), &copy);
    cluster.signal(leader, "CONT");
    let writer = Writer::start(cluster.clerk());
    while clerk.get("log").await.unwrap().is_none_or(|log| log.value.len() < 400) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let log = cluster.dir.path().join("copy.log");
    let mut command = cluster.serve_from(leader, &copy, free_address());
    let mut double = command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let copy_says = async |cluster: &Cluster, words| {
        let (said, begun) = (|| fs::read_to_string(&log).unwrap(), Instant::now());
        while !said().contains(words) {
            assert!(begun.elapsed() < DEADLINE, "{}\n{}", said(), cluster.logs());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    copy_says(&cluster, "runs twice").await;
    let after = wait(&cluster, &clerk, "the original goes on", settled(&[1, 2, 3])).await;
    assert_eq!(after.get(leader).unwrap().disk, before.get(leader).unwrap().disk);

    // The copy is told what it lacks only once the original is gone.
    cluster.kill(leader);
    copy_says(&cluster, "the node had acknowledged entry").await;
    double.kill().unwrap();
    double.wait().unwrap();
    writer.check(&clerk).await;
}

/// Both logs have the same indexes and terms, and no configuration names disks yet.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_log_that_was_begun_while_a_founder_was_away_stops_beside_it() {
    let mut cluster = Cluster::prepare(3, &[]);
    let put = async |cluster: &Cluster, value| {
        cluster.clerk().with_deadline(DEADLINE).put("k", value).await.unwrap()
    };
    (1..=2).for_each(|id| cluster.spawn(id));
    put(&cluster, "old").await;
    cluster.terminate(1).await;
    cluster.kill(2);
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    (2..=3).for_each(|id| cluster.spawn(id));
    put(&cluster, "new").await;
    // Of the two that meet, node 2 has the log that began without the other.
    cluster.kill(3);
    cluster.spawn(1);
    assert_eq!(ended(&mut cluster, 2).await.code(), Some(5), "{}", cluster.logs());
    assert!(cluster.node_dir(2).join("FENCED").exists(), "{}", cluster.logs());
    assert!(cluster.has_ended(1).is_none(), "{}", cluster.logs());
}

/// Its old disk still has the seat, and no majority is there to change that.
#[tokio::test(flavor = "multi_thread")]
async fn status_does_not_call_an_emptied_member_a_voter() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.spawn_all().await;
    cluster.clerk().add("at level 2", 1).await.unwrap();
    cluster.kill(2);
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.spawn(2);
    cluster.status(2).await;
    let status = operate(&cluster, &["status", "--json"]).code(0).json();
    let shown = |at: usize| {
        ["seat", "level", "speaks", "boot"].map(|field| status["nodes"][at][field].to_string()).join(" ")
    };
    assert_eq!([shown(0), shown(1)], [r#""voter" 2 3 1"#, r#""waiting" null 3 1"#]);
    assert_eq!(status["cluster_version"], 3);
}

/// After a power cut node 2 has lost a write that only node 1 shares, and node 1 is the last to boot.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_roll_call_saves_a_write_whose_only_holder_comes_late() {
    let mut cluster = Cluster::start(&["--startup-wait", "10m"]).await;
    let clerk = cluster.clerk().with_deadline(DEADLINE);
    clerk.add("at level 2", 1).await.unwrap();
    cluster.wait_all_applied().await;
    cluster.kill_all();
    let older = cluster.dir.path().join("older");
    copy_dir(&cluster.node_dir(2), &older);
    cluster.spawn_all().await;
    cluster.kill(3);
    clerk.put("k", "acknowledged").await.unwrap();
    cluster.kill_all();
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    fs::rename(older, cluster.node_dir(2)).unwrap();

    (2..=3).for_each(|id| cluster.spawn(id));
    let early = clerk.with_deadline(Duration::from_secs(4)).get("k").await;
    assert!(early.is_err(), "{early:?}");
    assert!(shown(&cluster, cluster.addresses[&2])["waits_for"].to_string().contains("--startup-wait"));
    cluster.spawn(1);
    assert_eq!(clerk.get("k").await.unwrap().unwrap().value, "acknowledged");
}

/// Its line names nobody, and a client that knows it alone writes as soon as it is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_began_alone_is_filled_by_those_who_joined_it() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.founders = vec![1];
    let line = ["--advertise", &format!("localhost:{}", cluster.addresses[&1].port())];
    cluster.spawn_with(1, &line);
    (2..=3).for_each(|id| cluster.spawn(id));
    let clerk = cluster.clerk();
    clerk.append("k", "before").await.unwrap();
    let before = wait(&cluster, &clerk, "two have joined", settled(&[1, 2, 3])).await;
    cluster.kill(1);
    fs::remove_dir_all(cluster.node_dir(1)).unwrap();

    cluster.spawn_with(1, &line);
    cluster.clerk_of(&[1]).append("k", ", after").await.unwrap();
    assert_eq!(clerk.get("k").await.unwrap().unwrap().value, "before, after");
    // Once called, it begins no log at a later start either, when all are silent.
    cluster.terminate(1).await;
    (2..=3).for_each(|id| cluster.signal(id, "STOP"));
    cluster.spawn_with(1, &line);
    let alone = cluster.clerk_of(&[1]).with_deadline(Duration::from_secs(5)).get("k").await;
    assert!(alone.is_err(), "{alone:?}");
    (2..=3).for_each(|id| cluster.signal(id, "CONT"));
    wait(&cluster, &clerk, "filled", |members| settled(&[1, 2, 3])(members) && members.index > before.index)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_living_member_is_exchanged_once_by_a_line_that_stays() {
    let mut cluster = three().await;
    let (clerk, writer) = (cluster.clerk(), Writer::start(cluster.clerk()));
    let line = ["--replace", "3"];
    cluster.spawn_with(4, &line);
    wait(&cluster, &clerk, "node 3 exchanged", settled(&[1, 2, 4])).await;
    assert_eq!(ended(&mut cluster, 3).await.code(), Some(5), "{}", cluster.logs());

    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    let before = wait(&cluster, &clerk, "a later node 3", settled(&[1, 2, 3, 4])).await;
    cluster.kill(4);
    fs::remove_dir_all(cluster.node_dir(4)).unwrap();
    cluster.spawn_with(4, &line);
    let is_filled = |members: &Members| settled(&[1, 2, 3, 4])(members) && members.index > before.index;
    wait(&cluster, &clerk, "node 3 stays", is_filled).await;
    says(&cluster, "node 3 stays: --replace").await;
    writer.check(&clerk).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_not_added_at_an_address_where_it_does_not_answer() {
    let mut cluster = three().await;
    let (clerk, dead) = (cluster.clerk(), cluster.addresses[&5].to_string());
    cluster.spawn_with(4, &["--advertise", &dead]);
    says(&cluster, &format!("not let in yet: the leader cannot reach node 4 at {dead}")).await;
    assert!(clerk.members().await.unwrap().get(4).is_none());
    cluster.kill(4);
    cluster.spawn(4);
    wait(&cluster, &clerk, "node 4 at its own address", settled(&[1, 2, 3, 4])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_backup_bear_a_name_that_went_with_its_machine() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    // Too long a label for any name server to be asked.
    let servers = format!("{}.invalid:1,{}", "x".repeat(64), cluster.addresses[&1]);
    let run = |args: &[&str]| {
        let mut command = raftmap(args);
        command.args(["--json", "--timeout", "60s", "--identity", "identity-1", "--servers", &servers]);
        Ended::of(command.current_dir(&cluster.dir).output().unwrap()).code(0).json()
    };
    let status = run(&["status"]);
    assert!(
        status["leader"] == 1 && status["nodes"][0]["error"].to_string().contains("cannot be resolved"),
        "{status}"
    );
    assert_eq!(run(&["backup", "--out", "map.backup"])["pairs"], 0);
    assert!(operate(&cluster, &["member", "remove", "1"]).code(1).stderr.contains("the last voter"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_at_level_1_does_not_claim_to_keep_a_stranger_out() {
    let cluster = Cluster::start(&["--max-protocol", "1"]).await;
    let said = operate(&cluster, &["member", "remove", "7"]).code(0);
    assert!(said.text().starts_with("node 7 was no member; "), "{said:?}");
}
