//! The calls of the command on the directory of a private map: beside the program that shares it, and without one.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{CommandOutput, Program, RunningProcess, TIMEOUT, raftmap_command};

pub(crate) fn command(dir: &Path, timeout: &str, args: &[&str]) -> std::process::Command {
    let mut command = raftmap_command(&args[..1]);
    command.arg("--dir").arg(dir).args(["--timeout", timeout]).args(&args[1..]);
    command
}

pub(crate) fn call(dir: &Path, args: &[&str]) -> CommandOutput {
    CommandOutput::run(&mut command(dir, TIMEOUT, args))
}

/// A call that waits in vain.
fn refusal(dir: &Path, args: &[&str], code: i32) -> String {
    CommandOutput::run(&mut command(dir, "2s", args)).expect_code(code).stderr
}

fn share(dir: &Path) -> Map {
    Map::open_with(dir, OpenOptions::new().shared()).unwrap()
}

#[test]
fn short_calls_work_beside_the_program_and_without_it() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let [backup, export] = ["backup", "export"].map(|name| home.path().join(name).display().to_string());
    let mut program = Some(share(&dir));
    for (round, host) in
        [("1", format!("process {} hosts it", std::process::id())), ("2", "no process hosts it".into())]
    {
        call(&dir, &["put", "color", round]).expect_code(0);
        assert_eq!(call(&dir, &["get", "color"]).stdout_text(), round);
        assert_eq!(call(&dir, &["add", "runs", "1"]).stdout_text().trim(), round);
        assert_eq!(call(&dir, &["scan", ""]).stdout_text().lines().count(), 2);
        std::fs::write(&export, call(&dir, &["export"]).expect_code(0).stdout).unwrap();
        call(&dir, &["delete", "color"]).expect_code(0);
        call(&dir, &["get", "color"]).expect_code(1);
        call(&dir, &["import", &export]).expect_code(0);
        assert_eq!(call(&dir, &["backup", "--out", &backup, "--json"]).expect_code(0).json()["pairs"], 2);
        std::fs::write(&backup, call(&dir, &["backup", "--out", "-"]).expect_code(0).stdout).unwrap();
        support::run(&["backup", "--check", &backup]).expect_code(0);
        call(&dir, &["quota"]).expect_code(0);
        let status = call(&dir, &["status"]).expect_code(0);
        assert!(
            status.stdout_text().contains(&host) && status.stdout_text().contains("2 pairs"),
            "{status:?}"
        );
        call(&dir, &["status", "--ready", "--json"]).expect_code(if program.is_some() { 0 } else { 1 });
        drop(program.take());
    }
}

#[test]
fn watch_and_lock_need_a_host_and_follow_it() {
    let dir = tempfile::tempdir().unwrap();
    let first = share(dir.path());
    let watch = RunningProcess::start(&mut command(dir.path(), TIMEOUT, &["watch", "", "--after", "0"]));
    first.put("before", "").unwrap();
    watch.wait_for_line("put\tbefore");
    first.crash();
    let second = share(dir.path());
    second.put("after", "").unwrap();
    watch.wait_for_line("put\tafter");
    assert_eq!(call(dir.path(), &["lock", "job", "--", "echo", "ran"]).expect_code(0).stdout_text(), "ran\n");
    drop(watch);
    second.close().unwrap();
    for args in [&["watch", ""][..], &["lock", "job", "--", "true"]] {
        assert!(refusal(dir.path(), args, 4).contains("no process shares the map"));
    }
}

#[test]
fn a_wrong_path_and_an_unshared_program_are_named_and_nothing_is_created() {
    let dir = tempfile::tempdir().unwrap();
    assert!(refusal(&dir.path().join("typo"), &["put", "a", "b"], 2).contains("there is no map"));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    let _alone = Map::open(dir.path()).unwrap();
    assert!(refusal(dir.path(), &["get", "a"], 5).contains("OpenOptions::shared"));
    assert!(refusal(dir.path(), &["get", "a", "--servers", "127.0.0.1:1"], 2).contains("give one of them"));
}

#[test]
fn a_call_without_the_program_keeps_its_ttls_on_the_wall_clock() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Map::open_with(dir.path(), OpenOptions::new()).unwrap();
    open().put_for("token", "", Duration::from_secs(2)).unwrap();
    call(dir.path(), &["put", "other", ""]).expect_code(0);
    support::pause_blocking(Duration::from_secs(2));
    call(dir.path(), &["get", "token"]).expect_code(1);
    assert!(open().get("token").unwrap().is_none());
}

/// Only root can give files away. For any other user, the write is refused because the files are read-only.
#[test]
fn a_call_by_another_user_than_the_owner_leaves_the_files_as_they_are() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let dir = tempfile::tempdir().unwrap();
    Map::open(dir.path()).unwrap().put("key", "value").unwrap();
    let paths = || Vec::from_iter(dir.path().read_dir().unwrap().map(|file| file.unwrap().path()));
    for path in paths() {
        match rustix::process::geteuid().is_root() {
            true => std::os::unix::fs::chown(path, Some(65_534), None).unwrap(),
            false => std::fs::set_permissions(path, PermissionsExt::from_mode(0o400)).unwrap(),
        }
    }
    let files = || {
        let state =
            |path: std::path::PathBuf| (path.metadata().unwrap().uid(), std::fs::read(&path).unwrap(), path);
        std::collections::BTreeSet::from_iter(paths().into_iter().map(state))
    };
    let before = files();
    assert_eq!(call(dir.path(), &["get", "key"]).stdout_text(), "value");
    assert!(refusal(dir.path(), &["put", "key", "other"], 4).contains("only the owner"));
    let opened = Map::open_with(dir.path(), OpenOptions::new().shared().lock_timeout(Duration::ZERO));
    assert!(matches!(opened, Err(raftmap::errors::StartError::NoHost { .. })), "{opened:?}");
    assert!(files() == before);
}

#[test]
fn the_workers_of_the_example_share_a_counter_and_elect_a_successor() {
    let dir = tempfile::tempdir().unwrap();
    let start = || RunningProcess::start(Program::example("workers").command().arg(dir.path()));
    let first = start();
    first.wait_for_line("ran the job: run 1");
    let second = start();
    second.wait_for_line("served request");
    drop(first);
    second.wait_for_line("is elected");
}

#[test]
fn a_short_torture_of_two_sharing_processes_passes() {
    let report = support::run(&["torture", "--shared", "--clients", "2", "--minutes", "0.2", "--json"])
        .expect_code(0)
        .json();
    assert!(report["counts"]["hosts_killed"].as_u64() >= Some(1), "{report}");
    for name in
        ["idle_forks_that_outlived_their_host", "forks_that_worked", "commands_that_wrote", "slow_exports"]
    {
        assert!(report["counts"][name].as_u64() >= Some(1), "{report}");
    }
    assert_eq!(
        report["counts"]["reads_from_a_view"].as_u64() >= Some(1),
        cfg!(target_os = "linux"),
        "{report}"
    );
}

/// The export waits at a full pipe, while the map changes and gets another host.
#[test]
fn an_export_is_of_one_moment_whatever_happens_while_it_prints() {
    let dir = tempfile::tempdir().unwrap();
    let [host, heir] = [(); 2].map(|()| share(dir.path()));
    host.load((0..300).map(|number| (format!("{number:03}"), "old ".repeat(2_500)))).unwrap();

    let mut export = command(dir.path(), TIMEOUT, &["export"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().contains("old"));
    host.crash();
    heir.load((0..301).map(|number| (format!("{number:03}"), "new"))).unwrap();

    let rest = Vec::from_iter(lines);
    assert!(export.wait().unwrap().success());
    assert_eq!((rest.len(), rest.iter().filter(|line| line.contains("old")).count()), (300, 299));
}

#[test]
fn an_export_has_the_ttls_of_now_and_needs_no_room_for_a_copy() {
    const TTL: Duration = Duration::from_secs(3_600);
    const IDLE_TIME: Duration = Duration::from_millis(1_500);
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap();
    map.put_for("key", "value", TTL).unwrap();
    support::pause_blocking(IDLE_TIME);

    for (temporary, has_note) in [(std::env::temp_dir(), false), (dir.path().join("absent"), true)] {
        let mut export = command(dir.path(), TIMEOUT, &["export"]);
        let output = CommandOutput::run(export.env("TMPDIR", temporary)).expect_code(0);
        assert_eq!(output.stderr.contains("page by page"), has_note, "{output:?}");

        let pair: serde_json::Value =
            serde_json::from_str(output.stdout_text().lines().next().unwrap()).unwrap();
        assert!(Duration::from_millis(pair["for_ms"].as_u64().unwrap()) < TTL - IDLE_TIME / 2, "{output:?}");
    }
}

#[test]
fn a_copy_of_hard_links_is_refused_for_its_links_and_a_real_copy_of_it_opens() {
    let mut node = support::SingleNode::start(&[]);
    node.call(&["put", "color", "green"]).expect_code(0);
    let [original, linked, real] = ["data", "linked", "real"].map(|name| node.dir.path().join(name));
    node.node.kill();
    support::link_dir(&original, &linked);
    let _holder = Map::open(&original).unwrap();

    let open_error =
        |dir| Map::open_with(dir, OpenOptions::new().lock_timeout(Duration::ZERO)).unwrap_err().to_string();
    let verified = support::run(&["log", "verify", "--dir", linked.to_str().unwrap()]).stderr;
    for message in [open_error(&linked), verified] {
        assert!(message.contains("by links") && message.contains("cp -aL"), "{message}");
    }
    assert!(!open_error(&original).contains("by links"));

    assert!(std::process::Command::new("cp").arg("-aL").args([&linked, &real]).status().unwrap().success());
    assert_eq!(call(&real, &["get", "color"]).expect_code(0).stdout_text(), "green");
}

#[test]
fn get_and_delete_find_a_typed_key_by_the_name_in_its_error() {
    let home = tempfile::tempdir().unwrap();
    let map = share(home.path());
    let (user, sale) = (300, ("köln".to_owned(), -2, "a/b".to_owned()));
    map.typed::<u64, bool>("users").put(&user, &true).unwrap();
    map.typed::<(String, i16, String), bool>("shop/sales").put(&sale, &true).unwrap();
    let errors = [
        map.typed::<u64, u8>("users").get(&user).unwrap_err(),
        map.typed::<(String, i16, String), u8>("shop/sales").get(&sale).unwrap_err(),
    ];

    for absent in ["users/301", "users/many", "shop/sales/köln"] {
        call(home.path(), &["get", absent]).expect_code(1);
    }
    for error in errors.map(|error| error.to_string()) {
        let name = error.split('`').nth(1).unwrap();
        assert_eq!(call(home.path(), &["get", name]).expect_code(0).stdout_text(), "true");
        call(home.path(), &["delete", name]).expect_code(0);
    }
    assert_eq!(map.len().unwrap(), 0);
}
