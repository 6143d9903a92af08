//! Starts a [cluster whose members' logs differ](crate::fixtures::diverged) with some of its members, and later with the rest.

use std::thread;
use std::time::Duration;

use raftmap::{Clerk, Keys};
use support::{Cluster, SHORT_WAITS, eventually};
use tokio::runtime::Builder;

use crate::fixtures::contents::{Contents, Value};
use crate::fixtures::diverged::{Diverged, FOLLOWER, JOINER, LAGGING, LEADER, Tail, UNACKNOWLEDGED};
use crate::operate::{assert_has_pairs, assert_is_usable};

/// The members that start first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "two test targets share this file, and each uses a part of it")]
pub(crate) enum Majority {
    All,
    /// The old leader's tail is committed. A joint configuration needs the joiner too.
    LeaderAndLagging,
    /// The old leader's tail is discarded when that member returns.
    FollowerAndLagging,
}

/// Opens these clusters. They mostly wait, so they run side by side.
pub(crate) fn open_each(fixtures: &[Diverged], majority: Majority) {
    thread::scope(|scope| {
        for &fixture in fixtures {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let named = thread::Builder::new().name(format!("{fixture:?}"));
            named.spawn_scoped(scope, move || runtime.block_on(open(fixture, majority))).unwrap();
        }
    });
}

async fn open(fixture: Diverged, majority: Majority) {
    let (folder, mut now) = (fixture.unpack(), fixture.contents());
    let mut cluster = fixture.cluster(folder.path());
    let (first, mut absent): (Vec<u64>, Vec<u64>) =
        cluster.ids().into_iter().partition(|id| match majority {
            Majority::All => true,
            Majority::LeaderAndLagging => *id != FOLLOWER,
            Majority::FollowerAndLagging => [FOLLOWER, LAGGING].contains(id),
        });
    start(&mut cluster, &first);
    let clerk = cluster.clerk_of(&first);
    note_unacknowledged(&clerk, majority, &mut now).await;
    assert_has_pairs(&clerk, &now).await;

    let is_raise_kept = fixture.tail != Tail::Writes && majority == Majority::LeaderAndLagging;
    if fixture.version == 1 && majority != Majority::All && !is_raise_kept {
        leave_version_1(&mut cluster, &clerk, absent.remove(0), majority).await;
    }
    let version = clerk.put("overwritten", "new").await.unwrap();
    now.pairs.insert("overwritten".into(), Value::new(version, b"new"));
    assert_is_usable(&clerk).await;

    start(&mut cluster, &absent);
    if fixture.tail == Tail::Joint {
        eventually("the replaced member to stop", async || cluster.try_exit_status(LAGGING)).await;
        cluster.addresses.remove(&LAGGING);
        cluster.initial_members.retain(|id| *id != LAGGING);
    }
    cluster.wait_equal_digests().await;
    assert_has_pairs(&cluster.clerk(), &now).await;
}

fn start(cluster: &mut Cluster, ids: &[u64]) {
    let lagging = LAGGING.to_string();
    for id in ids {
        let replaces = if *id == JOINER { &["--replace", &lagging][..] } else { &[] };
        cluster.spawn_with(*id, &[&SHORT_WAITS, replaces].concat());
    }
}

/// Adds the unacknowledged puts to `now` if the new leader has them. With all members, either of two may be elected.
async fn note_unacknowledged(clerk: &Clerk, majority: Majority, now: &mut Contents) {
    let found = clerk.pairs(Keys::prefix("unacknowledged/")).into_vec().await.unwrap();
    match majority {
        Majority::All => {}
        Majority::LeaderAndLagging => assert_eq!(found.len(), UNACKNOWLEDGED.len()),
        Majority::FollowerAndLagging => assert_eq!(found, []),
    }

    for (key, pair) in UNACKNOWLEDGED.into_iter().zip(found) {
        now.pairs.insert(key.into(), Value::new(pair.version, b"redis"));
    }
}

/// At version 1 the cluster names its `missing` voter, and takes no write until that voter is back or has been removed.
async fn leave_version_1(cluster: &mut Cluster, clerk: &Clerk, missing: u64, majority: Majority) {
    let names_it = async || {
        let waits_for = clerk.members().await.unwrap().waits_for.unwrap_or_default();
        if waits_for.contains(&format!("node {missing}")) { Ok(()) } else { Err(waits_for) }
    };
    eventually("the missing voter to be named", names_it).await;
    let refusal = clerk.with_deadline(Duration::from_millis(300)).put("refused", "").await.unwrap_err();
    assert!(refusal.is_retryable(), "{refusal:?}");

    if majority == Majority::LeaderAndLagging {
        start(cluster, &[missing]);
        return;
    }
    assert_eq!(missing, LEADER);
    let remove = ["member", "remove", &missing.to_string(), "--timeout", support::TIMEOUT];
    let mut command = cluster.operator_command(&support::Program::current());
    support::CommandOutput::run(command.args(remove)).expect_code(0);
    cluster.addresses.remove(&missing);
    cluster.initial_members.retain(|id| *id != missing);
}
