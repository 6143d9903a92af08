//! An orderly stop in the midst of a membership change.

use super::members::{bootstrapped_cluster, empty_node};
use super::*;
use crate::raft::membership::request::{AdminRequest, JoinRequest, JoinerWantedRole};

/// Two voters and a third member that is about to be promoted: the leader, its follower and the joiner.
fn cluster_promoting_a_joiner() -> (TestCluster, [usize; 3]) {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader();
    let (follower, joiner) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[joiner] = empty_node(joiner as u64 + 1, 77);
    cluster.connect_to_all(joiner);
    cluster.run_ticks(1_100);
    let join = RequestBody::AdminRequest(AdminRequest::Join(JoinRequest {
        incarnation: cluster.incarnation(joiner),
        address: address(member_at(joiner).id).into(),
        wanted_role: JoinerWantedRole::Vote { replacing: None },
        origin: None,
    }));
    for _ in 0..1_000 {
        let _under_way = cluster.call(leader, join.clone());
        cluster.run_snapshot_jobs(leader);
        if cluster.nodes[leader].0.raft().is_changing_members()
            && cluster.nodes[joiner].0.raft().is_bootstrapped()
        {
            return (cluster, [leader, follower, joiner]);
        }
        cluster.run_ticks(1);
    }
    panic!("{:?}", cluster.nodes[leader].0.raft().describe_membership_change_wait());
}

impl TestCluster {
    fn run_until_joint(&mut self, at: usize) {
        let is_joint = |_: &u32| {
            self.run_ticks(1);
            self.nodes[at].0.raft().configuration().is_joint()
        };
        (0..100).find(is_joint).expect("the promotion begins");
    }

    /// Stops a node in order. Returns the ticks that it took.
    fn shut_down_node(&mut self, at: usize, mut meanwhile: impl FnMut(&mut Self)) -> u32 {
        self.step(at, ReplicaInput::BeginShutdown);
        let mut ticks = 0;
        while !self.nodes[at].0.is_ready_to_stop() {
            meanwhile(self);
            self.run_ticks(1);
            ticks += 1;
            assert!(ticks <= 250, "the wait has a bound");
        }
        self.partitioned.push(at);
        ticks
    }
}

#[test]
fn the_cluster_stays_available_if_any_member_shuts_down_during_a_promotion() {
    for stops in 0..3 {
        for slow in 0..3 {
            for is_joint in [false, true] {
                // Before joint consensus only the leader knows what is due.
                if !is_joint && stops != 0 {
                    continue;
                }
                let (mut cluster, places) = cluster_promoting_a_joiner();
                cluster.stalled_disks = vec![places[slow]];
                if is_joint {
                    cluster.run_until_joint(places[stops]);
                }
                cluster.shut_down_node(places[stops], |cluster| cluster.stalled_disks.clear());
                cluster.stalled_disks.clear();
                cluster.run_ticks(200);
                let response = cluster.call(cluster.leader(), RequestBody::Open);
                assert!(response.is_ok(), "{stops} stops, {slow} is slow: {response:?}");
            }
        }
    }
}

#[test]
fn a_stuck_membership_change_delays_a_shutdown_only_for_a_bounded_time() {
    let (mut cluster, [leader, follower, _]) = cluster_promoting_a_joiner();
    cluster.stalled_disks = vec![follower];
    cluster.run_until_joint(leader);
    assert!(cluster.shut_down_node(leader, |_| ()) > 0);
}

#[test]
fn a_new_voter_is_listed_as_a_voter_only_after_joint_consensus_has_ended() {
    let (mut cluster, [leader, follower, joiner]) = cluster_promoting_a_joiner();
    let voters = |cluster: &mut TestCluster, at| {
        let id = cluster.send_request(at, RequestBody::Members);
        cluster.run_until_idle();
        for _ in 0..30 {
            if let Some(Ok(ResponseBody::Members(members))) = cluster.take_response(at, id) {
                return members.voters();
            }
            cluster.run_ticks(1);
        }
        panic!("no answer");
    };
    cluster.stalled_disks = vec![follower];
    cluster.run_until_joint(leader);
    assert_eq!([follower, leader].map(|at| voters(&mut cluster, at)), [2, 2]);
    cluster.stalled_disks.clear();
    cluster.run_until_idle();
    cluster.stalled_disks = vec![follower, joiner];
    cluster.run_ticks(1);
    assert!(!cluster.nodes[leader].0.raft().configuration().is_joint());
    assert_eq!(voters(&mut cluster, leader), 2, "the end of joint consensus is not committed");
    cluster.stalled_disks.clear();
    cluster.run_ticks(10);
    assert_eq!([leader, follower, joiner].map(|at| voters(&mut cluster, at)), [3, 3, 3]);
}
