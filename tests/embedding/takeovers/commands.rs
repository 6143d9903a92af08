//! The table of commands. Each row is a process that opens the map with `--dir`, and has keys of its own.

use std::path::{Path, PathBuf};

use raftmap::blocking::Map;
use support::{CommandOutput, RunningProcess, TIMEOUT, eventually_blocking, raftmap_command};

use super::callers::{FIXED_PAIRS, FIXED_PREFIX, fixed_keys};
use super::calls::{QUOTA_BYTES, check_backup};
use super::relay::Relay;

pub(super) struct CommandRow {
    /// The arguments, separated by spaces. `KEY` stands for the row's key, whose value is `1` at first, `VERSION` for that key's
    /// version and `BEFORE` for the index before it. `FILE` stands for a file of the row.
    pub(super) line: &'static str,
    /// The content of `FILE` at first.
    file: &'static str,
    /// The value of `KEY` at the end. `None`: it is absent.
    value: Option<&'static str>,
    /// Checks the standard output and `FILE`.
    check: fn(&CommandOutput, &Path),
}

/// A command that leaves `value` in its key.
const fn writes(line: &'static str, value: Option<&'static str>) -> CommandRow {
    CommandRow { line, file: "", value, check: |_, _| {} }
}

/// A command that leaves its key alone.
const fn prints(line: &'static str, check: fn(&CommandOutput, &Path)) -> CommandRow {
    CommandRow { line, file: "", value: Some("1"), check }
}

pub(super) const ROWS: &[CommandRow] = &[
    writes("put KEY 2", Some("2")),
    writes("append KEY 2", Some("12")),
    writes("add KEY 2", Some("3")),
    writes("cas KEY VERSION 2", Some("2")),
    writes("touch KEY --for 1h", Some("1")),
    writes("delete KEY", None),
    writes("delete --prefix KEY", None),
    CommandRow { file: r#"{"do":"add","key":"KEY","by":2}"#, ..writes("transact FILE", Some("3")) },
    CommandRow { file: r#"{"KEY":"2"}"#, ..writes("import FILE --format json", Some("2")) },
    prints("get KEY", |output, _| assert_eq!(output.stdout_text(), "1")),
    prints("scan fixed/ --json-lines", |output, _| assert_eq!(fixed_keys_in(output), fixed_keys())),
    prints("export", |output, _| assert_eq!(fixed_keys_in(output), fixed_keys())),
    prints("watch KEY --after BEFORE --limit 1", |output, _| {
        assert!(["\t1\n", "\tgap\n"].iter().any(|end| output.stdout_text().ends_with(end)), "{output:?}");
    }),
    prints("lock KEY-lock --ttl 1h -- echo held", |output, _| assert_eq!(output.stdout_text(), "held\n")),
    prints("backup --out FILE --json", |output, file| {
        assert_eq!(output.json()["pairs"], check_backup(file).pairs)
    }),
    prints("backup --out -", |output, file| {
        std::fs::write(file, &output.stdout).unwrap();
        assert!(check_backup(file).pairs >= FIXED_PAIRS.into());
    }),
    prints("quota 1GiB --json", |output, _| assert_eq!(output.json()["set_bytes"], QUOTA_BYTES)),
    prints("status --json", |output, _| assert!(output.json()["hosted"].is_boolean())),
];

/// The keys of the fixed pairs in JSON lines, without their prefix.
fn fixed_keys_in(output: &CommandOutput) -> Vec<String> {
    let lines =
        output.stdout_text().lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    lines.filter_map(|line| Some(line["key"].as_str()?.strip_prefix(FIXED_PREFIX)?.to_owned())).collect()
}

pub(super) struct RunningCommand {
    row: &'static CommandRow,
    key: String,
    file: PathBuf,
    process: RunningProcess,
}

/// Starts the commands of all rows, and returns once each has connected to the `relay`, which holds back the host's welcome.
pub(super) fn start_all(dir: &Path, map: &Map, relay: &Relay) -> Vec<RunningCommand> {
    let keys = Vec::from_iter((0..ROWS.len()).map(|number| format!("command-{number:02}")));
    let versions = map.put_many(keys.iter().map(|key| (key, "1"))).unwrap();

    let connections = relay.connection_count() + ROWS.len();
    let rows = ROWS.iter().zip(keys).zip(versions);
    let commands = rows.map(|((row, key), version)| row.start(dir, key, version)).collect();
    eventually_blocking("the connections of the commands", || relay.connection_count() >= connections);
    commands
}

impl CommandRow {
    pub(super) fn subcommand(&self) -> &'static str {
        self.line.split(' ').next().unwrap()
    }

    fn start(&'static self, dir: &Path, key: String, version: u64) -> RunningCommand {
        let file = dir.with_file_name(&key);
        std::fs::write(&file, self.file.replace("KEY", &key)).unwrap();

        let fill_in = |word: &str| match word {
            "VERSION" => version.to_string(),
            "BEFORE" => (version - 1).to_string(),
            "FILE" => file.display().to_string(),
            word => word.replace("KEY", &key),
        };
        let mut command = raftmap_command(&[self.subcommand(), "--timeout", TIMEOUT, "--dir"]);
        command.arg(dir).args(self.line.split(' ').skip(1).map(fill_in));
        RunningCommand { row: self, process: RunningProcess::start(&mut command), key, file }
    }
}

impl RunningCommand {
    pub(super) fn line_if_running(&mut self) -> Option<&'static str> {
        (!self.process.has_ended()).then_some(self.row.line)
    }

    /// Waits for the end of the command, and checks its output and its key in `map`.
    pub(super) fn check(self, map: &Map, round: &str) {
        let CommandRow { line, value, check, .. } = *self.row;
        let output = self.process.wait_output();
        assert_eq!(output.code, Some(0), "{round}: {line}: {output:?}");

        let found = map.get(&self.key).unwrap().map(|found| found.value);
        assert_eq!(found.as_deref(), value.map(str::as_bytes), "{round}: {line}");
        check(&output, &self.file);
    }
}
