//! Keys, passwords and the secret in the hands of someone who slips: no output holds their content, advice names the files that
//! the reader has, and a revocation that would have no effect is refused.

use std::error::Error;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmap::net::identity::{self, Authority, Identity, hide_private_keys};
use raftmap::redis;
use support::{CommandOutput, SingleNode, raftmap_command};

const PASSWORD: &str = "xq7-Zebra-under-9-moons";
/// Output leaks a key if it has this many of the key's bytes in a row, in any notation.
const LEAKED_BYTES_MIN: usize = 10;

/// A folder with the secret `secret`, and the certificate directory `node` that was issued from it.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        identity::new_cluster(&folder.path("secret")).unwrap();
        identity::issue_node(&folder.path("secret"), 1, &folder.path("node")).unwrap();
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Writes a file that only its owner can read, and creates its directory.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Creates the private map `map`, for commands that open one before they read their input.
    fn with_map(self) -> Self {
        raftmap::blocking::Map::open(self.path("map")).unwrap().close().unwrap();
        self
    }

    fn command(&self, args: &str) -> Command {
        let mut command = raftmap_command(&args.split(' ').collect::<Vec<_>>());
        command.current_dir(self.0.path());
        command
    }

    fn run(&self, args: &str) -> CommandOutput {
        CommandOutput::run(&mut self.command(args))
    }
}

fn base64_of_key(pem: &str) -> String {
    pem.lines().filter(|line| !line.starts_with("-----")).collect()
}

/// Returns the forms of a key that are still text, and so can also be an argument.
fn spoiled_texts(pem: &str) -> Vec<String> {
    let lines: Vec<&str> = pem.lines().collect();
    let (begin, end) = (lines[0], lines[lines.len() - 1]);
    let body = lines[1..lines.len() - 1].join("\n");
    vec![
        pem.into(),
        lines.join(" "),
        lines.concat(),
        lines.join("\\n"),
        lines.join("\\r\\n"),
        lines.join("\r\n"),
        lines.join("\r"),
        lines.join("\n    "),
        format!("\u{feff}{pem}"),
        format!("{pem:?}"),
        format!("'{pem}'"),
        format!("{begin} {body}\n{end}\n"),
        format!("{begin}\n{body}"),
        format!("{body}\n{end}"),
        format!("{begin}\n{pem}{end}\n"),
        format!("{begin}\n{body}!\n{end}\n"),
        format!("{begin}\n{}:\n\n{body}\n{end}\n", lines[2]),
        pem[..pem.len() * 2 / 3].into(),
        lines.join(" ")[..pem.len() * 2 / 3].into(),
        pem.replace("END PRIVATE", "END EC PRIVATE"),
        pem.replace("PRIVATE KEY", "CERTIFICATE"),
        pem.replace("-----", "----"),
        STANDARD.encode(pem),
        base64_of_key(pem),
        body,
    ]
}

fn spoiled_files(pem: &str) -> Vec<Vec<u8>> {
    let utf16 = |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{pem}").encode_utf16().flat_map(bytes).collect();
    let der = STANDARD.decode(base64_of_key(pem)).unwrap();
    let binary = [der, utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
    spoiled_texts(pem).into_iter().map(String::into_bytes).chain(binary).collect()
}

/// Finds parts of one key or password in output.
struct LeakDetector(std::collections::HashSet<Vec<u8>>);

impl LeakDetector {
    fn of(forms: &[&[u8]]) -> Self {
        let hex = |bytes: &[u8]| bytes.iter().flat_map(|byte| format!("{byte:02x}").into_bytes()).collect();
        let parts = forms.iter().flat_map(|form| form.windows(LEAKED_BYTES_MIN));
        Self(parts.flat_map(|part| [part.to_vec(), hex(part)]).collect())
    }

    fn of_key(pem: &str) -> Self {
        let body = base64_of_key(pem);
        let der = STANDARD.decode(&body).unwrap();

        // The first 36 bytes are the same in all keys, and the last 70 are the public key.
        let private = &der[36..der.len() - 70];
        Self::of(&[body.as_bytes(), STANDARD.encode(pem).as_bytes(), private])
    }

    #[track_caller]
    fn assert_absent(&self, output: &str) {
        let words = || output.split(|next: char| !next.is_ascii_alphanumeric());
        let numbers = |radix| {
            let parse = |word: &str| {
                u8::from_str_radix(word.trim_start_matches("0x").trim_start_matches('x'), radix).ok()
            };
            words().filter_map(parse).collect::<Vec<u8>>()
        };
        for bytes in [output.into(), output.to_lowercase().into_bytes(), numbers(10), numbers(16)] {
            let mut parts = bytes.windows(LEAKED_BYTES_MIN).chain(bytes.windows(2 * LEAKED_BYTES_MIN));
            assert!(!parts.any(|part| self.0.contains(part)), "a key or a password is in: {output}");
        }
    }

    /// Checks everything that a program could print of a result.
    #[track_caller]
    fn check_result(&self, result: Result<impl std::fmt::Debug, impl Error + 'static>) {
        self.assert_absent(&format!("{result:?}"));
        if let Err(error) = result {
            self.assert_absent(&raftmap::chain(&error));
        }
    }

    #[track_caller]
    fn check_command(&self, command: &mut Command) {
        self.assert_absent(&format!("{:?}", CommandOutput::run(command)));
    }

    /// Gives `path` to every function of the library that reads a key or a password.
    fn check_library(&self, path: &Path) {
        self.check_result(Identity::load(path));
        self.check_result(Authority::load(path));
        self.check_result(identity::show(path));
        self.check_result(identity::tcp::TcpTls::load(path));
        self.check_result(redis_options(path).validate());
    }
}

fn redis_options(password_file: &Path) -> redis::Options {
    let mut options = redis::Options::new(([127, 0, 0, 1], 0).into());
    options.password_file = Some(password_file.into());
    options
}

#[test]
fn the_leak_detector_finds_a_key_in_every_notation() {
    let key = Folder::new().read("node/key.pem");
    let der = STANDARD.decode(base64_of_key(&key)).unwrap();
    let hex: String = der.iter().map(|byte| format!("{byte:02X}")).collect();
    for output in [format!("{key:?}"), format!("{:?}", key.as_bytes()), format!("{der:#x?}"), hex] {
        assert!(std::panic::catch_unwind(|| LeakDetector::of_key(&key).assert_absent(&output)).is_err());
    }
}

#[test]
fn a_spoiled_key_in_any_file_of_an_identity_stays_out_of_errors() {
    let folder = Folder::new();
    for (dir, key, files) in [
        ("node", "node/key.pem", &["node/key.pem", "node/cert.pem", "node/ca.pem"][..]),
        ("secret", "secret/ca-key.pem", &["secret/ca-key.pem", "secret/ca.pem"]),
    ] {
        let key = folder.read(key);
        let detector = LeakDetector::of_key(&key);
        for file in files {
            let intact = folder.read(file);
            for spoiled in spoiled_files(&key) {
                folder.write(file, spoiled);
                detector.check_library(&folder.path(dir));
                detector.check_library(&folder.path(file));
            }

            // The commands print the same errors, so one form is enough for them.
            folder.write(file, &key.replace('\n', " ")[..key.len() - 40]);
            for args in [
                "serve --exit-with-stdin --id 1 --dir data --listen 127.0.0.1:0 --identity",
                "serve --exit-with-stdin --dir alone --redis 127.0.0.1:0 --redis-tls",
                "cert node --json --id 2 --out issued --cluster",
            ] {
                detector.check_command(folder.command(args).arg(dir).env("RAFTMAP_LOG", "trace"));
            }
            folder.write(file, intact);
        }
    }
}

#[test]
fn a_key_file_in_place_of_another_file_stays_out_of_errors() {
    let folder = Folder::new().with_map();
    let key = folder.read("node/key.pem");
    let detector = LeakDetector::of_key(&key);
    for spoiled in spoiled_files(&key) {
        folder.write("given", spoiled);
        for args in [
            "check given",
            "transact given --dir map --json",
            "import given --dir map",
            "backup --check given",
        ] {
            detector.check_command(&mut folder.command(args));
        }
    }

    folder.write("given", &key);
    for format in ["jsonl", "csv", "env", "properties", "json", "etcd", "consul"] {
        let refused = folder.run(&format!("import given --dir map --format {format}")).expect_code(2);
        assert!(refused.stderr.contains("is a private key"), "{refused:?}");
    }
}

#[test]
fn a_key_in_place_of_an_argument_or_a_variable_stays_out_of_all_output() {
    let folder = Folder::new();
    let key = folder.read("node/key.pem");
    let detector = LeakDetector::of_key(&key);
    for text in spoiled_texts(&key) {
        detector.check_library(Path::new(&text));
        detector.check_command(folder.command("status --json").env("RAFTMAP_IDENTITY", &text));
        detector.check_command(folder.command("cert revoke --json --").arg(&text));
        detector.check_command(folder.command("cert show").args(text.split_whitespace()));
    }

    for (args, variable) in [
        ("serve --help", "RAFTMAP_IDENTITY"),
        ("serve --exit-with-stdin", "RAFTMAP_DIR"),
        ("serve --exit-with-stdin --redis 127.0.0.1:0", "RAFTMAP_REDIS_TLS"),
        ("status", "RAFTMAP_SERVERS"),
        ("cert show node", "RAFTMAP_LOG"),
    ] {
        detector.check_command(folder.command(args).env(variable, key.replace('\n', " ")));
    }
    detector.check_command(folder.command("cert new-cluster").arg(format!("--out={key}")));
}

#[test]
fn a_key_can_still_be_stored_as_a_value() {
    let folder = Folder::new().with_map();
    let key = folder.read("node/key.pem");
    CommandOutput::run(folder.command("put --dir map -- put").arg(&key)).expect_code(0);
    folder.write(".env", format!("ENCODED={}\nPLAIN='{key}'\n", STANDARD.encode(&key)));
    folder.run("import .env --dir map").expect_code(0);

    for name in ["put", "PLAIN"] {
        assert_eq!(folder.run(&format!("get {name} --dir map")).stdout_text().trim_end(), key.trim_end());
    }
}

#[test]
fn hiding_a_key_keeps_json_valid_and_other_text_unchanged() {
    let folder = Folder::new();
    let key = folder.read("node/key.pem");
    for message in [key.clone(), format!("cannot read {key:?}: no such file")] {
        let line = serde_json::json!({ "message": message, "target": "raftmap" }).to_string();
        let hidden: serde_json::Value = serde_json::from_str(&hide_private_keys(&line)).unwrap();
        assert_eq!(hidden["target"], "raftmap");
    }

    for text in [&folder.read("node/cert.pem"), "/Users/Mia/Projects/Shop2/deploy/Production/identity"] {
        assert_eq!(hide_private_keys(text), text);
    }
}

#[test]
fn a_password_stays_out_of_all_output_and_a_key_file_is_no_password() {
    let folder = Folder::new();
    let detector = LeakDetector::of(&[PASSWORD.as_bytes()]);
    let utf16 = format!("\u{feff}{PASSWORD}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [PASSWORD.into(), format!("\n{PASSWORD}").into_bytes(), PASSWORD.repeat(99).into(), utf16]
    {
        folder.write("password", content);
        let options = redis_options(&folder.path("password"));
        detector.check_result(options.validate().map(|()| options));
    }

    // The password is given in place of its file.
    detector.check_result(redis_options(PASSWORD.as_ref()).validate());
    for args in ["serve --help", "serve --exit-with-stdin --dir data --redis 127.0.0.1:0"] {
        detector.check_command(folder.command(args).env("RAFTMAP_REDIS_PASSWORD_FILE", PASSWORD));
    }

    assert!(redis_options(&folder.path("node/key.pem")).validate().is_err());
}

#[test]
fn a_file_that_has_lost_its_line_breaks_is_refused_with_that_cause() {
    let folder = Folder::new();
    for file in ["node/key.pem", "node/cert.pem", "node/ca.pem"] {
        let intact = folder.read(file);
        for line_break in [" ", "", "\\n", "\\r\\n", "\n  "] {
            folder.write(file, intact.replace('\n', line_break));
            let why = Identity::load(&folder.path("node")).unwrap_err().to_string();
            assert!(why.contains(file) && why.contains("line breaks are lost"), "{why}");
        }
        folder.write(file, intact);
    }
}

#[test]
fn a_key_within_the_ca_file_is_not_handed_to_clients() {
    let folder = Folder::new();
    let certificate = folder.read("secret/ca.pem");
    folder.write("secret/ca.pem", folder.read("secret/ca-key.pem") + &certificate);

    identity::issue_client(&folder.path("secret"), "app", &folder.path("app")).unwrap();
    assert_eq!(folder.read("app/ca.pem"), certificate);
}

#[test]
fn the_error_for_an_incomplete_identity_names_what_its_reader_lacks() {
    let folder = Folder::new();
    for (from, to) in [
        ("secret/ca.pem", "no-key/ca.pem"),
        ("secret/ca-key.pem", "no-ca/ca-key.pem"),
        ("secret/ca.pem", "nested/secret/ca.pem"),
        ("secret/ca-key.pem", "nested/secret/ca-key.pem"),
        ("secret/ca.pem", "damaged/ca.pem"),
        ("secret/ca.pem", "damaged/ca-key.pem"),
        ("node/ca.pem", "half/ca.pem"),
        ("node/cert.pem", "half/cert.pem"),
    ] {
        folder.write(to, folder.read(from));
    }
    fs::create_dir(folder.path("empty")).unwrap();

    for (dir, expected) in [
        ("no-key", ["no-key/ca-key.pem", "raftmap cert new-cluster --for-dir"]),
        ("no-ca", ["no-ca/ca.pem", "raftmap cert new-cluster --for-dir"]),
        ("damaged", ["has a certificate instead", "raftmap cert new-cluster --for-dir"]),
        ("nested", ["one level deeper", "nested/secret"]),
        ("empty", ["none of the files", "secret"]),
        ("absent", ["absent: No such file", "secret"]),
        ("secret/ca-key.pem", ["it is a file", "secret"]),
        ("half", ["half/key.pem", "raftmap cert"]),
    ] {
        let refused = folder
            .run(&format!("serve --exit-with-stdin --id 1 --dir data --listen 127.0.0.1:1 --identity {dir}"));
        assert!(expected.iter().all(|words| refused.stderr.contains(words)), "{dir}: {refused:?}");

        let in_library = raftmap::chain(&Identity::load(&folder.path(dir)).unwrap_err());
        assert!(!in_library.contains("raftmap cert"), "{in_library}");
    }
}

#[test]
fn git_takes_no_file_of_a_secret_or_a_certificate() {
    if support::skips_without("git") {
        return;
    }

    let folder = Folder::new();
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        CommandOutput::run(git.current_dir(folder.path("")).args(args)).expect_code(0)
    };
    git(&["init"]);
    git(&["add", "--all"]);
    assert_eq!(git(&["ls-files"]).stdout_text(), "node/.gitignore\nsecret/.gitignore\n");
}

#[test]
fn a_secret_is_not_created_beside_a_certificate_that_would_be_used_in_its_place() {
    let folder = Folder::new();
    fs::remove_file(folder.path("node/ca.pem")).unwrap();
    folder.run("cert new-cluster --out node").expect_code(4);
}

#[test]
fn a_revocation_that_would_shut_nobody_out_is_refused() {
    let folder = Folder::new();
    let secret = folder.path("secret").display().to_string();
    let node = SingleNode::start(&["--identity", &secret]);
    let shown = folder.run("cert show secret --json").json();
    let fingerprint = shown["fingerprint"].as_str().unwrap();

    for named in [fingerprint, &secret] {
        let refused = node.call(&["cert", "revoke", named, "--identity", &secret]).expect_code(1);
        assert!(refused.stderr.contains("raftmap cert new-authority"), "{refused:?}");
    }

    // The node does not know this CA: the command itself must refuse.
    folder.run("cert new-cluster --out next").expect_code(0);
    let next = folder.path("next").display().to_string();
    let shown = folder.run("cert show next --json").json();
    let unloaded =
        node.call(&["cert", "revoke", shown["fingerprint"].as_str().unwrap(), "--identity", &next]);
    assert!(unloaded.stderr.contains("raftmap cert new-authority"), "{unloaded:?}");

    // Without an identity, the command belongs to the cluster of the development identity.
    let foreign = node.call(&["cert", "revoke", &folder.path("node").display().to_string()]).expect_code(1);
    assert!(foreign.stderr.contains("another cluster"), "{foreign:?}");
}
