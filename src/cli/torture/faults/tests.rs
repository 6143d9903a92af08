//! When a fault counts as having taken effect. The child processes here are copies of the test program, which exit at once.

use std::path::Path;
use std::sync::Arc;

use raftmap::net::relay::{LinkFaults, Relay};
use raftmap::{Node, NodeConfig, NodeOptions};
use tokio::time::sleep;

use super::*;

/// Three nodes that are not running yet, and the other parts of a [`FaultInjector`].
struct Fixture {
    dir: tempfile::TempDir,
    nodes: NodeProcesses,
    network: FaultyNetwork,
    shared: Arc<TortureSharedState>,
    stats: TortureStats,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut nodes = NodeProcesses::new(dir.path(), 3).expect("ports");
        let network = FaultyNetwork::with_relays(&mut nodes, 1).await.expect("relays");
        Self { dir, nodes, network, shared: TortureSharedState::new(), stats: TortureStats::default() }
    }

    fn faults(&mut self) -> FaultInjector<'_> {
        FaultInjector::new(&mut self.nodes, &mut self.network, &self.shared, &mut self.stats)
    }
}

fn fault(variant: FaultVariant) -> PlannedFault {
    let (at, duration) = (Duration::ZERO, Duration::from_secs(1));
    PlannedFault {
        variant,
        order: vec![1, 2, 3],
        at,
        duration,
        conditions: LinkFaults::default(),
        uptimes: Vec::new(),
        is_periodic_kill: false,
    }
}

#[tokio::test]
async fn a_fault_on_several_nodes_counts_only_if_all_its_victims_were_running() {
    for (variant, part, full) in [
        (FaultVariant::KillMajority, &[1, 3][..], &[1, 2][..]),
        (FaultVariant::KillAll, &[1, 2], &[1, 2, 3]),
        (FaultVariant::StopMajority, &[2, 3], &[1, 2]),
    ] {
        for (running, counted) in [(part, 0), (full, 1)] {
            let mut fixture = Fixture::new().await;
            let mut faults = fixture.faults();
            faults.start(running).expect("started");
            let (fault, end) = (fault(variant), Instant::now());
            match variant.kind() {
                FaultKind::Stop => faults.begin_pause(&fault, Some(3), end).expect("signalled"),
                _ => faults.begin_kill(fault, Some(3), false, end).await.expect("killed"),
            }
            assert_eq!(
                faults.stats.effective_faults_of_variant(variant),
                counted,
                "{variant} of {running:?}"
            );
            assert_eq!(faults.paused_since.is_some(), variant == FaultVariant::StopMajority && counted == 1);
            fixture.nodes.kill_all().await;
        }
    }
}

#[tokio::test]
async fn an_overdue_periodic_kill_finds_a_leader_that_responds_slowly() {
    // A real leader is behind the address of node 1, and hears nothing at first.
    let mut fixture = Fixture::new().await;
    let address = fixture.nodes.address(1).expect("address");
    let spare_address = fixture.nodes.address(2).expect("address");
    let config = NodeConfig::new(1, fixture.dir.path().join("real"), spare_address);
    let leader = Node::start(NodeOptions::of(config).standalone()).await.expect("started");
    leader.wait_ready(Duration::from_secs(60)).await.expect("leads");
    let relay = Relay::bind(address, spare_address, 1).await.expect("relay");
    relay.set_faults_to_target(LinkFaults::CUT);

    let mut faults = fixture.faults();
    faults.start(&[1]).expect("started");
    faults.begun -= Duration::from_secs(40);
    let periodic_kill = PlannedFault { is_periodic_kill: true, ..fault(FaultVariant::KillLeader) };

    // The leader responds only after an ordinary fault has given up on it.
    let respond_late = async {
        assert_eq!(faults.find_leader_for(&fault(FaultVariant::KillLeader)).await, None);
        relay.set_faults_to_target(LinkFaults::default());
    };
    let (found, ()) = tokio::join!(faults.find_leader_for(&periodic_kill), respond_late);
    assert_eq!(found, Some(1));
    fixture.nodes.kill_all().await;
}

#[tokio::test]
async fn a_full_disk_fault_counts_once_all_its_victims_have_noticed() {
    let mut fixture = Fixture::new().await;
    let mut faults = fixture.faults();
    faults.disk_fault =
        Some(UnnoticedDiskFault { variant: FaultVariant::FullMajority, unaware_nodes: [1, 2].into() });
    for (node, counted) in [(1, 0), (3, 0), (1, 0), (2, 1), (2, 1)] {
        faults.record_full_disk_noticed(node);
        assert_eq!(
            faults.stats.effective_faults_of_variant(FaultVariant::FullMajority),
            counted,
            "node {node}"
        );
    }
    assert!(faults.all_report_full_disk(1).await);
}

#[tokio::test]
async fn a_kill_in_recovery_counts_only_between_locking_the_directory_and_listening() {
    for (logged, counted) in [("raftmap: node 1 listens on 127.0.0.1:1", 0), ("", 1)] {
        let mut fixture = Fixture::new().await;
        let dir = fixture.dir.path().to_owned();
        let mut faults = fixture.faults();
        let uptimes = vec![Duration::ZERO; 2];
        faults
            .restart_for_recovery_kill(KillsDuringRecovery { node: 1, uptimes, cut_short: false })
            .expect("started");
        for _ in 0..3 {
            let Some((_, FaultStep::AwaitRecovery(recovering))) = faults.steps.pop_first() else {
                panic!("no wait")
            };
            faults.schedule_kill_during_recovery(recovering);
        }
        fake_directory_lock(faults.nodes, &dir);
        let Some((_, FaultStep::AwaitRecovery(recovering))) = faults.steps.pop_first() else {
            panic!("no wait")
        };
        faults.schedule_kill_during_recovery(recovering);
        let Some((_, FaultStep::EndRecovery(recovering))) = faults.steps.pop_first() else {
            panic!("no end")
        };
        fs::write(dir.join("node-1.log"), logged).expect("written");
        faults.kill_recovering_node(recovering).await.expect("killed");
        assert_eq!(
            faults.stats.effective_faults_of_variant(FaultVariant::KillInRecovery),
            counted,
            "{logged}"
        );
        let Some((_, FaultStep::AwaitRecovery(recovering))) = faults.steps.pop_first() else {
            panic!("no wait")
        };
        assert_eq!((recovering.uptimes.len(), recovering.cut_short), (1, counted == 1));
        fixture.nodes.kill_all().await;
    }
}

/// Writes node 1's lock file, as a recovering node does.
fn fake_directory_lock(nodes: &NodeProcesses, dir: &Path) {
    let process = nodes.pid(1).expect("it runs");
    fs::create_dir_all(dir.join("node-1")).expect("made");
    fs::write(dir.join("node-1/LOCK"), format!("{process}\n")).expect("written");
}

#[tokio::test]
async fn postponing_a_periodic_kill_delays_the_later_kills_equally() {
    let mut fixture = Fixture::new().await;
    let mut faults = fixture.faults();
    let (kill, at) = (
        PlannedFault { is_periodic_kill: true, ..fault(FaultVariant::KillOne) },
        Instant::now() + Duration::from_secs(3_600),
    );
    faults.schedule(at, FaultStep::Begin(kill.clone()));
    faults.postpone(kill);
    let times: Vec<Instant> = faults.steps.keys().map(|(at, _)| *at).collect();
    assert!(times.len() == 2 && times[0] < at && times[1] == at + FAULT_POSTPONE_DELAY, "{times:?}");
}

#[tokio::test]
async fn a_node_that_exited_unexpectedly_is_not_restarted() {
    let mut fixture = Fixture::new().await;
    let mut faults = fixture.faults();
    faults.start(&[1]).expect("started");
    while faults.check_exits().is_ok() {
        sleep(NODE_POLL_INTERVAL).await;
    }
    faults.start(&[1, 2]).expect("started");
    assert!(!faults.nodes.is_running(1) && faults.nodes.is_running(2));
    fixture.nodes.kill_all().await;
}
