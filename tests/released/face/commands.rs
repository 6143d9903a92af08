//! Runs lists of commands in a fixture's folder, and compares how each ends.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;
use support::{Cluster, Program, TIMEOUT, eventually_blocking, raftmap};

use super::fixtures::v0_2::ALONE;
use super::json::check;
use super::operate::start_all;

/// A command's arguments, its exit code, and the fields of its last line, as `json::assert_json_fields` reads them.
pub(super) type Call = (&'static str, i32, &'static str);

pub(super) fn exit_code(words: &str) -> Option<i32> {
    raftmap(&[]).args(words.split(' ')).output().unwrap().status.code()
}

/// Scripts find this build's command in `RAFTMAP`.
pub(super) fn run(mut command: Command, folder: &Path, words: &str) -> Output {
    command.env("RAFTMAP", Program::current().path());
    command.current_dir(folder).args(words.split(' ')).output().unwrap()
}

/// As [`run`], with the servers of `cluster` and an operator's identity.
pub(super) fn operator(cluster: &Cluster, folder: &Path, words: &str) -> Output {
    run(cluster.operator_command(&Program::current()), folder, words)
}

/// One new node with the identities in `folder`, after `files` were written there and `calls` were made.
pub(super) async fn after(folder: &Path, files: &[(&str, &str)], calls: &[Call]) -> Cluster {
    files.iter().for_each(|(name, text)| fs::write(folder.join(name), text).unwrap());
    let mut cluster = ALONE.cluster(folder);
    start_all(&mut cluster, &Program::current(), &[]).await;
    make(&cluster, folder, calls);
    cluster
}

pub(super) fn make(cluster: &Cluster, folder: &Path, calls: &[Call]) {
    for (words, code, fields) in calls {
        // `mapreduce` has no --timeout, and after `--` it would belong to the locked command.
        let has_none = words.starts_with("mapreduce") || words.contains("--timeout");
        let timeout = if has_none { String::new() } else { format!(" --timeout {TIMEOUT}") };
        let (own, rest) = words.split_at(words.find(" -- ").unwrap_or(words.len()));
        check(words, &operator(cluster, folder, &format!("--json {own}{timeout}{rest}")), *code, fields);
    }
}

/// `bench` reports its histogram and stages only if a call ends within the measured second. It runs until one does.
pub(super) fn bench(cluster: &Cluster, folder: &Path, flags: &str, fields: &str) {
    let words = format!("bench --json --seconds 1 --timeout {TIMEOUT} {flags}");
    let measured = || {
        let ended = operator(cluster, folder, &words);
        let report: Value = serde_json::from_slice(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
        assert_eq!(report["errors"], 0, "{ended:?}");
        if report["ops_per_s"].as_f64() > Some(0.0) { Ok(ended) } else { Err(ended) }
    };
    check(&words, &eventually_blocking("a measured call", measured), 0, fields);
}
