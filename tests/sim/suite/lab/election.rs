//! 2A: a leader is elected and keeps its term, and no leader is elected without a majority.

use super::cluster::{ELECTION_TIMEOUT, LabBuilder, millis};
use super::seeds::for_each_seed;

#[test]
fn initial_election_2a_one_leader_is_elected_and_keeps_its_term() {
    for_each_seed("initial_election_2a_one_leader_is_elected_and_keeps_its_term", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        let leader = lab.expect_one_leader();
        lab.run_for(millis(50));
        let term = lab.expect_one_term();
        assert!(term >= 1);
        lab.run_for(ELECTION_TIMEOUT * 2);
        // Without faults, no member campaigns.
        assert_eq!(
            (lab.expect_one_term(), lab.expect_one_leader()),
            (term, leader),
            "the leader changed without a fault"
        );
        lab.converge_and_check();
    });
}

#[test]
fn re_election_2a_a_disconnected_leader_is_replaced_if_a_majority_remains() {
    for_each_seed("re_election_2a_a_disconnected_leader_is_replaced_if_a_majority_remains", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        let first = lab.expect_one_leader();
        lab.disconnect(first);
        let second = lab.expect_one_leader();
        assert_ne!(second, first);
        let term = lab.status(second).expect("runs").term;

        lab.connect(first);
        assert_eq!(lab.expect_one_leader(), second, "a returning member must not depose the leader");
        assert_eq!(lab.status(second).expect("runs").term, term);

        let alone = lab.member_after(second, 2);
        lab.disconnect(second);
        lab.disconnect(lab.member_after(second, 1));
        lab.run_for(ELECTION_TIMEOUT * 2);
        assert!(lab.is_connected(alone));
        lab.assert_no_leader();

        lab.connect(lab.member_after(second, 1));
        lab.expect_one_leader();
        lab.connect(second);
        lab.expect_one_leader();
        lab.converge_and_check();
    });
}

#[test]
fn many_elections_2a_seven_members_keep_electing_a_leader_under_random_disconnects() {
    for_each_seed(
        "many_elections_2a_seven_members_keep_electing_a_leader_under_random_disconnects",
        |seed| {
            let mut lab = LabBuilder::new(seed, 7).start();
            lab.expect_one_leader();
            for _ in 0..9 {
                let away = [lab.rng.index_below(7), lab.rng.index_below(7), lab.rng.index_below(7)];
                away.into_iter().for_each(|at| lab.disconnect(at));
                // At least four members remain connected, which is a majority.
                lab.expect_one_leader();
                lab.connect_all();
            }
            lab.expect_one_leader();
            lab.converge_and_check();
        },
    );
}
