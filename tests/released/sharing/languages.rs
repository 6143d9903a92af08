//! Processes in Python and in Rust, of the release and of this build, share one map.

use std::path::Path;
use std::time::Duration;

use raftmap::{Node, OpenOptions};
use support::pause;

use super::scenarios::{Ending, SharedMap, end};
use crate::workers::{Build, RunningWorker};

fn in_python(build: Build, dir: &Path) -> RunningWorker {
    RunningWorker::open_in_python(build, dir)
}

fn in_rust(build: Build, dir: &Path) -> RunningWorker {
    RunningWorker::open(build, "shared", dir)
}

#[test]
fn python_of_each_build_takes_over_from_both_languages_of_the_other_under_load() {
    let [old, new] = Build::BOTH;
    for (one, other) in [(old, new), (new, old)] {
        let (mut map, mut host) = SharedMap::open(|dir| in_python(one, dir));
        let guests = [old, new].map(|build| map.start_work(build, "guest"));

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
    let [old, new] = Build::BOTH;
    let (mut map, mut host) = SharedMap::open(|dir| in_python(old, dir));
    let mut holder = in_python(new, &map.dir);
    assert_ne!(holder.ask("lock kept"), "taken");
    assert_eq!(host.ask("lock kept"), "taken");
    let workers = [holder, in_python(old, &map.dir), in_rust(old, &map.dir), in_rust(new, &map.dir)];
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

    let [old, new] = Build::BOTH;
    for (first, second) in [(old, new), (new, old)] {
        let dir = tempfile::tempdir().unwrap();
        let join = async || Node::open_with(dir.path(), OpenOptions::new().guest()).await.unwrap();
        let host = RunningWorker::after_release(dir.path(), || in_python(first, dir.path()));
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
