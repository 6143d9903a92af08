//! How the fixture of 0.6.0 was made, with the programs that `tests/released/build` makes of commit 9ca3f3ab, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_6::make && cargo test --test released v0_6
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.

use std::os::unix::process::ExitStatusExt;

use super::super::fixtures::v0_6::{self, BACKUP_OF_PYTHON, PYTHON_KILLED};
use super::super::maps::make_fixture;
use super::super::release::V0_6;
use crate::python;
use crate::workers::Build;

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_6() {
    let folder = tempfile::tempdir().unwrap();
    let of_python = [PYTHON_KILLED, BACKUP_OF_PYTHON];
    let mut write = python::command(Build::Released(V0_6), "write_v0_6.py");
    assert_eq!(write.args(of_python).current_dir(&folder).status().unwrap().signal(), Some(9));

    make_fixture(V0_6, v0_6::RELEASE, folder.path(), &of_python).await;
}
