//! Directories that commit 095f30b wrote, opened by this version: everything is there as it was written, writes go on,
//! and a second start finds it all again.

use std::fs;

use support::Program;

use super::checks::{assert_sessions_are_kept, verify_all_directories, write_more};
use super::fixtures::FixtureCluster;
use super::fixtures::v0_1::{KINDS, contents_of, unpack, zeros_per_large_value};
use super::operate::{assert_is_usable, read_all_pairs, start_all, stop_all};

#[tokio::test(flavor = "multi_thread")]
async fn a_released_log_of_several_segments_opens_with_all_its_data() {
    check_fixture_opens(KINDS[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_snapshot_and_its_later_entries_open_with_all_their_data() {
    check_fixture_opens(KINDS[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_three_members_open_with_all_their_data() {
    check_fixture_opens(KINDS[2]).await;
}

/// A node and its clients look where those of 0.1.0 did: those of the same authority are believed.
#[tokio::test(flavor = "multi_thread")]
async fn the_development_identity_is_found_at_its_released_path() {
    for (variable, place) in [("HOME", ".local/state/raftmap/dev"), ("XDG_STATE_HOME", "raftmap/dev")] {
        let folder = unpack();
        let place = folder.path().join(place);
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        fs::rename(folder.path().join("development"), place).unwrap();
        let mut cluster = KINDS[0].cluster(folder.path());
        let mut serve = cluster.serve_command(1);
        serve.env("RAFTMAP_DEV_DIR", "").env("XDG_STATE_HOME", "").env(variable, folder.path());
        cluster.spawn_command(1, &mut serve);
        assert_eq!(read_all_pairs(&cluster.clerk()).await, contents_of(KINDS[0]).pairs, "{variable}");
    }
}

async fn check_fixture_opens(kind: FixtureCluster) {
    let (folder, written) = (unpack(), contents_of(kind));
    let mut cluster = kind.cluster(folder.path());
    verify_all_directories(&cluster);

    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_eq!(read_all_pairs(&cluster.clerk()).await, written.pairs);
    assert_sessions_are_kept(&cluster, &written).await;
    assert_eq!(read_all_pairs(&cluster.clerk()).await, written.pairs, "nothing was done twice");
    assert_is_usable(&cluster.clerk()).await;
    let mut now = written.clone();
    write_more(&cluster.clerk(), &mut now, zeros_per_large_value(kind)).await;

    cluster.kill_all();
    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_eq!(read_all_pairs(&cluster.clerk()).await, now.pairs, "after another start");
    assert_sessions_are_kept(&cluster, &written).await;
    cluster.wait_equal_digests().await;
    stop_all(&mut cluster).await;
    verify_all_directories(&cluster);
}
