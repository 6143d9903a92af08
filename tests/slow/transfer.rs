//! `export`, `import` and `backup`: a map from one cluster into another, files as people save them, and
//! damaged ones.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::json;

use super::process::suspend;
use support::{Cluster, CommandOutput, SingleNode, TIMEOUT, pause_blocking, raftmap_command, run};

fn import(node: &SingleNode, file: &Path, more: &[&str]) -> CommandOutput {
    let mut args = vec!["import", file.to_str().unwrap()];
    args.extend(more);
    node.call(&args)
}

#[test]
fn export_and_import_copy_a_map_between_clusters() {
    let (old, new) = (SingleNode::start(&[]), SingleNode::start(&["--limit-value", "1000"]));
    let file = old.dir.path().join("map.jsonl");
    let lines: Vec<String> =
        (0..700).map(|n| json!({ "key": format!("k{n:03}"), "value": n.to_string() }).to_string()).collect();
    fs::write(&file, lines.join("\r\n")).unwrap();
    let refused = import(&old, &file, &[]).expect_code(2);
    assert!(refused.stderr.contains("--partial"), "{refused:?}");
    let put = import(&old, &file, &["--partial", "--json"]).expect_code(0).json();
    assert_eq!(put, json!({ "put": 700, "kept": 0 }));
    old.call(&["put", "k003", "three"]).expect_code(0);
    let newest =
        old.call(&["put", "raw", "--value", "a\tb", "--json"]).expect_code(0).json()["version"].as_u64();

    let exported = old.call(&["export"]).expect_code(0);
    assert_eq!(exported.stdout_text().lines().count(), 702);
    let last: serde_json::Value =
        serde_json::from_str(exported.stdout_text().lines().last().unwrap()).unwrap();
    assert!(last["pairs"] == 701 && last["index"].as_u64().unwrap() >= newest.unwrap(), "{last}");
    fs::write(&file, &exported.stdout).unwrap();

    new.call(&["put", "k003", "mine"]).expect_code(0);
    let put = import(&new, &file, &["--if-absent"]).expect_code(0);
    assert_eq!(put.stdout_text(), "700 pairs put, 1 were there\n");
    assert_eq!(new.call(&["get", "k003"]).expect_code(0).stdout_text(), "mine");
    import(&new, &file, &["--overwrite"]).expect_code(0);
    let pairs = |ended: &CommandOutput| -> Vec<String> {
        let lines =
            ended.stdout_text().lines().map(|line| line.split(",\"version\"").next().unwrap().to_owned());
        lines.take(701).collect()
    };
    assert_eq!(pairs(&new.call(&["export"]).expect_code(0)), pairs(&exported));

    // Half of it fits.
    let large = json!({ "key": "m", "value": "x".repeat(2_000) }).to_string();
    fs::write(&file, [&lines.join("\n"), "", &large, &lines[0]].join("\n")).unwrap();
    let before = new.call(&["export"]).expect_code(0);
    let refused = import(&new, &file, &["--partial"]).expect_code(2);
    assert!(refused.stderr.contains("line 702"), "{refused:?}");
    assert_eq!(pairs(&new.call(&["export"]).expect_code(0)), pairs(&before));
}

#[test]
fn importing_a_file_with_an_invalid_line_changes_nothing() {
    let node = SingleNode::start(&[]);
    let file = node.dir.path().join("map.jsonl");
    let good = "{\"key\":\"a\",\"value\":\"x\"}";
    for (text, expected) in [
        (format!("{good}\n{{\"key\":\"b\"}}\n{{\"pairs\":2}}\n"), "line 2: has no `value`"),
        (format!("{good}\n{{\"pairs\":2}}\n"), "line 2: the count in this line is 2 pairs"),
        (format!("{good}\n{{\"key\":\"\",\"value\":\"\"}}\n{{\"pairs\":2}}\n"), "line 2: "),
        (format!("[{good}]"), "line 1: "),
        (format!("{good}\n"), "has no last line"),
        (String::new(), "is empty"),
    ] {
        fs::write(&file, text).unwrap();
        let refused = import(&node, &file, &[]).expect_code(2);
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }
    node.call(&["get", "a"]).expect_code(1);
    // An export with lines removed.
    fs::write(&file, format!("{good}\n{{\"pairs\":2}}\n")).unwrap();
    assert_eq!(import(&node, &file, &["--partial"]).expect_code(0).stdout_text(), "1 pairs put\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_every_acknowledged_write_and_damage_to_it_is_detected() {
    let cluster = Cluster::start(&[]).await;
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let (file, authority, operator) = (path("map.backup"), path("authority"), path("operator"));
    run(&["cert", "client", "--cluster", &authority, "--name", "operator", "--out", &operator])
        .expect_code(0);
    let servers: Vec<_> = cluster.addresses.values().map(ToString::to_string).collect();
    let reach = ["--servers", &servers.join(","), "--identity", &operator, "--timeout", TIMEOUT];

    let large = "x".repeat(100_000);
    cluster.clerk().put_many((0..15).map(|key| (format!("k{key}"), &large))).await.unwrap();
    let refused = cluster.call(&["backup", "--out", &file]).expect_code(4);
    assert!(refused.stderr.contains("named `operator`") && !Path::new(&file).exists(), "{refused:?}");
    for _ in 0..2 {
        cluster.call(&["put", "last", "one"]).expect_code(0);
        let made = run(&[&["backup", "--out", &file, "--json"], &reach[..]].concat()).expect_code(0).json();
        assert_eq!(made["pairs"], 16);
        assert_eq!(made["cluster_id"].as_str().map(str::len), Some(32), "{made}");
        assert_eq!(run(&["backup", "--check", &file, "--json"]).expect_code(0).json(), made);
    }
    let left = fs::read_dir(cluster.dir.path()).unwrap().flatten();
    let left: Vec<_> = left.filter(|entry| entry.file_name().to_string_lossy().contains(".part")).collect();
    assert!(left.is_empty(), "{left:?}");
    let exported = run(&["export", "--from", &file]).expect_code(0);
    let pairs =
        |ended: &CommandOutput| ended.stdout_text().lines().take(16).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(pairs(&exported), pairs(&cluster.call(&["export"]).expect_code(0)));

    let mut bytes = fs::read(&file).unwrap();
    bytes[1_000_000] ^= 1;
    fs::write(&file, bytes).unwrap();
    run(&["backup", "--check", &file]).expect_code(1);
    run(&["export", "--from", &file]).expect_code(1);
    run(&["backup", "--check", &path("nowhere")]).expect_code(5);
}

/// No member is asked to hold its map for a file that cannot be written.
#[test]
fn backup_checks_its_output_path_before_it_contacts_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let servers = nobody.local_addr().unwrap().to_string();
    let socket = dir.path().join("socket");
    std::os::unix::net::UnixListener::bind(&socket).unwrap();
    for file in [dir.path().to_path_buf(), socket, dir.path().join("no").join("map")] {
        let file = file.to_str().unwrap();
        run(&["backup", "--out", file, "--servers", &servers, "--timeout", "300ms"]).expect_code(5);
    }
}

/// Standard error is no terminal here, as under a process manager.
#[tokio::test(flavor = "multi_thread")]
async fn long_imports_exports_and_backups_report_progress() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    let slowly = |args: &[&str]| {
        let mut command = raftmap_command(args);
        command.args(["--timeout", TIMEOUT, "--identity", "identity-1", "--servers"]);
        command.arg(cluster.addresses[&1].to_string()).current_dir(&cluster.dir);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let first_line = |child: &mut Child| BufReader::new(child.stderr.take().unwrap()).lines().next();

    let mut import = slowly(&["import", "-", "--partial"]);
    let mut input = import.stdin.take().unwrap();
    let feeding = std::thread::spawn(move || {
        for number in 0..1_000_000 {
            if writeln!(input, "{}", json!({ "key": number.to_string(), "value": "" })).is_err() {
                break;
            }
            pause_blocking(Duration::from_millis(1));
        }
    });
    let output = first_line(&mut import).unwrap().unwrap();
    assert!(output.contains("checking line ") && output.ends_with(" s)"), "{output}");
    import.kill().and_then(|()| import.wait()).unwrap();
    feeding.join().unwrap();

    suspend(cluster.pid(1));
    let mut backup = slowly(&["backup", "--out", "map.backup"]);
    let output = first_line(&mut backup).unwrap().unwrap();
    assert!(output.contains("waiting for a member"), "{output}");
    backup.kill().and_then(|()| backup.wait()).unwrap();
}

#[test]
fn inserted_keys_sort_after_imported_keys_and_versions_do_not_decrease() {
    let node = SingleNode::start(&[]);
    let file = |name: &str, lines: &[serde_json::Value]| {
        let path = node.dir.path().join(name);
        fs::write(&path, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        path.display().to_string()
    };
    let job = |version: u64| json!({ "key": format!("jobs/{version:016x}000"), "value": "old", "version": version });
    node.call(&["import", &file("jobs", &[job(9), job(300)]), "--partial"]).expect_code(0);
    let insert = file("insert", &[json!({ "do": "insert", "key": "jobs/", "value": "new" })]);
    node.call(&["transact", &insert]).expect_code(0);
    let all = node.call(&["scan", ""]).expect_code(0);
    let values: Vec<&str> = all.stdout_text().lines().filter_map(|line| line.rsplit('\t').next()).collect();
    assert_eq!(values, ["old", "old", "new"]);

    let end = file("end", &[json!({ "pairs": 0, "index": 400 })]);
    let refused = node.call(&["import", &end, "--max-advance", "10"]).expect_code(4);
    assert!(refused.stderr.contains("tokens may repeat"), "{refused:?}");
    let short = node.call(&["import", &end, "--max-advance", "0", "--json"]).expect_code(0);
    assert!(short.stderr.contains("tokens may repeat") && short.json()["log_behind"].is_u64(), "{short:?}");
    node.call(&["import", &end]).expect_code(0);
    assert!(
        node.call(&["put", "key", "value", "--json"]).expect_code(0).json()["version"].as_u64() > Some(400)
    );

    let padded = json!({ "key": "order/00000000000123456789", "value": "v", "version": 3 });
    node.call(&["import", &file("padded", &[padded]), "--partial"]).expect_code(0);

    let far = file("far", &[job(1 << 32)]);
    assert!(node.call(&["import", &far, "--partial"]).expect_code(4).stderr.contains("--max-advance"));
    let taken = node.call(&["import", &far, "--partial", "--max-advance", "0"]).expect_code(0);
    assert!(taken.stderr.contains("`push` may sort before imported keys"), "{taken:?}");
}
