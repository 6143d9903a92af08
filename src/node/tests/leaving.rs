//! An orderly stop in the midst of a membership change.

use super::members::{empty, founded};
use super::*;
use crate::raft::membership::request::{AdminRequest, Joiner, WantedRole};

/// Two voters and a third member that is about to be promoted: the leader, its follower and the joiner.
fn growing() -> (World, [usize; 3]) {
    let mut world = founded();
    let leader = world.leader();
    let (follower, joiner) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[joiner] = empty(joiner as u64 + 1, 77);
    world.connect(joiner);
    world.run(1_100);
    let join = Ask::AdminRequest(AdminRequest::Join(Joiner {
        incarnation: world.incarnation(joiner),
        max_protocol: Version::V2,
        address: address(member(joiner).id).into(),
        wanted_role: WantedRole::Vote { replacing: None },
        origin: None,
    }));
    for _ in 0..1_000 {
        let _under_way = world.call(leader, join.clone());
        world.carry_snapshots(leader);
        if world.nodes[leader].0.raft().is_changing_members() && world.nodes[joiner].0.raft().has_begun() {
            return (world, [leader, follower, joiner]);
        }
        world.run(1);
    }
    panic!("{:?}", world.nodes[leader].0.raft().waits_for());
}

impl World {
    fn run_until_joint(&mut self, at: usize) {
        let is_joint = |_: &u32| {
            self.run(1);
            self.nodes[at].0.raft().configuration().is_joint()
        };
        (0..100).find(is_joint).expect("the promotion begins");
    }

    /// Stops a node in order. Returns the ticks that it took.
    fn leave(&mut self, at: usize, mut meanwhile: impl FnMut(&mut Self)) -> u32 {
        self.step(at, Input::Leave);
        let mut ticks = 0;
        while !self.nodes[at].0.may_leave() {
            meanwhile(self);
            self.run(1);
            ticks += 1;
            assert!(ticks <= 250, "the wait has a bound");
        }
        self.cut.push(at);
        ticks
    }
}

#[test]
fn the_others_serve_whoever_stops_at_whichever_step() {
    for stops in 0..3 {
        for slow in 0..3 {
            for is_joint in [false, true] {
                let (mut world, places) = growing();
                // Before joint consensus only the leader knows what is due.
                if !is_joint && stops != 0 {
                    continue;
                }
                world.stuck = vec![places[slow]];
                if is_joint {
                    world.run_until_joint(places[stops]);
                }
                world.leave(places[stops], |world| world.stuck.clear());
                world.stuck.clear();
                world.run(200);
                let answer = world.call(world.leader(), Ask::Open);
                assert!(answer.is_ok(), "{stops} stops, {slow} is slow: {answer:?}");
            }
        }
    }
}

#[test]
fn a_change_that_cannot_end_holds_up_no_stop_for_long() {
    let (mut world, [leader, follower, _]) = growing();
    world.stuck = vec![follower];
    world.run_until_joint(leader);
    assert!(world.leave(leader, |_| ()) > 0);
}

#[test]
fn a_new_voter_is_counted_once_the_old_ones_are_not_needed() {
    let (mut world, [leader, follower, joiner]) = growing();
    let voters = |world: &mut World, at| {
        let id = world.ask(at, Ask::Members);
        world.settle();
        for _ in 0..30 {
            if let Some(Ok(Answer::Members(members))) = world.answer(at, id) {
                return members.voters();
            }
            world.run(1);
        }
        panic!("no answer");
    };
    world.stuck = vec![follower];
    world.run_until_joint(leader);
    assert_eq!([follower, leader].map(|at| voters(&mut world, at)), [2, 2]);
    world.stuck.clear();
    world.settle();
    world.stuck = vec![follower, joiner];
    world.run(1);
    assert!(!world.nodes[leader].0.raft().configuration().is_joint());
    assert_eq!(voters(&mut world, leader), 2, "the end of joint consensus is not committed");
    world.stuck.clear();
    world.run(10);
    assert_eq!([leader, follower, joiner].map(|at| voters(&mut world, at)), [3, 3, 3]);
}
