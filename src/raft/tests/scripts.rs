//! One test a script; each script tells one story.

macro_rules! scripts {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            super::script::run(stringify!($name));
        })*

        /// A script that nobody runs would prove nothing.
        #[test]
        fn every_script_is_run() {
            let run = [$(stringify!($name)),*];
            let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/src/raft/testscripts");
            for file in std::fs::read_dir(scripts).unwrap() {
                let name = file.unwrap().file_name().into_string().unwrap();
                assert!(name.strip_suffix(".txt").is_some_and(|name| run.contains(&name)), "{name} is not run");
            }
        }
    };
}

scripts! {
    absurd_messages
    acknowledgement_waits_for_its_sync
    append_again_changes_nothing
    append_needs_the_entry_before
    append_replaces_conflicts
    backtracking_over_a_short_log
    backtracking_over_terms
    batching
    candidate_yields_to_leader
    change_refused_under_way
    change_waits_for_own_term
    check_quorum
    check_quorum_in_a_joint_roster
    commit_told_once
    copies_get_no_vote
    election
    empty_log_is_filled_by_a_snapshot
    empty_log_of_an_uncommitted_roster
    empty_log_of_the_first_level
    failover
    figure_7
    follower_commit
    full_follower
    full_followers_of_an_old_suffix
    full_leader
    full_leader_on_a_hung_disk
    full_log_takes_a_roster
    hand_over_in_vain
    hand_over_waits_for_the_log
    greeting_finds_a_loss
    heap_tail
    heartbeat_commits_only_what_is_verified
    higher_term_adopted
    joiner_behind_gets_no_vote
    joiner_beside_a_silent_voter
    joint_left_by_the_next_leader
    joint_needs_both
    last_voter_stays
    late_answers
    leader_counts_its_own_disk
    leader_hands_over
    leader_hands_over_before_it_goes
    leader_with_a_slow_disk
    leader_yields_to_higher_term
    learner_has_no_vote
    level_raised_by_a_second_leader
    level_raised_when_all_speak_it
    level_waits_for_who_is_away
    level_waits_for_who_is_older
    level_without_a_founder
    lost_acknowledgement
    lost_append
    old_disk_of_an_id_counts_nothing
    old_terms_are_safe_below_a_commit
    old_terms_commit_with_the_new
    one_vote_a_term
    outgoing_leader_commits_and_hands_over
    partial_partition
    pipelining_window
    pre_vote_across_terms
    pre_vote_disturbs_nobody
    pre_vote_refused_near_a_leader
    proposals_refused
    read_fails_on_step_down
    read_index
    read_needs_a_fresh_majority
    read_round_of_who_leaves
    read_round_repeated
    read_waits_for_the_first_commit
    reads_in_a_joint_roster
    regressed_copies_do_not_count
    regression
    regression_that_was_a_late_answer
    replication
    restart_from_a_snapshot
    roll_call
    roster_taken_back
    roster_taken_back_after_a_restart
    single_node
    slow_disk
    slow_voters
    snapshot_acknowledged_early
    snapshot_and_the_log_behind_it
    snapshot_before_the_joiner_was_named
    snapshot_compacts
    snapshot_drops_a_log_that_differs
    snapshot_drops_a_newer_roster
    snapshot_keeps_a_matching_suffix
    snapshot_overtaken_by_the_next
    snapshot_retried
    snapshot_to_a_lagging_follower
    snapshot_too_late
    snapshot_waits_for_its_sync
    snapshot_without_acknowledgement
    split_vote
    stale_term_refused
    stickiness
    stranger_with_a_high_term
    strangers_and_reserved_messages
    stuck_disk_gives_no_hope
    stuck_followers
    stuck_leader
    successor_has_a_vote
    successor_holds_everything
    swap_corrected
    swap_in_one_step
    swap_of_all_voters
    swap_of_the_only_voter
    swap_of_two_joiners
    swap_spares_a_later_disk
    timer_and_refused_votes
    two_leaders_in_one_term
    two_nodes
    uncommitted_bytes
    unknown_leader_is_followed
    vote_for_up_to_date_logs_only
    vote_waits_for_its_sync
    voters_change_only_beside_those_who_answer
    window_in_bytes
    wish_for_a_seat_just_given
    wish_for_another_leader
    wish_long_after_another
    wish_of_a_late_founder
    wish_of_a_patient_leader
    wish_of_a_replaced_disk
    wish_to_join
    wish_to_remove
    wish_to_remove_the_leader
    wish_to_remove_waits_for_the_leave
    wish_to_remove_who_was_older
    wish_to_replace_a_lost_disk
}
