//! One test for each script, listed by its folder in `src/raft/testscripts`.

macro_rules! scripts {
    ($($folder:ident { $($name:ident)* })*) => {
        $($(#[test]
        fn $name() {
            super::harness::script::run(concat!(stringify!($folder), "/", stringify!($name)));
        })*)*

        #[test]
        fn every_script_file_has_a_test() {
            let root = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src/raft/testscripts"));
            let listed = [$($(root.join(concat!(stringify!($folder), "/", stringify!($name), ".txt")),)*)*];
            for folder in std::fs::read_dir(root).unwrap() {
                for file in std::fs::read_dir(folder.unwrap().path()).unwrap() {
                    let path = file.unwrap().path();
                    assert!(listed.contains(&path), "{} has no test", path.display());
                }
            }
        }
    };
}

scripts! {
    admin_requests {
        id_of_a_newly_admitted_member_cannot_be_taken_by_another_disk
        joiner_is_admitted_sent_a_snapshot_and_promoted
        new_disk_takes_over_an_id_only_after_the_old_disk_has_timed_out
        quorum_check_of_an_abandoned_request_expires
        removal_is_reported_only_after_joint_consensus_ends
        removed_node_cannot_rejoin_until_it_is_allowed
        replaced_member_is_refused_as_retired
        request_to_remove_the_leader_is_completed_by_its_successor
        request_without_a_quorum_is_refused_despite_a_long_election_timeout
        transfer_request_makes_the_named_voter_leader
    }
    commit {
        commit_index_sent_in_an_append_is_not_repeated_by_a_heartbeat
        entries_of_old_terms_commit_with_an_entry_of_the_current_term
        entry_of_an_old_term_is_not_committed_by_counting_replicas
        follower_commits_no_further_than_the_last_new_entry
        heartbeat_commits_only_entries_known_to_match_the_leader
        leader_counts_its_own_entry_only_after_its_sync
        proposal_is_refused_at_the_limit_of_uncommitted_bytes
    }
    disks {
        election_timeout_doubles_until_slow_voters_respond_in_time
        follower_with_a_full_log_accepts_a_prefix_and_reports_when_it_has_room
        followers_with_stuck_disks_confirm_reads_but_fail_the_quorum_check
        full_followers_accept_old_entries_and_the_no_op_of_a_new_leader
        full_log_still_accepts_a_configuration_entry
        leader_with_a_full_log_probes_its_disk_and_steps_down_if_it_hangs
        leader_with_a_full_log_refuses_proposals_until_a_snapshot
        leader_with_a_slow_disk_limits_its_unsynced_entries
        leader_with_a_stuck_disk_steps_down_and_does_not_campaign
        leader_with_slow_syncs_steps_down_only_at_three_times_its_slowest_sync
        node_with_a_stuck_disk_refuses_pre_votes
    }
    election {
        candidate_follows_the_leader_of_its_term_and_keeps_its_vote
        follower_cut_off_from_the_leader_alone_does_not_depose_it
        follower_without_a_leader_wins_pre_vote_and_vote_and_appends_a_no_op
        leader_without_a_quorum_steps_down_and_fails_its_reads
        node_grants_one_vote_per_term
        partitioned_node_keeps_its_term_and_returns_without_an_election
        pre_vote_elects_the_longer_log_despite_its_lower_term
        pre_vote_is_refused_while_the_leader_is_alive
        refused_vote_does_not_restart_the_election_timer
        single_node_elects_itself_and_commits_after_its_own_sync
        split_vote_is_resolved_in_the_next_term
        two_node_cluster_commits_nothing_with_one_node_down
        up_to_date_follower_takes_over_from_a_crashed_leader
        vote_is_granted_only_to_an_up_to_date_log
        vote_is_sent_only_after_it_is_durable
        vote_request_is_ignored_while_the_leader_is_alive
    }
    founding {
        founder_writes_two_entries_and_leads_at_its_next_tick
    }
    membership {
        all_voters_are_replaced_in_one_change
        joiner_is_promoted_beside_a_dead_voter_only_as_its_replacement
        joiner_is_promoted_only_after_it_has_caught_up
        joint_configuration_needs_a_majority_of_old_and_of_new_voters
        last_voter_cannot_be_removed
        leader_in_a_joint_configuration_steps_down_without_the_old_majority
        learner_grants_votes_but_never_campaigns
        learner_is_not_promoted_by_a_snapshot_or_a_new_address
        membership_change_is_refused_until_the_leader_commits_in_its_term
        membership_change_is_refused_while_another_is_uncommitted
        next_leader_ends_an_unfinished_joint_consensus
        of_two_joiners_that_replace_each_other_one_is_promoted
        only_voter_is_replaced_and_then_transfers_leadership
        promotion_waits_for_fresh_responses_from_the_new_quorum
        responses_from_a_replaced_data_directory_are_ignored
        restarted_joiner_may_name_another_voter_to_replace
        second_replacement_of_an_id_does_not_remove_the_first_replacement
        truncated_configuration_is_rolled_back
        uncommitted_configuration_applies_after_a_restart_until_it_is_truncated
        voter_is_replaced_in_one_joint_change
    }
    reads {
        concurrent_reads_share_one_heartbeat_round
        fault_tolerance_check_does_not_delay_reads
        fault_tolerance_counts_only_responses_to_its_own_heartbeat_round
        fault_tolerance_excludes_a_voter_with_a_stuck_disk
        fault_tolerance_in_a_joint_configuration_counts_the_old_voters_too
        pending_reads_fail_when_the_leader_steps_down
        read_in_a_joint_configuration_needs_both_majorities
        read_is_confirmed_by_the_remaining_voters_after_a_removal
        read_is_not_confirmed_by_responses_to_older_heartbeats
        read_is_refused_until_the_leader_commits_in_its_term
        read_round_asks_a_quorum_and_the_others_after_a_tick
        read_round_asks_both_majorities_and_no_learner
        read_round_survives_a_lost_heartbeat
    }
    replication {
        append_truncates_the_log_from_the_first_conflicting_entry
        append_without_a_matching_previous_entry_is_rejected
        duplicate_or_late_append_does_not_truncate_the_log
        entry_is_replicated_committed_and_applied_on_all_nodes
        evicted_entries_are_read_back_for_followers_and_for_applying
        follower_acknowledges_entries_only_after_its_sync
        follower_that_lost_acknowledged_entries_is_reported_once
        follower_that_lost_entries_does_not_count_towards_a_commit
        followers_refuse_proposals_and_leaders_accept_only_commands
        inflight_byte_limit_pauses_appends_but_always_allows_one
        late_duplicate_and_reordered_responses_change_no_progress
        late_rejection_is_not_reported_as_data_loss
        leader_backtracks_over_a_whole_conflicting_term_in_one_step
        leader_backtracks_to_the_end_of_a_short_log_in_one_step
        leader_pipelines_appends_up_to_the_inflight_limit
        lost_acknowledgement_is_recovered_by_an_empty_append
        lost_append_is_detected_by_the_next_append_and_resent
        new_leader_repairs_every_follower_log_of_raft_figure_7
        proposals_share_one_append_within_its_limits
    }
    snapshots {
        joiner_gets_no_snapshot_until_its_configuration_is_committed
        node_with_an_empty_log_accepts_only_a_snapshot
        node_with_an_empty_log_refuses_a_snapshot_of_cluster_version_1
        restarted_node_resumes_from_its_snapshot_and_log
        snapshot_acknowledgement_may_arrive_before_the_transfer_is_reported
        snapshot_below_the_commit_index_is_acknowledged_but_not_installed
        snapshot_compacts_the_log_but_entries_in_memory_still_serve_a_slow_follower
        snapshot_is_acknowledged_only_after_its_record_is_durable
        snapshot_is_sent_to_a_follower_whose_entries_are_compacted
        snapshot_keeps_the_entries_after_a_matching_entry
        snapshot_older_than_the_joiners_admission_is_accepted
        snapshot_outdated_during_its_transfer_is_followed_by_the_next
        snapshot_receiver_gets_the_later_entries_despite_another_compaction
        snapshot_replaces_a_conflicting_log_entirely
        snapshot_that_replaces_the_log_drops_its_configurations_too
        snapshot_transfer_is_retried_an_election_timeout_after_a_failure
        snapshot_without_an_acknowledgement_leads_to_a_probe
    }
    terms {
        high_term_of_a_non_member_does_not_depose_the_leader
        higher_term_is_adopted_durably_and_makes_a_follower
        invalid_messages_are_dropped_and_counted
        lagging_member_follows_a_leader_missing_from_its_configuration
        message_of_a_stale_term_is_answered_with_the_current_term
        partitioned_leader_steps_down_at_a_higher_term_and_loses_its_uncommitted_entries
        responses_of_non_members_and_messages_from_the_node_itself_are_dropped
        restarted_node_takes_no_part_until_every_voter_has_greeted_it
        second_leader_of_one_term_is_ignored
        startup_check_stops_a_node_with_a_stale_data_directory
    }
    transfer {
        leader_transfers_leadership_before_it_is_removed
        leadership_is_not_transferred_to_a_lagging_voter
        leadership_is_not_transferred_to_a_learner
        leadership_transfer_elects_the_successor_without_a_timeout_or_pre_vote
        leadership_transfer_tries_another_voter_if_the_first_does_not_campaign
        leadership_transfer_waits_until_the_successor_has_all_entries
        outgoing_voter_with_the_longest_log_leads_and_then_transfers_leadership
    }
}
