//! Backups through standard input and output.

use std::io::{Read, Write};
use std::process::Stdio;

use support::{Cluster, CommandOutput, TIMEOUT, free_address, raftmap_command};

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_passes_through_pipes_whole_or_is_an_error() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    cluster.clerk().put("large", vec![b'x'; 500_000]).await.unwrap();
    let (dir, spool, server) =
        (cluster.dir.path(), tempfile::tempdir().unwrap(), cluster.addresses[&1].to_string());
    let command = |args: &[&str]| {
        let mut command = raftmap_command(args);
        command.current_dir(dir).env("TMPDIR", spool.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let backup = ["backup", "--out", "-", "--json", "--servers", &server, "--timeout", TIMEOUT];
    let backup = |identity| command(&[&backup[..], &["--identity", identity]].concat());
    let whole = CommandOutput::from_output(backup("identity-1").output().unwrap()).expect_code(0);
    assert!(whole.stderr.contains(&format!("\"bytes\":{}", whole.stdout.len())), "{}", whole.stderr);
    let refused = CommandOutput::from_output(backup("client").output().unwrap()).expect_code(4);
    assert!(refused.stdout.is_empty(), "{refused:?}");

    let mut cut = backup("identity-1").spawn().unwrap();
    cut.stdout.take().unwrap().read_exact(&mut [0; 100]).unwrap();
    assert!(
        CommandOutput::from_output(cut.wait_with_output().unwrap())
            .expect_code(5)
            .stderr
            .contains("incomplete")
    );

    let fed = |args: &[&str], bytes: &[u8]| {
        let mut child = command(args).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(bytes).unwrap();
        CommandOutput::from_output(child.wait_with_output().unwrap())
    };
    let (bytes, listen) = (&whole.stdout[..], free_address().to_string());
    std::fs::write(dir.join("sound.backup"), bytes).unwrap();
    let restore = [
        "restore",
        "--dir",
        "new",
        "--id",
        "1",
        "--listen",
        &listen,
        "--accept-lost-writes",
        "--json",
        "--from",
        "-",
    ];
    for length in [0, 100, bytes.len() / 2, bytes.len() - 1] {
        fed(&["backup", "--check", "-"], &bytes[..length]).expect_code(1);
        assert!(
            fed(&[&restore[..], &["sound.backup"]].concat(), &bytes[..length])
                .expect_code(5)
                .stderr
                .contains("cut")
        );
        assert!(!dir.join("new").exists());
    }
    fed(&["backup", "--check", "-"], bytes).expect_code(0);
    assert!(fed(&["export", "--from", "-"], bytes).expect_code(0).stdout_text().contains("large"));
    assert_eq!(fed(&restore, bytes).expect_code(0).json()["pairs"], 1);
    assert_eq!(std::fs::read_dir(spool.path()).unwrap().count(), 0);
}
