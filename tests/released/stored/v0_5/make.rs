//! How the fixture of 0.5.0 was made, with the programs that `tests/released/build` makes of commit da24bd95, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_5::make && cargo test --test released v0_5
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.

use super::super::fixtures::v0_5;
use super::super::maps::make_fixture;
use super::super::release::V0_5;

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_5() {
    let folder = tempfile::tempdir().unwrap();
    make_fixture(V0_5, v0_5::RELEASE, folder.path(), &[]).await;
}
