//! Runs the Python programs of this folder with the package of the last release or of this build. They need `python3`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use support::Program;

use crate::workers::Build;

/// The folder that has this build's package.
static CURRENT_PACKAGE: LazyLock<PathBuf> = LazyLock::new(build_current_package);

/// Returns the command that runs `script` with the package of `build`.
pub(crate) fn command(build: Build, script: &str) -> Command {
    let package = match build {
        Build::Released => crate::release::program("python").path().to_owned(),
        Build::Current => CURRENT_PACKAGE.clone(),
    };

    let mut python = Program::at("python3").command();
    python.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("released/python").join(script));
    python.env("PYTHONPATH", package);
    python
}

fn build_current_package() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let target = Program::target_dir();

    // With these packages and a test, the libraries have the features that they were built with for this test.
    let mut cargo = support::cargo_build();
    cargo.args([
        "-p",
        "raftmap-python",
        "-p",
        "raftmap",
        "-p",
        "raftmap-tests",
        "--lib",
        "--test",
        "offline",
    ]);
    assert!(cargo.status().unwrap().success());

    let folder = target.join("released/current-python");
    let package = folder.join("raftmap");
    let _absent_at_first = fs::remove_dir_all(&folder);
    fs::create_dir_all(&package).unwrap();
    for file in fs::read_dir(root.join("python/raftmap")).unwrap().map(Result::unwrap) {
        if file.path().extension() == Some("py".as_ref()) {
            fs::copy(file.path(), package.join(file.file_name())).unwrap();
        }
    }
    fs::copy(
        Program::current().path().with_file_name("libraftmap_python.so"),
        package.join("_native.abi3.so"),
    )
    .unwrap();
    folder
}
