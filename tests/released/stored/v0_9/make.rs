//! How the fixture of 0.8.0 was made, with the programs that `tests/released/build` makes of commit bbae28a8, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_8::make && cargo test --test released v0_8
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use support::TIMEOUT;

use super::super::fixtures::use_stored_addresses;
use super::super::fixtures::v0_6::{BACKUP_OF_PYTHON, PYTHON_KILLED};
use super::super::fixtures::v0_7::{COUNTER, OWNER, RESTARTED, STARTS, TOKEN_HELD};
use super::super::maps::{make_identities, make_maps};
use super::super::operate::{start_all, stop_all};
use super::super::release;
use crate::python;
use crate::workers::{Build, RunningWorker};

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_8() {
    let folder = tempfile::tempdir().unwrap();
    let mut write = python::command(Build::Released, "write.py");
    write.args([PYTHON_KILLED, BACKUP_OF_PYTHON]).current_dir(&folder);
    assert_eq!(write.status().unwrap().signal(), Some(9));

    make_identities(folder.path());
    make_restarted_member(folder.path()).await;
    make_map_with_held_token(&folder.path().join(TOKEN_HELD));

    let more = [PYTHON_KILLED, BACKUP_OF_PYTHON, RESTARTED.name, TOKEN_HELD];
    make_maps(folder.path(), &more).await;
}

async fn make_restarted_member(folder: &Path) {
    let mut cluster = RESTARTED.cluster(folder);
    if std::env::var_os("SAVE_FIXTURE").is_some() {
        use_stored_addresses(&mut cluster);
    }
    ask_for_token(&cluster.node_dir(1));

    for _ in 0..STARTS {
        start_all(&mut cluster, &release::server(), &[]).await;
        cluster.clerk().add(COUNTER, 1).await.unwrap();
        stop_all(&mut cluster).await;
    }
}

fn make_map_with_held_token(dir: &Path) {
    ask_for_token(dir);
    let host = RunningWorker::open(Build::Released, "shared", dir);
    let add = ["add", COUNTER, "1", "--timeout", TIMEOUT, "--dir", dir.to_str().unwrap()];
    release::server().run(&add).expect_code(0);
    host.kill();
}

/// On a local file system, a writer takes a token only if its folder exists.
fn ask_for_token(dir: &Path) {
    fs::create_dir_all(dir.join(OWNER)).unwrap();
}
