//! The commands among the processes of `raftmap torture --shared`: `raftmap … --dir`, run as a user would run them.
//!
//! Each must succeed whatever happens to the hosts, and show all that was acknowledged before it started.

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

/// These keys fill more of an export than a pipe holds, so that the command really waits for a slow reader.
pub(super) const BALLAST_KEY_COUNT: u64 = 8;
pub(super) const BALLAST_VALUE_BYTES: usize = 32 << 10;
/// A slow reader pauses after each piece of an export, so that hosts come and go while it reads.
const EXPORT_PIECE_BYTES: u64 = 16 << 10;
const EXPORT_PAUSE: Duration = Duration::from_millis(100);
/// The run's own pauses and a busy machine must not fail a command.
const COMMAND_TIMEOUT: &str = "50s";

/// Runs commands on one map, and checks their results.
#[derive(Clone)]
pub(super) struct Commands {
    pub(super) dir: Arc<Path>,
    pub(super) checks: SharedChecks,
}

/// Whether the map has a host, or a guest that is about to take over, while a command runs. A probe must say the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hosting {
    Never,
    Sometimes,
    Always,
}

/// An export that has begun to print, and waits for its reader.
pub(super) struct OpenExport {
    process: Child,
    output: Vec<u8>,
    /// The highest sum that was acknowledged before the command started.
    sum_before: i64,
}

impl Commands {
    /// Runs a write, a read and a probe. Only one such call may run at a time, since it predicts the counter that it writes.
    pub(super) async fn run_short_commands(&self, hosting: Hosting) -> Result<(), String> {
        let counter = self.run_for_number(&["add", COMMAND_COUNTER_KEY]).await?;
        self.checks.lock().observe_command_write(counter);

        let sum_before = self.checks.lock().highest_sum;
        let sum = self.run_for_number(&["get", SUM_KEY]).await?;
        self.checks.lock().observe_command_read(sum_before, sum);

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

    /// Runs an export whose output is read slowly.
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

        let lines = export.output.split(|byte| *byte == b'\n');
        let lines = Vec::from_iter(lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok()));
        let Some((_, pairs)) = lines.split_last().filter(|(last, pairs)| last["pairs"] == pairs.len()) else {
            return Err("an export has ended without the line that counts its pairs".into());
        };
        let counter =
            |pair: &Value| Some((pair["key"].as_str()?.into(), pair["value"].as_str()?.parse().ok()?));
        self.checks
            .lock()
            .observe_export(export.sum_before, &BTreeMap::from_iter(pairs.iter().filter_map(counter)));
        Ok(())
    }

    async fn run_for_number(&self, args: &[&str]) -> Result<i64, String> {
        let output = wait_for_success(&args.join(" "), self.start(args)?).await?;
        output.trim().parse().map_err(|_| format!("`raftmap {}` has printed {output:?}", args.join(" ")))
    }

    fn start(&self, args: &[&str]) -> Result<Child, String> {
        let failed = |error| format!("cannot start a command: {error}");
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(args).args(["--timeout", COMMAND_TIMEOUT, "--dir"]).arg(&*self.dir);
        // The user's environment may name a cluster.
        command.env_remove("RAFTMAP_SERVERS").env_remove("RAFTMAP_CLUSTER_ID").env_remove("RAFTMAP_IDENTITY");
        // In its own process group, so that Ctrl-C reaches only this process.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        command.kill_on_drop(true).spawn().map_err(failed)
    }
}

impl OpenExport {
    /// Returns `false` at the end of the output.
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

/// Returns the command's standard output.
async fn wait_for_success(name: &str, command: Child) -> Result<String, String> {
    let ended = wait_for_end(name, command).await?;
    if !ended.status.success() {
        return Err(describe_wrong_end(name, &ended));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

async fn wait_for_end(name: &str, command: Child) -> Result<Output, String> {
    match tokio::time::timeout(PROGRESS_TIMEOUT, command.wait_with_output()).await {
        Ok(ended) => ended.map_err(|error| format!("cannot wait for `raftmap {name}`: {error}")),
        Err(_) => Err(format!("`raftmap {name}` has not ended within {PROGRESS_TIMEOUT:?}")),
    }
}

fn describe_wrong_end(name: &str, ended: &Output) -> String {
    let [output, errors] = [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    format!("`raftmap {name}` has ended wrongly ({}): {output}{errors}", ended.status)
}
