//! Directories that commit 095f30b wrote, opened by this version: everything is there as it was written, writes go on,
//! and a second start finds it all again. `make.rs` says what is in them and how they were made.

use std::fs;

use support::Program;

use super::checks::{sessions_are_known, verify, write_on};
use super::fixtures::Kind;
use super::fixtures::v0_1::{KINDS, contents_of, unpack, zeros};
use super::operate::{pairs, start_all, stop_all};

#[tokio::test(flavor = "multi_thread")]
async fn a_released_log_of_several_segments_opens_with_all_its_data() {
    opens_whole(KINDS[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_snapshot_and_its_later_entries_open_with_all_their_data() {
    opens_whole(KINDS[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_three_members_open_with_all_their_data() {
    opens_whole(KINDS[2]).await;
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
        let mut serve = cluster.serve(1);
        serve.env("RAFTMAP_DEV_DIR", "").env("XDG_STATE_HOME", "").env(variable, folder.path());
        cluster.spawn_command(1, &mut serve);
        assert_eq!(pairs(&cluster.clerk()).await, contents_of(KINDS[0]).pairs, "{variable}");
    }
}

async fn opens_whole(kind: Kind) {
    let (folder, written) = (unpack(), contents_of(kind));
    let mut cluster = kind.cluster(folder.path());
    verify(&cluster);

    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_eq!(pairs(&cluster.clerk()).await, written.pairs);
    sessions_are_known(&cluster, &written).await;
    assert_eq!(pairs(&cluster.clerk()).await, written.pairs, "nothing was done twice");
    let mut now = written.clone();
    write_on(&cluster.clerk(), &mut now, zeros(kind)).await;

    cluster.kill_all();
    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_eq!(pairs(&cluster.clerk()).await, now.pairs, "after another start");
    sessions_are_known(&cluster, &written).await;
    cluster.wait_equal().await;
    stop_all(&mut cluster).await;
    verify(&cluster);
}
