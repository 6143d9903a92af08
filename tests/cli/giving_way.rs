//! The command on a private map that no program has open: it keeps no program out, and shows what a guest would see.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::storage::os::lock_holder;
use raftmap::{Keys, OpenOptions};
use support::{
    CommandOutput, DEADLINE, RunningProcess, TIMEOUT, eventually_blocking, noise, raftmap_command,
};

use crate::dir::{call, command};

const PAIRS: u32 = 2_000;
const HOUR: Duration = Duration::from_secs(3_600);

/// Makes a map in tables whose export and whose log's dump are each far more than a pipe holds.
fn fill(dir: &Path) {
    let map = Map::open_with(dir, OpenOptions::new().memory(2 << 20)).unwrap();
    map.load((0..PAIRS).map(|number| (format!("key/{number:04}"), noise(number, 1_000)))).unwrap();
    map.close().unwrap();
    assert!(
        dir.read_dir().unwrap().any(|file| file.unwrap().file_name().to_string_lossy().starts_with("table-"))
    );
}

/// Starts `command`, and returns once it has begun to print. It then waits for its reader.
fn start_unread(command: &mut Command) -> Child {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn finish(child: Child) -> CommandOutput {
    CommandOutput::from_output(child.wait_with_output().unwrap())
}

#[test]
fn an_export_that_is_not_read_keeps_no_program_out_and_stays_of_its_moment() {
    for options in [OpenOptions::new(), OpenOptions::new().shared()] {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path());
        let mut exports = [
            start_unread(&mut command(dir.path(), TIMEOUT, &["export"])),
            start_unread(raftmap_command(&["export", "--from"]).arg(dir.path())),
        ];

        // The program replaces every file that the exports still have to read.
        let program = Map::open_with(dir.path(), options.lock_timeout(Duration::ZERO)).unwrap();
        program.delete_all(Keys::prefix("key/")).unwrap();
        program.compact().unwrap();

        assert!(exports.iter_mut().all(|export| export.try_wait().unwrap().is_none()));
        for export in exports {
            let output = finish(export).expect_code(0);
            assert_eq!(output.stdout_text().matches("key/").count(), PAIRS as usize);
        }
    }
}

#[test]
fn a_scan_and_an_export_without_a_copy_stay_of_their_moment_beside_a_host() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let host = Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap();
    host.put_for("key/last", "of the moment", HOUR).unwrap();
    let calls = [&["scan", "key/"][..], &["scan", "key/", "--json-lines"], &["export"]];
    let readers = calls.map(|args| {
        start_unread(command(dir.path(), TIMEOUT, args).env("TMPDIR", dir.path().join("absent")))
    });

    host.delete("key/last").unwrap();
    for (reader, has_ttls) in readers.into_iter().zip([false, true, true]) {
        let text = String::from_utf8_lossy(&finish(reader).expect_code(0).stdout).into_owned();
        let last = text.lines().rfind(|line| line.contains("key/")).unwrap();
        assert!(last.contains("of the moment") && last.contains("for_ms") == has_ttls, "{last}");
    }
}

#[test]
fn a_scan_goes_on_by_itself_when_the_last_host_has_closed() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let host = Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap();
    let scan = start_unread(&mut command(dir.path(), TIMEOUT, &["scan", "key/"]));
    host.close().unwrap();
    assert_eq!(finish(scan).expect_code(0).stdout.split(|byte| *byte == b'\n').count(), PAIRS as usize + 1);
}

#[test]
fn no_write_of_a_command_is_left_in_doubt_by_programs_that_do_not_share_the_map() {
    let source = tempfile::tempdir().unwrap();
    let lines = source.path().join("lines").display().to_string();
    let line = |number| format!("{{\"key\":\"key/{number:05}\",\"value\":\"value\"}}\n");
    std::fs::write(&lines, String::from_iter((0..6_000).map(line))).unwrap();
    let dir = tempfile::tempdir().unwrap();
    Map::open(dir.path()).unwrap().close().unwrap();
    let mut import =
        RunningProcess::start(&mut command(dir.path(), TIMEOUT, &["import", "--partial", &lines]));

    // Each program starts as soon as the import writes again.
    let keys_in_log = || {
        let files = dir.path().read_dir().unwrap().flatten();
        let segments = files.filter(|file| file.file_name().to_string_lossy().starts_with("seg-"));
        let written = |bytes: Vec<u8>| bytes.windows(4).filter(|part| part == b"key/").count();
        segments.flat_map(|file| std::fs::read(file.path())).map(written).sum::<usize>()
    };
    for _ in 0..4 {
        let before = keys_in_log();
        eventually_blocking("a write", || (import.has_ended() || keys_in_log() != before).then_some(()));
        Map::open_with(dir.path(), OpenOptions::new().lock_timeout(DEADLINE)).unwrap().close().unwrap();
    }

    import.wait_output().expect_code(0);
    assert_eq!(Map::open(dir.path()).unwrap().len().unwrap(), 6_000);
}

#[test]
fn a_dump_that_is_not_read_keeps_no_program_out_and_says_that_one_has_come() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    // Each write is a frame or two of the log, and its line in JSON has more than a hundred bytes.
    for number in 0..700 {
        map.put(format!("key/{number}"), "value").unwrap();
    }
    map.crash();

    // A pipe holds 16 pages, which with large pages is the whole dump. The capacity of a socket can be set on every system.
    let (mut reader, writer) = UnixStream::pair().unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&writer, 8_192).unwrap();
    let mut dump = raftmap_command(&["log", "dump", "--json", "--dir"])
        .arg(dir.path())
        .stdout(OwnedFd::from(writer))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    reader.read_exact(&mut [0]).unwrap();

    let program = Map::open_with(dir.path(), OpenOptions::new().lock_timeout(Duration::ZERO)).unwrap();
    assert_eq!(program.len().unwrap(), 700);
    assert!(dump.try_wait().unwrap().is_none());
    let printed = std::io::read_to_string(reader).unwrap();
    let output = finish(dump).expect_code(5);
    assert!(format!("{printed}{}", output.stderr).contains("a program has opened"));
}

/// Each command either reads the files by itself, or is overtaken and asks the program, or finds the program at once.
#[test]
fn reads_are_right_while_programs_come_and_go() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let acknowledged = std::sync::atomic::AtomicI64::new(0);
    let ordering = std::sync::atomic::Ordering::SeqCst;
    Map::open(dir.path()).unwrap().add("runs", 0).unwrap();

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for _ in 0..15 {
                let least = acknowledged.load(ordering);
                let runs: i64 =
                    call(dir.path(), &["get", "runs"]).expect_code(0).stdout_text().parse().unwrap();
                assert!(runs >= least, "{runs} after {least}");
            }
        });
        while !reader.is_finished() {
            let program =
                Map::open_with(dir.path(), OpenOptions::new().shared().lock_timeout(DEADLINE)).unwrap();
            acknowledged.store(program.add("runs", 1).unwrap(), ordering);
            program.close().unwrap();
            support::pause_blocking(Duration::from_millis(30));
        }
    });
}

#[test]
fn an_import_that_awaits_its_input_gives_way_to_a_program_and_goes_on() {
    let source = tempfile::tempdir().unwrap();
    Map::open(source.path()).unwrap().put("imported", "yes").unwrap();
    let lines = call(source.path(), &["export"]).expect_code(0).stdout;

    for is_shared in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        Map::open(dir.path()).unwrap().close().unwrap();
        let mut import = command(dir.path(), TIMEOUT, &["import", "-"]);
        let mut import =
            import.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        eventually_blocking("the import has the map", || {
            (lock_holder(dir.path()) == Some(import.id())).then_some(())
        });

        // The program's own options count, and not those with which the command has run the map.
        let options = OpenOptions::new().lock_timeout(DEADLINE);
        let options = if is_shared { options.shared() } else { options };
        let program = Map::open_with(dir.path(), options.clone()).unwrap();
        assert_eq!(lock_holder(dir.path()), Some(std::process::id()));
        program.put("own", "yes").unwrap();

        // A shared program serves the import. After an unshared one, the command runs the map again.
        if !is_shared {
            program.clone().close().unwrap();
        }
        import.stdin.take().unwrap().write_all(&lines).unwrap();
        finish(import).expect_code(0);
        program.close().unwrap();
        assert_eq!(Map::open_with(dir.path(), options).unwrap().len().unwrap(), 2);
    }
}

#[test]
fn an_import_that_awaits_its_input_gives_way_to_a_program_that_writes() {
    let dir = tempfile::tempdir().unwrap();
    Map::open(dir.path()).unwrap().close().unwrap();
    let import = RunningProcess::start(command(dir.path(), TIMEOUT, &["import", "-"]).stdin(Stdio::piped()));
    eventually_blocking("the import has the map", || {
        (lock_holder(dir.path()) == Some(import.pid())).then_some(())
    });

    let options = OpenOptions::new().read_only().lock_timeout(std::time::Duration::from_millis(300));
    let refused = Map::open_with(dir.path(), options).unwrap_err().to_string();
    assert!(refused.contains("is in use"), "{refused}");

    let writer = Map::open_with(dir.path(), OpenOptions::new().lock_timeout(DEADLINE)).unwrap();
    assert_eq!(writer.len().unwrap(), 0);
}

/// A private map may share its directory with the files of its program.
#[test]
fn a_write_leaves_a_file_or_a_socket_alone_that_the_program_has_named_as_a_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("SOCKET");
    Map::open(dir.path()).unwrap().close().unwrap();

    std::fs::write(&path, "the program's").unwrap();
    call(dir.path(), &["add", "sum"]).expect_code(0);
    assert_eq!(std::fs::read(&path).unwrap(), b"the program's");

    std::fs::remove_file(&path).unwrap();
    let _listener = UnixListener::bind(&path).unwrap();
    assert_eq!(call(dir.path(), &["add", "sum"]).expect_code(0).stdout_text().trim(), "2");
    UnixStream::connect(&path).unwrap();
}

#[test]
fn commands_between_two_hosts_see_and_keep_the_claim_of_a_guest() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let backup = home.path().join("backup").display().to_string();
    let open = |options: OpenOptions| Map::open_with(&dir, options.lock_timeout(DEADLINE)).unwrap();
    let host = open(OpenOptions::new().shared());
    let worker = open(OpenOptions::new().guest());
    let _claim = worker.lease(HOUR).unwrap().claim("job", "worker").unwrap().unwrap();
    host.close().unwrap();

    assert_eq!(call(&dir, &["get", "job"]).expect_code(0).stdout_text(), "worker");
    assert_eq!(call(&dir, &["backup", "--out", &backup, "--json"]).expect_code(0).json()["pairs"], 1);
    call(&dir, &["put", "other", "value"]).expect_code(0);
    assert_eq!(call(&dir, &["scan", ""]).expect_code(0).stdout_text().lines().count(), 2);

    // Once no process is left, the next program would remove the claim.
    worker.crash();
    call(&dir, &["get", "job"]).expect_code(1);
}
