//! Runs lists of commands in a fixture's folder, and compares how each ends.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;
use support::{Cluster, Program, TIMEOUT, eventually_blocking};

use super::fixtures::v0_4::ALONE;
use super::json::assert_exit_code_and_fields;
use super::operate::found;

/// A command's arguments, its exit code, and the fields of its last line, as `json::assert_json_fields` reads them.
pub(super) type ExpectedCall = (&'static str, i32, &'static str);

/// Scripts find this build's command in `RAFTMAP`.
pub(super) fn run_in_folder(mut command: Command, folder: &Path, args: &str) -> Output {
    command.env("RAFTMAP", Program::current().path());
    command.current_dir(folder).args(args.split(' ')).output().unwrap()
}

/// As [`run_in_folder`], with the servers of `cluster` and an operator's identity.
pub(super) fn run_as_operator(cluster: &Cluster, folder: &Path, args: &str) -> Output {
    run_in_folder(cluster.operator_command(&Program::current()), folder, args)
}

/// One new node with the identities in `folder`, after `files` were written there and `calls` were made.
pub(super) fn start_node_and_run_calls(
    folder: &Path,
    files: &[(&str, &str)],
    calls: &[ExpectedCall],
) -> Cluster {
    files.iter().for_each(|(name, text)| fs::write(folder.join(name), text).unwrap());
    let mut cluster = ALONE.cluster(folder);
    found(&mut cluster, &Program::current(), &[]);
    check_calls(&cluster, folder, calls);
    cluster
}

pub(super) fn check_calls(cluster: &Cluster, folder: &Path, calls: &[ExpectedCall]) {
    for (args, code, fields) in calls {
        // `mapreduce` has no --timeout, and after `--` it would belong to the locked command.
        let has_none = args.starts_with("mapreduce") || args.contains("--timeout");
        let timeout = if has_none { String::new() } else { format!(" --timeout {TIMEOUT}") };
        let (own, rest) = args.split_at(args.find(" -- ").unwrap_or(args.len()));
        assert_exit_code_and_fields(
            args,
            &run_as_operator(cluster, folder, &format!("--json {own}{timeout}{rest}")),
            *code,
            fields,
        );
    }
}

/// `bench` reports its stages only if the node answers the requests for its metrics in time. It runs until that has happened.
pub(super) fn check_bench_report(cluster: &Cluster, folder: &Path, flags: &str, fields: &str) {
    let args = format!("bench --json --seconds 1 --timeout {TIMEOUT} {flags}");
    let measured = || {
        let ended = run_as_operator(cluster, folder, &args);
        let report: Value = serde_json::from_slice(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
        assert_eq!(report["errors"], 0, "{ended:?}");

        let lacks_stages = fields.contains("stages_us") && report["stages_us"].is_null();
        if lacks_stages { Err(ended) } else { Ok(ended) }
    };
    assert_exit_code_and_fields(&args, &eventually_blocking("a measured call", measured), 0, fields);
}
