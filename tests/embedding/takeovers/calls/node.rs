//! The rows of a node's status and metrics, and of changes of members.

use raftmap::cluster::Readiness;
use support::{eventually_blocking, pause_blocking};

use super::*;

/// Half of the second within which a check of readiness needs the host's first response.
const SLOW_CHECK: Duration = Duration::from_millis(500);

/// Asserts that `check` finds the map ready across the takeover. Only a slow check may find no leader or a lag, because the
/// relay or a stalled host may have used up its time. A later check must then find the map ready.
fn assert_ready_across_takeover(trial: &Trial, check: impl Fn() -> raftmap::Result<Readiness>) {
    let (verdict, was_slow) = trial.call_across_takeover(|| {
        let timer = std::thread::spawn(|| pause_blocking(SLOW_CHECK));
        let verdict = check().unwrap();
        (verdict, timer.is_finished())
    });

    if was_slow && matches!(verdict, Readiness::NoLeader | Readiness::CatchingUp { .. }) {
        eventually_blocking("readiness", || check().unwrap().is_ready());
    } else {
        assert!(verdict.is_ready(), "{verdict:?}");
    }
}

/// Asserts that a change of members has the outcome that it has without a takeover. A private map refuses most of them.
#[track_caller]
fn assert_same_outcome<T>(across: Result<T, MemberError>, undisturbed: Result<T, MemberError>) {
    assert_eq!(across.err().map(|error| error.to_string()), undisturbed.err().map(|error| error.to_string()));
}

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Node::wait_serving", |it| it.across(|| it.node.wait_serving(DEADLINE)).unwrap()),
        both!("Node::wait_ready", |it| it.across(|| it.node.wait_ready(DEADLINE)).unwrap()),
        both!("Node::node_status", |it| {
            assert!(it.across(|| it.node.node_status()).unwrap().pairs >= FIXED_PAIRS.into());
        }),
        both!("Node::metrics", |it| {
            assert!(it.across(|| it.node.metrics()).unwrap().counters.contains_key("map_read_snapshots_now"));
        }),
        both!("Node::digest", |it| {
            let version = it.wait(it.own.put("key", "1")).unwrap();
            assert!(it.across(|| it.node.digest()).unwrap().0 >= version);
        }),
        both!("Monitor::report", |it| {
            assert!(it.across(|| it.monitor.report()).unwrap().status.pairs >= FIXED_PAIRS.into());
        }),
        both!("Monitor::metrics_text", |it| {
            assert!(it.across(|| it.monitor.metrics_text()).unwrap().contains("raftmap_"));
        }),
        both!("Monitor::readiness", |it| {
            assert_ready_across_takeover(it, || it.wait(it.monitor.readiness()));
        }),
        both!("Monitor::cluster_readiness", |it| {
            assert_ready_across_takeover(it, || it.wait(it.monitor.cluster_readiness()));
        }),
        both!("Clerk::members", |it| assert_eq!(it.across(|| it.root.members()).unwrap().members.len(), 1)),
        both!("Clerk::wait_voter", |it| {
            assert_eq!(it.across(|| it.root.wait_voter(1, DEADLINE)).unwrap().members.len(), 1);
        }),
        both!("Clerk::remove_member", |it| {
            assert_same_outcome(it.across(|| it.root.remove_member(1)), it.wait(it.root.remove_member(1)));
        }),
        both!("Clerk::allow_member", |it| {
            assert_same_outcome(it.across(|| it.root.allow_member(2)), it.wait(it.root.allow_member(2)));
        }),
        both!("Clerk::transfer_leadership", |it| {
            let transfer = || it.root.transfer_leadership(None);
            assert_same_outcome(it.across(transfer), it.wait(transfer()));
        }),
        with_async!("Clerk::revoke_key", |it| {
            assert_same_outcome(
                it.across(|| it.root.revoke_key([7; 32])),
                it.wait(it.root.revoke_key([7; 32])),
            );
        }),
    ]
}
