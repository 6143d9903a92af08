//! Commands that meet two clusters.

use std::io::Write;
use std::process::Stdio;

use support::{Alone, Ended, Running, TIMEOUT, eventually_blocking, raftmap, run};

fn cluster_id(map: &Alone) -> String {
    map.call(&["put", "color", "green"]).code(0);
    map.call(&["status", "--json"]).code(0).json()["cluster_id"].as_str().unwrap().into()
}

/// The node loses its volume and bootstraps again, which looks like a first start to all but a running client.
#[test]
fn a_changed_cluster_id_fails_an_import_and_a_watch_continues() {
    let Alone { node, address, dir } = Alone::start(&[]);
    let call = |args: &[&str]| run(&[args, &["--servers", &address, "--timeout", TIMEOUT]].concat());
    let mut import = raftmap(&["import", "-", "--partial", "--servers", &address, "--timeout", TIMEOUT]);
    let mut import =
        import.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let mut feed = |prefix: &str| {
        let line = |at| format!("{{\"key\":\"{prefix}{at:03}\",\"value\":\"v\"}}\n");
        // The import has ended already where the node died before its last answers left.
        let _ended = input.write_all((0..256).map(line).collect::<String>().as_bytes());
    };
    let watch = Running::start(&mut raftmap(&[
        "watch",
        "",
        "--after",
        "0",
        "--servers",
        &address,
        "--timeout",
        TIMEOUT,
    ]));
    feed("old");
    eventually_blocking("the first batch", || call(&["scan", "old"]).code(0).text().lines().count() == 256);
    watch.says("old255");
    drop(node);
    let mut serve = raftmap(&["serve", "--id", "1", "--listen", &address]);
    let _node = Running::start(serve.arg("--dir").arg(dir.path().join("empty")));
    watch.says("\tgap");
    feed("new");
    drop(input);
    let ended = Ended::of(import.wait_with_output().unwrap());
    let words = ended.code(3).stderr;
    assert!(words.contains("the cluster id has changed") && !words.contains("--from-line"), "{words}");
    assert_eq!(call(&["scan", ""]).code(0).text(), "");
    call(&["put", "later", "v"]).code(0);
    watch.says("put\tlater");
}

#[test]
fn a_command_pinned_to_a_cluster_id_refuses_another_cluster_and_status_shows_both_ids() {
    let (ours, other) = (Alone::start(&[]), Alone::start(&[]));
    let (id, other_id) = (cluster_id(&ours), cluster_id(&other));
    let backup = ours.dir.path().join("map.backup");
    for args in [
        &["put", "color", "red"][..],
        &["status"],
        &["member", "list"],
        &["backup", "--out", backup.to_str().unwrap()],
    ] {
        let mut command = raftmap(args);
        command.args(["--servers", &other.address, "--timeout", TIMEOUT]).env("RAFTMAP_CLUSTER_ID", &id);
        let refused = Ended::of(command.output().unwrap()).code(4);
        assert!(refused.stderr.contains(&format!("belongs to cluster {other_id}")), "{refused:?}");
    }
    let both = format!("{},{}", other.address, ours.address);
    run(&["put", "color", "blue", "--servers", &both, "--timeout", TIMEOUT, "--cluster-id", &id]).code(0);
    assert_eq!(
        [&ours, &other].map(|map| map.call(&["get", "color"]).code(0).stdout),
        [&b"blue"[..], b"green"]
    );
    assert_eq!(ours.call(&["member", "list", "--json"]).code(0).json()["cluster_id"], id);
    let status = run(&["status", "--servers", &both, "--timeout", TIMEOUT]).code(1);
    assert!(
        [&id, &other_id, "different clusters"].iter().all(|part| status.text().contains(part)),
        "{status:?}"
    );
}
