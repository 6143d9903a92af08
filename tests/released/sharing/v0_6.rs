//! Processes of 0.6.0 and of this build share one map, in Rust and in Python.

use std::path::Path;
use std::time::Duration;

use raftmap::{Node, OpenOptions};
use support::pause;

use super::scenarios::{self, Ending, SharedMap, end};
use crate::release::V0_6;
use crate::workers::{Build, RunningWorker};

const OLD: Build = Build::Released(V0_6);
const NEW: Build = Build::Current;

fn in_python(build: Build, dir: &Path) -> RunningWorker {
    RunningWorker::open_in_python(build, dir)
}

fn in_rust(build: Build, dir: &Path) -> RunningWorker {
    RunningWorker::open(build, "wall-clock", dir)
}

#[test]
fn each_build_hosts_guests_of_both_and_takes_over_from_the_other_under_load() {
    scenarios::take_turns_under_load(V0_6);
}

#[cfg(target_os = "linux")]
#[test]
fn a_guest_that_has_read_a_board_misses_no_write_after_the_release_takes_over() {
    scenarios::take_over_from_host_with_board(V0_6);
}

#[test]
fn only_one_of_two_builds_takes_over_when_both_may() {
    scenarios::race_for_takeover(V0_6);
}

#[test]
fn no_build_opens_the_map_unshared_beside_a_host_or_a_guest_of_the_other() {
    scenarios::refuse_unshared_opens(V0_6);
}

#[test]
fn no_build_hosts_through_a_second_path_beside_a_host_of_the_other() {
    scenarios::refuse_second_path(V0_6);
}

#[test]
fn a_command_that_writes_gives_way_to_a_program_of_the_release() {
    scenarios::give_way_to_program(V0_6);
}

#[test]
fn python_of_each_build_takes_over_from_both_languages_of_the_other_under_load() {
    for (one, other) in [(OLD, NEW), (NEW, OLD)] {
        let (mut map, mut host) = SharedMap::open(V0_6, |dir| in_python(one, dir));
        let guests = [OLD, NEW].map(|build| map.start_work(build, "guest"));

        let starts = [in_python, in_rust, in_python, in_python];
        let turns =
            [(other, Ending::Kill), (one, Ending::Kill), (other, Ending::Close), (one, Ending::Close)];
        for (number, (start, (build, ending))) in starts.into_iter().zip(turns).enumerate() {
            let mut successor = start(build, &map.dir);
            assert_ne!(successor.ask(&format!("lock kept-{number}")), "taken");
            let successor = map.put_to_work(successor);
            map.assert_is_host(&host);

            end(host, ending);
            for busy in guests.iter().chain([&successor]) {
                map.wait_for_round(busy);
            }
            host = map.finish_work(successor);
            assert_eq!(host.ask("holds"), "1", "{build:?} after the {ending:?}");
        }

        let guests = guests.map(|guest| map.finish_work(guest));
        map.assert_all_rounds_count_once();
        drop(guests);
        map.close_and_verify(host);
    }
}

#[test]
fn only_one_takes_over_among_both_builds_in_both_languages() {
    let (mut map, mut host) = SharedMap::open(V0_6, |dir| in_python(OLD, dir));
    let mut holder = in_python(NEW, &map.dir);
    assert_ne!(holder.ask("lock kept"), "taken");
    assert_eq!(host.ask("lock kept"), "taken");
    let workers = [holder, in_python(OLD, &map.dir), in_rust(OLD, &map.dir), in_rust(NEW, &map.dir)];
    let candidates = workers.map(|worker| map.put_to_work(worker));

    host.kill();
    for candidate in &candidates {
        map.wait_for_round(candidate);
    }

    let [mut holder, others @ ..] = candidates.map(|candidate| map.finish_work(candidate));
    map.assert_all_rounds_count_once();
    for worker in others {
        end(worker, Ending::Close);
    }
    assert_eq!(holder.ask("holds"), "1");
    map.close_and_verify(holder);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_build_counts_the_time_since_the_other_has_closed_the_map() {
    const TTL: Duration = Duration::from_secs(3_600);
    const CLOSED_FOR: Duration = Duration::from_secs(5);

    for (first, second) in [(OLD, NEW), (NEW, OLD)] {
        let dir = tempfile::tempdir().unwrap();
        let join = async || Node::open_with(dir.path(), OpenOptions::new().guest()).await.unwrap();
        let host = in_python(first, dir.path());
        let guest = join().await;
        guest.put_for("key", "", TTL).await.unwrap();
        guest.shutdown().await.unwrap();
        end(host, Ending::Close);

        pause(CLOSED_FOR).await;
        let _host = in_python(second, dir.path());
        let left = join().await.get_with_ttl(["key"]).await.unwrap().remove(0).unwrap().left.unwrap();
        assert!(left <= TTL - CLOSED_FOR, "{second:?}: {left:?}");
    }
}
