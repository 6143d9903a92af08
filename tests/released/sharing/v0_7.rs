//! Processes of 0.7.0 and of this build share one map or one member, in Rust and in Python.

use super::{languages, members, scenarios};
use crate::release::V0_7;

#[test]
fn each_build_hosts_guests_of_both_and_takes_over_from_the_other_under_load() {
    scenarios::take_turns_under_load(V0_7);
}

#[cfg(target_os = "linux")]
#[test]
fn a_guest_that_has_read_a_board_misses_no_write_after_the_release_takes_over() {
    scenarios::take_over_from_host_with_board(V0_7);
}

#[test]
fn only_one_of_two_builds_takes_over_when_both_may() {
    scenarios::race_for_takeover(V0_7);
}

#[test]
fn no_build_opens_the_map_unshared_beside_a_host_or_a_guest_of_the_other() {
    scenarios::refuse_unshared_opens(V0_7);
}

#[test]
fn no_build_hosts_through_a_second_path_beside_a_host_of_the_other() {
    scenarios::refuse_second_path(V0_7);
}

#[test]
fn a_command_that_writes_gives_way_to_a_program_of_the_release() {
    scenarios::give_way_to_program(V0_7);
}

#[test]
fn python_of_each_build_takes_over_from_both_languages_of_the_other_under_load() {
    languages::take_turns_under_load(V0_7);
}

#[test]
fn only_one_takes_over_among_both_builds_in_both_languages() {
    languages::race_for_takeover(V0_7);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_build_counts_the_time_since_the_other_has_closed_the_map() {
    languages::count_time_while_closed(V0_7).await;
}

#[cfg(target_os = "linux")]
#[test]
fn a_guest_of_each_build_gets_from_the_board_of_the_other_and_misses_no_write() {
    super::boards::read_board_of_other_build(V0_7);
}

#[test]
fn each_build_runs_a_shared_member_for_both_and_takes_it_over_from_the_other_under_load() {
    members::take_turns_under_load(V0_7, members::in_rust);
}

#[test]
fn python_of_each_build_runs_a_shared_member_and_takes_it_over_from_the_other_under_load() {
    members::take_turns_under_load(V0_7, members::in_python);
}

#[test]
fn only_one_takes_a_shared_member_over_among_both_builds_in_both_languages() {
    members::race_for_takeover(V0_7);
}
