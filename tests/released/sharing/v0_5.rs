//! Processes of 0.5.0 and of this build share one map.

use super::scenarios;
use crate::release::V0_5;

#[test]
fn each_build_hosts_guests_of_both_and_takes_over_from_the_other_under_load() {
    scenarios::take_turns_under_load(V0_5);
}

#[cfg(target_os = "linux")]
#[test]
fn a_guest_that_has_read_a_board_misses_no_write_after_the_release_takes_over() {
    scenarios::take_over_from_host_with_board(V0_5);
}

#[test]
fn only_one_of_two_builds_takes_over_when_both_may() {
    scenarios::race_for_takeover(V0_5);
}

#[test]
fn no_build_opens_the_map_unshared_beside_a_host_or_a_guest_of_the_other() {
    scenarios::refuse_unshared_opens(V0_5);
}

#[test]
fn no_build_hosts_through_a_second_path_beside_a_host_of_the_other() {
    scenarios::refuse_second_path(V0_5);
}

#[test]
fn a_command_that_writes_gives_way_to_a_program_of_the_release() {
    scenarios::give_way_to_program(V0_5);
}
