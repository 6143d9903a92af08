//! A file or directory given as a backup or a data directory is either read or identified, and is not reported as damaged.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use raftmap::blocking::Map;
use support::{Ended, free_address, raftmap};

const CHECK: &str = "backup --check";
const EXPORT: &str = "export --from";
const RESTORE: &str = "restore --dir new --id 1 --listen 127.0.0.1:7001 --from";

/// A folder with the data directory `data/1` and its backup `map.backup`, of several chunks.
struct Folder(tempfile::TempDir);

impl Folder {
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

    fn backup(&self) -> Vec<u8> {
        fs::read(self.path("map.backup")).unwrap()
    }

    fn command(&self, words: &str) -> Command {
        let mut command = raftmap(&words.split(' ').collect::<Vec<_>>());
        command.current_dir(self.0.path());
        command
    }

    fn run(&self, words: &str) -> Ended {
        Ended::run(&mut self.command(words))
    }

    fn run_on(&self, words: &str, bytes: &[u8]) -> Ended {
        fs::write(self.path("given"), bytes).unwrap();
        self.run(&format!("{words} given"))
    }

    fn feed(&self, words: &str, bytes: &[u8]) -> Ended {
        let mut command = self.command(words);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _may_be_refused_early = child.stdin.take().unwrap().write_all(bytes);
        Ended::of(child.wait_with_output().unwrap())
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
fn names(ended: Ended, code: i32, words: &str) {
    let ended = ended.code(code);
    assert!(ended.stderr.contains(words), "{words}: {ended:?}");
    for wrong in ["damaged", "rebuil", "acknowledged", "delete", "in use"] {
        assert!(!ended.stderr.contains(wrong), "{wrong}: {ended:?}");
    }
}

#[test]
fn a_backup_is_read_through_pipes_and_gzip() {
    let folder = Folder::new();
    let (plain, packed) = (folder.backup(), gzip(&folder.backup()));
    assert!(Command::new("mkfifo").arg(folder.path("fifo")).status().unwrap().success());
    for (words, code) in [(CHECK, 0), (EXPORT, 0), (RESTORE, 2)] {
        let words = format!("--json {words}");
        let (fifo, bytes) = (folder.path("fifo"), plain.clone());
        std::thread::spawn(move || fs::write(fifo, bytes));
        for ended in [
            folder.run(&format!("{words} fifo")),
            folder.run_on(&words, &packed),
            folder.feed(&format!("{words} /dev/stdin"), &plain),
            folder.feed(&format!("{words} -"), &packed),
        ] {
            assert!(ended.code(code).text().contains("\"pairs\":1"), "{words}");
        }
    }
    names(folder.run_on(CHECK, &packed[..packed.len() - 1]), 1, "gzip");
}

#[test]
fn a_file_that_is_no_backup_is_refused_with_its_actual_kind() {
    let folder = Folder::new();
    let export = folder.run("export --from map.backup").code(0).stdout;
    let converted = folder.backup().split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]);
    for (bytes, code, words) in [
        (&b"age-encryption.org/v1\n-> X25519"[..], 5, "encrypted with age"),
        (&export, 5, "an export"),
        (&gzip(&export), 5, "an export"),
        (&converted, 1, "CRLF"),
        (&gzip(&converted), 1, "CRLF"),
        (b"", 1, "is empty"),
    ] {
        names(folder.run_on(CHECK, bytes), code, words);
        names(folder.feed("export --from -", bytes), code, words);
        names(folder.run_on(&format!("{RESTORE} map.backup"), bytes), 5, words);
    }
    names(folder.run("backup --check data/1"), 5, "raftmap log verify");
    names(folder.run("log verify --dir map.backup"), 5, "raftmap backup --check");
}

#[test]
fn a_directory_that_is_no_data_directory_is_refused_with_its_kind_and_left_unchanged() {
    let folder = Folder::new();
    folder.run("cert new-cluster --out secrets").code(0);
    symlink("unmounted", folder.path("link")).unwrap();
    let serve = format!("serve --exit-with-stdin --id 1 --listen {} --dir", free_address());
    for (path, words) in [
        ("data", "data directories (1)"),
        ("secrets", "certificates"),
        ("link", "link to unmounted"),
        ("data/1/NODE", "one file of a data directory"),
    ] {
        for command in [CHECK, EXPORT, RESTORE, "log verify --dir", "log dump --dir"] {
            names(folder.run(&format!("{command} {path}")), 5, words);
        }
        let mut serve = folder.command(&format!("{serve} {path}"));
        let mut child = serve.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // The end of its standard input stops a node that has started by mistake.
        let (input, mut stderr) = (child.stdin.take(), child.stderr.take().unwrap());
        let mut first = [0; 9];
        stderr.read_exact(&mut first).unwrap();
        drop(input);
        let rest = std::io::read_to_string(stderr).unwrap();
        assert!(child.wait().unwrap().code() == Some(5) && rest.contains(words), "{path}: {rest}");
    }
    assert_eq!(fs::read_dir(folder.path("data")).unwrap().count(), 1);
}

#[test]
fn check_tells_a_damaged_backup_from_a_backup_of_a_newer_format() {
    let folder = Folder::new();
    let mut bytes = folder.backup();
    bytes[100_000] ^= 1;
    let damaged = folder.run_on(CHECK, &bytes).code(1).stderr;
    assert!(damaged.contains("damaged") && !damaged.contains("member"), "{damaged}");

    let mut later = folder.backup();
    let end = usize::from(u16::from_le_bytes([later[12], later[13]])) - 4;
    later[8] = 9;
    let crc = crc32fast::hash(&later[..end]);
    later[end..end + 4].copy_from_slice(&crc.to_le_bytes());
    later.extend(b"a longer trailer");
    for words in [CHECK, EXPORT, RESTORE] {
        names(folder.run_on(words, &later), 5, "version");
    }
}

#[test]
fn a_data_directory_is_exported_unless_it_is_damaged() {
    let folder = Folder::new();
    assert!(folder.run("export --from data/1").code(0).text().contains("\"later\""));
    fs::write(folder.path("data/1/NODE"), [7; 64]).unwrap();
    assert!(folder.run("export --from data/1").code(1).stdout.is_empty());
}

#[test]
fn a_restore_dry_run_refuses_the_same_inputs_as_a_real_restore() {
    let folder = Folder::new();
    let dry = |words: &str| folder.run(&format!("restore --id 1 --from map.backup {words}"));
    assert!(
        dry("data/1 ./data/1/ --dir new --listen 127.0.0.1:7001").code(2).stderr.contains("say --accept")
    );
    names(dry("--dir new --listen 0.0.0.0:7001"), 2, "--advertise");
    names(dry("--dir data/1 --listen 127.0.0.1:7001"), 5, "has a log");
    names(dry("--dir map.backup/new --listen 127.0.0.1:7001"), 5, "Not a directory");
    assert!(!folder.path("new").exists());
}

/// Root is refused nothing, so as root the command runs as another user.
#[test]
fn a_permission_error_on_a_file_names_its_owner() {
    const OTHER: u32 = 65_534;
    let folder = Folder::new();
    let own = folder.0.path().metadata().unwrap().uid();
    let program = folder.path("raftmap");
    let built = raftmap(&[]).get_program().to_owned();
    // The other user may be unable to reach the build's folder.
    if fs::hard_link(&built, &program).is_err() {
        assert!(Command::new("cp").arg(&built).arg(&program).status().unwrap().success());
    }
    let run = |words: &str| {
        let mut command = Command::new(&program);
        command.args(words.split(' ')).current_dir(folder.0.path());
        Ended::run(if own == 0 { command.uid(OTHER).gid(OTHER) } else { &mut command })
    };
    let permit =
        |name, mode| fs::set_permissions(folder.path(name), fs::Permissions::from_mode(mode)).unwrap();
    permit("", 0o755);
    permit("data/1/NODE", 0);
    permit("map.backup", 0);
    for words in ["log verify --dir data/1", "export --from data/1", "backup --check map.backup"] {
        names(run(words), 5, &format!("uid {own}"));
    }
    if own == 0 {
        fs::create_dir(folder.path("service")).unwrap();
        chown(folder.path("service"), Some(OTHER), Some(OTHER)).unwrap();
        let restore = "restore --from map.backup --dir service/a/b --id 1 --listen 127.0.0.1:7001";
        folder.run(&format!("{restore} --accept-lost-writes")).code(0);
        run("log verify --dir service/a/b").code(0);
        assert_eq!(folder.path("service/a").metadata().unwrap().uid(), OTHER);
    }
}
