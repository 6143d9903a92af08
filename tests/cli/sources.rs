//! A file or directory given as a backup or a data directory is either read or identified, and is not reported as damaged.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use raftmap::blocking::Map;
use support::{CommandOutput, free_address, raftmap_command};

const CHECK_ARGS: &str = "backup --check";
const EXPORT_ARGS: &str = "export --from";
const RESTORE_ARGS: &str = "restore --dir new --id 1 --listen 127.0.0.1:7001 --from";

/// A folder with the data directory `data/1` and its backup `map.backup`, of several chunks.
struct BackupFixture(tempfile::TempDir);

impl BackupFixture {
    fn new() -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        let map = Map::open(folder.path("data/1")).unwrap();
        map.put("lines", "one line\n".repeat(20_000)).unwrap();
        map.backup(folder.path("map.backup")).unwrap();
        map.put("later", "value").unwrap();
        map.close().unwrap();
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn backup_bytes(&self) -> Vec<u8> {
        fs::read(self.path("map.backup")).unwrap()
    }

    fn command(&self, args: &str) -> Command {
        let mut command = raftmap_command(&args.split(' ').collect::<Vec<_>>());
        command.current_dir(self.0.path());
        command
    }

    fn run(&self, args: &str) -> CommandOutput {
        CommandOutput::run(&mut self.command(args))
    }

    fn run_on_file(&self, args: &str, bytes: &[u8]) -> CommandOutput {
        fs::write(self.path("given"), bytes).unwrap();
        self.run(&format!("{args} given"))
    }

    fn run_with_stdin(&self, args: &str, bytes: &[u8]) -> CommandOutput {
        let mut command = self.command(args);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _may_be_refused_early = child.stdin.take().unwrap().write_all(bytes);
        CommandOutput::from_output(child.wait_with_output().unwrap())
    }
}

/// A gzip member for each piece, with one stored block (RFC 1952 and 1951).
fn gzip(bytes: &[u8]) -> Vec<u8> {
    let member = |piece: &[u8]| {
        let (length, crc) = (piece.len() as u16, crc32fast::hash(piece).to_le_bytes());
        let (start, size) = (b"\x1f\x8b\x08\0\0\0\0\0\0\xff\x01", u32::from(length).to_le_bytes());
        [&start[..], &length.to_le_bytes(), &(!length).to_le_bytes(), piece, &crc, &size].concat()
    };
    bytes.chunks(50_000).flat_map(member).collect()
}

#[track_caller]
fn assert_fails_with(ended: CommandOutput, code: i32, expected: &str) {
    let ended = ended.expect_code(code);
    assert!(ended.stderr.contains(expected), "{expected}: {ended:?}");
    for wrong in ["damaged", "rebuil", "acknowledged", "delete", "in use"] {
        assert!(!ended.stderr.contains(wrong), "{wrong}: {ended:?}");
    }
}

#[test]
fn a_backup_is_read_through_pipes_and_gzip() {
    let folder = BackupFixture::new();
    let (plain, packed) = (folder.backup_bytes(), gzip(&folder.backup_bytes()));
    assert!(Command::new("mkfifo").arg(folder.path("fifo")).status().unwrap().success());
    for (args, code) in [(CHECK_ARGS, 0), (EXPORT_ARGS, 0), (RESTORE_ARGS, 2)] {
        let args = format!("--json {args}");
        let (fifo, bytes) = (folder.path("fifo"), plain.clone());
        std::thread::spawn(move || fs::write(fifo, bytes));
        for ended in [
            folder.run(&format!("{args} fifo")),
            folder.run_on_file(&args, &packed),
            folder.run_with_stdin(&format!("{args} /dev/stdin"), &plain),
            folder.run_with_stdin(&format!("{args} -"), &packed),
        ] {
            assert!(ended.expect_code(code).stdout_text().contains("\"pairs\":1"), "{args}");
        }
    }
    assert_fails_with(folder.run_on_file(CHECK_ARGS, &packed[..packed.len() - 1]), 1, "gzip");
    assert_fails_with(folder.run_on_file(CHECK_ARGS, &[&packed[..], &[0; 512]].concat()), 1, "`gzip -dc`");
}

#[test]
fn a_file_that_is_no_backup_is_refused_with_its_actual_kind() {
    let folder = BackupFixture::new();
    let export = folder.run("export --from map.backup").expect_code(0).stdout;
    let converted = folder.backup_bytes().split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]);
    for (bytes, code, args) in [
        (&b"age-encryption.org/v1\n-> X25519"[..], 5, "encrypted with age"),
        (&export, 5, "an export"),
        (&gzip(&export), 5, "an export"),
        (&converted, 1, "CRLF"),
        (&gzip(&converted), 1, "CRLF"),
        (b"", 1, "is empty"),
    ] {
        assert_fails_with(folder.run_on_file(CHECK_ARGS, bytes), code, args);
        assert_fails_with(folder.run_with_stdin("export --from -", bytes), code, args);
        assert_fails_with(folder.run_on_file(&format!("{RESTORE_ARGS} map.backup"), bytes), 5, args);
    }
    assert_fails_with(folder.run("backup --check data/1"), 5, "raftmap log verify");
    assert_fails_with(folder.run("log verify --dir map.backup"), 5, "raftmap backup --check");
}

#[test]
fn a_directory_that_is_no_data_directory_is_refused_with_its_kind_and_left_unchanged() {
    let folder = BackupFixture::new();
    folder.run("cert new-cluster --out secrets").expect_code(0);
    symlink("unmounted", folder.path("link")).unwrap();
    let serve = format!("serve --exit-with-stdin --id 1 --listen {} --dir", free_address());
    for (path, expected) in [
        ("data", "data directories (1)"),
        ("secrets", "certificates"),
        ("link", "link to unmounted"),
        ("data/1/NODE", "one file of a data directory"),
    ] {
        for command in [CHECK_ARGS, EXPORT_ARGS, RESTORE_ARGS, "log verify --dir", "log dump --dir"] {
            assert_fails_with(folder.run(&format!("{command} {path}")), 5, expected);
        }
        let mut serve = folder.command(&format!("{serve} {path}"));
        let mut child = serve.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // The end of its standard input stops a node that has started by mistake.
        let (input, mut stderr) = (child.stdin.take(), child.stderr.take().unwrap());
        let mut first = [0; 9];
        stderr.read_exact(&mut first).unwrap();
        drop(input);
        let rest = std::io::read_to_string(stderr).unwrap();
        assert!(child.wait().unwrap().code() == Some(5) && rest.contains(expected), "{path}: {rest}");
    }
    assert_eq!(fs::read_dir(folder.path("data")).unwrap().count(), 1);
}

#[test]
fn check_tells_a_damaged_backup_from_a_backup_of_a_newer_format() {
    let folder = BackupFixture::new();
    let mut bytes = folder.backup_bytes();
    bytes[100_000] ^= 1;
    let damaged = folder.run_on_file(CHECK_ARGS, &bytes).expect_code(1).stderr;
    assert!(damaged.contains("damaged") && !damaged.contains("member"), "{damaged}");

    let mut later = folder.backup_bytes();
    let end = usize::from(u16::from_le_bytes([later[12], later[13]])) - 4;
    later[8] = 9;
    let crc = crc32fast::hash(&later[..end]);
    later[end..end + 4].copy_from_slice(&crc.to_le_bytes());
    later.extend(b"a longer trailer");
    for args in [CHECK_ARGS, EXPORT_ARGS, RESTORE_ARGS] {
        assert_fails_with(folder.run_on_file(args, &later), 5, "version");
    }
}

#[test]
fn a_data_directory_is_exported_unless_damage_has_cost_it_a_write() {
    let folder = BackupFixture::new();
    assert!(folder.run("export --from data/1").expect_code(0).stdout_text().contains("\"later\""));
    fs::write(folder.path("data/1/NODE"), [7; 64]).unwrap();
    let whole = folder.run("export --from data/1").expect_code(0);
    assert!(whole.stdout_text().contains("\"later\"") && whole.stderr.contains("NODE"), "{whole:?}");

    // Without the end of its log, any pair may be outdated.
    for file in fs::read_dir(folder.path("data/1")).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&file).unwrap_or_default();
        if let Some(later) = bytes.windows(5).position(|key| key == b"later") {
            bytes[later..].fill(0);
            fs::write(file, bytes).unwrap();
        }
    }
    for args in ["export --from data/1", "export --from data/1 --skip-damaged"] {
        assert!(folder.run(args).expect_code(1).stdout.is_empty());
    }
}

#[test]
fn a_restore_dry_run_refuses_the_same_inputs_as_a_real_restore() {
    let folder = BackupFixture::new();
    let dry = |args: &str| folder.run(&format!("restore --id 1 --from map.backup {args}"));
    assert!(
        dry("data/1 ./data/1/ --dir new --listen 127.0.0.1:7001")
            .expect_code(2)
            .stderr
            .contains("say --accept")
    );
    assert_fails_with(dry("--dir new --listen 0.0.0.0:7001"), 2, "--advertise");
    assert_fails_with(dry("--dir data/1 --listen 127.0.0.1:7001"), 5, "has a log");
    assert_fails_with(dry("--dir map.backup/new --listen 127.0.0.1:7001"), 5, "Not a directory");
    assert!(!folder.path("new").exists());
}

/// Root is refused nothing, so as root the command runs as another user.
#[test]
fn a_permission_error_on_a_file_names_its_owner() {
    const OTHER_UID: u32 = 65_534;
    let folder = BackupFixture::new();
    let own = folder.0.path().metadata().unwrap().uid();
    let program = folder.path("raftmap");
    let built = raftmap_command(&[]).get_program().to_owned();
    // The other user may be unable to reach the build's folder.
    if fs::hard_link(&built, &program).is_err() {
        assert!(Command::new("cp").arg(&built).arg(&program).status().unwrap().success());
    }
    let run = |args: &str| {
        let mut command = Command::new(&program);
        command.args(args.split(' ')).current_dir(folder.0.path());
        CommandOutput::run(if own == 0 { command.uid(OTHER_UID).gid(OTHER_UID) } else { &mut command })
    };
    let permit =
        |name, mode| fs::set_permissions(folder.path(name), fs::Permissions::from_mode(mode)).unwrap();
    permit("", 0o755);
    permit("data/1/NODE", 0);
    permit("map.backup", 0);
    for args in ["log verify --dir data/1", "export --from data/1", "backup --check map.backup"] {
        assert_fails_with(run(args), 5, &format!("uid {own}"));
    }
    if own == 0 {
        fs::create_dir(folder.path("service")).unwrap();
        chown(folder.path("service"), Some(OTHER_UID), Some(OTHER_UID)).unwrap();
        let restore = "restore --from map.backup --dir service/a/b --id 1 --listen 127.0.0.1:7001";
        folder.run(&format!("{restore} --accept-lost-writes")).expect_code(0);
        run("log verify --dir service/a/b").expect_code(0);
        assert_eq!(folder.path("service/a").metadata().unwrap().uid(), OTHER_UID);
    }
}
