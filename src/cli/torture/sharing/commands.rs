//! Runs `raftmap` commands with `--dir` on the map of `raftmap torture --shared`, as a user would, and checks their
//! results.
//!
//! Several processes share that map. A command joins the [host](raftmap::hosting::sharing), or opens the map itself if
//! there is none. The test keeps killing hosts, but each command must succeed anyway, and must show every write that
//! was acknowledged before the command started.
//!
//! The *short* commands are an `add` to a counter of their own, a `get` of the *sum* that all workers add to, and a
//! `status --ready` as a probe for the host. An `export` is read slowly, so that it spans several hosts.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use super::PROGRESS_TIMEOUT;
use super::checks::{COMMAND_COUNTER_KEY, Event, SUM_KEY, SharedChecks};

/// The number of filler keys in the map. They make an export larger than a pipe holds, so that the command really waits
/// for a slow reader.
pub(super) const BALLAST_KEY_COUNT: u64 = 8;
/// The size of the value of each filler key.
pub(super) const BALLAST_VALUE_BYTES: usize = 32 << 10;
/// The bytes of an export that are read at a time.
const EXPORT_PIECE_BYTES: u64 = 16 << 10;
/// The pause of a slow reader after each piece of an export, so that hosts come and go while the export runs.
const EXPORT_PAUSE: Duration = Duration::from_millis(100);
/// The `--timeout` of each command. It is long enough that neither a paused worker nor a busy machine makes a command
/// fail.
const COMMAND_TIMEOUT: &str = "50s";

/// Runs commands on one map, and checks their results.
#[derive(Clone)]
pub(super) struct Commands {
    /// The directory of the map.
    pub(super) dir: Arc<Path>,
    pub(super) checks: SharedChecks,
}

/// Whether the map has a host, or a guest that is about to take over, while a command runs. The result of a probe must
/// agree with this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hosting {
    Never,
    /// The host may come and go, so a probe may give either answer.
    Sometimes,
    Always,
}

/// An export that has begun to print, and waits for its output to be read.
pub(super) struct OpenExport {
    process: Child,
    /// The output that has been read so far.
    output: Vec<u8>,
    /// The highest sum that was acknowledged before the command started.
    sum_before: i64,
}

impl Commands {
    /// Runs and checks a write, a read and a probe. Only one call may run at a time, because the check predicts the
    /// value of the counter that the write raises.
    pub(super) async fn run_short_commands(&self, hosting: Hosting) -> Result<(), String> {
        let counter = self.run_for_number(&["add", COMMAND_COUNTER_KEY]).await?;
        self.checks.lock().observe_command_write(counter);

        let sum_before = self.checks.lock().highest_sum;
        let sum = self.run_for_number(&["get", SUM_KEY]).await?;
        self.checks.lock().observe_command_read(sum_before, sum);

        // The probe exits with 0 if there is a host, and with 1 if there is none.
        let probed = wait_for_end("status --ready", self.start(&["status", "--ready"])?).await?;
        let is_right = match probed.status.code() {
            Some(0) => hosting != Hosting::Never,
            Some(1) => hosting != Hosting::Always,
            Some(_) | None => false,
        };
        if !is_right {
            return Err(describe_wrong_end("status --ready", &probed));
        }

        self.checks.lock().count(Event::CommandProbe);
        Ok(())
    }

    /// Runs and checks an export whose output is read slowly.
    pub(super) async fn run_slow_export(&self) -> Result<(), String> {
        let mut export = self.begin_export().await?;
        while export.read_piece().await? {
            tokio::time::sleep(EXPORT_PAUSE).await;
        }
        self.finish_export(export).await
    }

    /// Starts an export, and reads its first piece.
    pub(super) async fn begin_export(&self) -> Result<OpenExport, String> {
        let sum_before = self.checks.lock().highest_sum;
        let mut export = OpenExport { process: self.start(&["export"])?, output: Vec::new(), sum_before };
        export.read_piece().await?;
        Ok(export)
    }

    /// Reads the rest of an export, and checks its pairs.
    pub(super) async fn finish_export(&self, mut export: OpenExport) -> Result<(), String> {
        while export.read_piece().await? {}
        wait_for_success("export", export.process).await?;

        // Each line is a pair, except for the last line, which has the number of pairs.
        let lines = export.output.split(|byte| *byte == b'\n');
        let lines = Vec::from_iter(lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok()));
        let pairs = match lines.split_last() {
            Some((last, pairs)) if last["pairs"] == pairs.len() => pairs,
            Some(_) | None => return Err("an export has ended without the line that counts its pairs".into()),
        };

        let counters = BTreeMap::from_iter(pairs.iter().filter_map(parse_counter));
        self.checks.lock().observe_export(export.sum_before, &counters);
        Ok(())
    }

    /// Runs a command that must succeed, and returns the number that it prints.
    async fn run_for_number(&self, args: &[&str]) -> Result<i64, String> {
        let output = wait_for_success(&args.join(" "), self.start(args)?).await?;
        output.trim().parse().map_err(|_| format!("`raftmap {}` has printed {output:?}", args.join(" ")))
    }

    /// Starts `raftmap` with `args` on the map's directory. The command is killed if the returned handle is dropped.
    fn start(&self, args: &[&str]) -> Result<Child, String> {
        let failed = |error| format!("cannot start a command: {error}");
        let mut command = Command::from(crate::cli::invocation::own_command().map_err(failed)?);
        command.args(args).args(["--timeout", COMMAND_TIMEOUT, "--dir"]).arg(&*self.dir);

        // The user's environment may name a cluster, which the command must not use.
        command.env_remove("RAFTMAP_SERVERS").env_remove("RAFTMAP_CLUSTER_ID").env_remove("RAFTMAP_IDENTITY");

        // The command gets its own process group, so that Ctrl-C reaches only this process.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        command.kill_on_drop(true).spawn().map_err(failed)
    }
}

impl OpenExport {
    /// Appends the next piece of the export to `self.output`. Returns `false` at the end of the output.
    async fn read_piece(&mut self) -> Result<bool, String> {
        let mut piece =
            self.process.stdout.as_mut().ok_or("an export has no output")?.take(EXPORT_PIECE_BYTES);

        match tokio::time::timeout(PROGRESS_TIMEOUT, piece.read_to_end(&mut self.output)).await {
            Ok(Ok(length)) => Ok(length > 0),
            Ok(Err(error)) => Err(format!("cannot read an export: {error}")),
            Err(_) => Err(format!("an export has printed nothing for {PROGRESS_TIMEOUT:?}")),
        }
    }
}

/// Returns the key and the number in an exported pair, or `None` if the pair's value is not a number.
fn parse_counter(pair: &Value) -> Option<(String, i64)> {
    let key = pair["key"].as_str()?;
    let number: i64 = pair["value"].as_str()?.parse().ok()?;
    Some((key.to_owned(), number))
}

/// Waits until `command` has exited successfully, and returns its standard output. `name` describes the command in
/// errors.
async fn wait_for_success(name: &str, command: Child) -> Result<String, String> {
    let ended = wait_for_end(name, command).await?;
    if !ended.status.success() {
        return Err(describe_wrong_end(name, &ended));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// Waits for a limited time until `command` has exited, and returns its exit status and output.
async fn wait_for_end(name: &str, command: Child) -> Result<Output, String> {
    match tokio::time::timeout(PROGRESS_TIMEOUT, command.wait_with_output()).await {
        Ok(ended) => ended.map_err(|error| format!("cannot wait for `raftmap {name}`: {error}")),
        Err(_) => Err(format!("`raftmap {name}` has not ended within {PROGRESS_TIMEOUT:?}")),
    }
}

/// Describes a command that has exited with an unexpected status, and quotes all of its output.
fn describe_wrong_end(name: &str, ended: &Output) -> String {
    let [output, errors] = [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    format!("`raftmap {name}` has ended wrongly ({}): {output}{errors}", ended.status)
}
