//! Processes of the release and of this build contend for one lock while the map is upgraded under them. The lock must never
//! have two holders, its tokens must rise, and both builds must keep getting it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use raftmap::{Clerk, Keys, Node, OpenOptions};
use support::{DEADLINE, Program, TIMEOUT, eventually};
use tempfile::TempDir;

use super::fixtures::v0_5::IN_MEMORY;
use super::fixtures::v0_8;
use super::upgrade::Upgrade;
use crate::workers::{Build, RunningWorker};

/// What a holder does. A second holder fails to make the directory. The arguments are the folder and the build.
const HOLD: &str =
    r#"cd "$1" && mkdir held && echo "$2 $RAFTMAP_TOKEN" >> tokens && sleep 0.05 && rmdir held"#;

#[tokio::test(flavor = "multi_thread")]
async fn both_builds_take_turns_with_one_lock_through_a_rolling_upgrade() {
    let folder = v0_8::unpack();
    let mut upgrade = Upgrade::begin(IN_MEMORY.cluster(folder.path())).await;
    let clerk = upgrade.cluster.clerk().with_deadline(DEADLINE);
    let place = upgrade.cluster.connection_args().to_vec();

    let contest = Contest::begin(&place);
    let lease = clerk.lease(DEADLINE * 10).await.unwrap();
    let kept = lease.lock("kept").await.unwrap();
    for id in IN_MEMORY.ids {
        assert!(!clerk.has_internal_space().await.unwrap());
        contest.wait_for_turns_of_both().await;
        upgrade.switch_program(*id, &Program::current()).await;
        assert_is_taken(&place, "kept");
    }

    check_after_rise(&clerk, &place, contest).await;
    assert_is_taken(&place, "kept");
    assert!(kept.is_held());
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_builds_take_turns_with_one_lock_while_this_build_takes_a_shared_map_over() {
    let dir = tempfile::tempdir().unwrap();
    let place = ["--dir".to_owned(), dir.path().display().to_string()];
    let host = RunningWorker::open(Build::Released, "shared", dir.path());
    let mut old_guest = RunningWorker::open(Build::Released, "guest", dir.path());
    assert_ne!(old_guest.ask("lock kept"), "taken");

    let options = OpenOptions::new().shared().lock_timeout(DEADLINE);
    let heir = Node::open_with(dir.path(), options.clone()).await.unwrap();
    let contest = Contest::begin(&place);
    contest.wait_for_turns_of_both().await;
    assert!(!heir.has_internal_space().await.unwrap());
    assert_is_taken(&place, "kept");

    host.kill();
    contest.wait_for_turns_of_both().await;
    assert_is_taken(&place, "kept");
    assert_eq!(old_guest.ask("holds"), "1");
    let before = contest.end();

    // The map rises at the latest when it is opened alone. The release's command is still admitted as a guest.
    old_guest.kill();
    heir.shutdown().await.unwrap();
    let alone = Node::open_with(dir.path(), options).await.unwrap();
    let after = check_after_rise(&alone.with_deadline(DEADLINE), &place, Contest::begin(&place)).await;
    assert!(before.last() < after.first(), "{before:?}, then {after:?}");
}

/// Waits until locks have moved to the internal keys, and checks that the builds still exclude each other. Returns the
/// tokens of the contest.
async fn check_after_rise(clerk: &Clerk, place: &[String], contest: Contest) -> Vec<u64> {
    eventually("the rise", async || clerk.has_internal_space().await.unwrap()).await;
    contest.wait_for_turns_of_both().await;

    let lease = clerk.lease(DEADLINE * 10).await.unwrap();
    let hidden = lease.lock("hidden").await.unwrap();
    assert_eq!(clerk.delete_all(Keys::prefix("hidden")).await.unwrap(), 0);
    assert_is_taken(place, "hidden");
    hidden.release().await.unwrap();

    contest.wait_for_turns_of_both().await;
    contest.end()
}

/// Checks that neither build gets the lock `name`, at once or after a wait.
#[track_caller]
fn assert_is_taken(place: &[String], name: &str) {
    for build in Build::BOTH {
        for patience in [&["--try"][..], &["--wait", "100ms"]] {
            let args = [&["lock", name, "--timeout", TIMEOUT], patience, &as_strs(place), &["--", "true"]];
            let output = build.command().run(&args.concat());
            // A short wait may also end before the cluster has answered.
            assert!(
                output.code == Some(1) || (output.code == Some(4) && patience.len() > 1),
                "{build:?}: {output:?}"
            );
        }
    }
}

fn as_strs(texts: &[String]) -> Vec<&str> {
    texts.iter().map(String::as_str).collect()
}

/// Two threads for each build, which run `raftmap lock` again and again.
struct Contest {
    folder: TempDir,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Contest {
    /// `place` has the arguments by which the command finds the map.
    fn begin(place: &[String]) -> Self {
        // The first use may build the command, which must not count against a wait for its turns.
        Program::current();

        let folder = tempfile::tempdir().unwrap();
        let is_over = Arc::new(AtomicBool::new(false));
        let threads = Build::BOTH.repeat(2).into_iter().map(|build| {
            let (place, path, is_over) = (place.to_vec(), PathBuf::from(folder.path()), is_over.clone());
            thread::spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    take_turn(build, &place, &path);
                }
            })
        });
        Self { threads: threads.collect(), folder, is_over }
    }

    /// Returns the build and the token of each holder so far.
    fn turns(&self) -> Vec<(String, u64)> {
        let text = std::fs::read_to_string(self.folder.path().join("tokens")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.split_once(' '));
        lines.map(|(build, token)| (build.to_owned(), token.parse().unwrap())).collect()
    }

    async fn wait_for_turns_of_both(&self) {
        let before = self.turns().len();
        for build in Build::BOTH.map(|build| format!("{build:?}")) {
            eventually(&format!("three turns of {build}"), async || {
                assert!(!self.threads.iter().any(JoinHandle::is_finished), "a contender has failed");
                self.turns()[before..].iter().filter(|(holder, _)| *holder == build).count() >= 3
            })
            .await;
        }
    }

    /// Checks that the tokens have only risen, and returns them.
    fn end(mut self) -> Vec<u64> {
        self.is_over.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().unwrap();
        }
        let turns = self.turns();
        assert!(turns.is_sorted_by(|earlier, later| earlier.1 < later.1), "{turns:?}");
        turns.into_iter().map(|(_, token)| token).collect()
    }
}

impl Drop for Contest {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

fn take_turn(build: Build, place: &[String], folder: &Path) {
    let job = ["--", "sh", "-c", HOLD, "sh", folder.to_str().unwrap(), &format!("{build:?}")];
    // The command gives up a release after five seconds, as in a slow election. The lock must then expire within a wait for turns.
    let args = [&["lock", "jobs/report", "--ttl", "30s", "--timeout", TIMEOUT][..], &as_strs(place), &job];
    build.command().run(&args.concat()).expect_code(0);
}
