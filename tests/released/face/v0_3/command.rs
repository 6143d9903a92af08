//! The exit codes, JSON fields, input formats and variables that 0.3.0's command has beyond those of 0.2.0. Text for people may
//! change.

use std::fs;
use std::os::unix::net::UnixDatagram;

use support::{DEADLINE, Program, TIMEOUT, eventually_blocking, raftmap_command};

use super::commands::{ExpectedCall, check_calls, run_as_operator, run_in_folder, start_node_and_run_calls};
use super::fixtures::v0_3::{self, ALONE};
use super::json::{assert_exit_code_and_fields, assert_json_fields};

/// Files that the calls read.
const FILES: &[(&str, &str)] = &[
    ("table.csv", "key;value;for_ms\r\ni/csv;1;3600000\r\n"),
    ("settings.env", "# a comment\nI_ENV='two words'\n"),
    ("object.json", r#"{"i/json":"3"}"#),
    (
        "etcd.json",
        r#"{"header":{"revision":2},"kvs":[{"key":"aS9ldGNk","mod_revision":2,"value":"NA==","lease":7}],"count":1}"#,
    ),
    ("consul.json", r#"[{"key":"i/consul","flags":1,"value":"NQ=="}]"#),
    (
        "ahead.jsonl",
        "{\"key\":\"i/jsonl\",\"value\":\"6\",\"version\":900000}\n{\"pairs\":1,\"index\":900000}\n",
    ),
    ("clear.jsonl", r#"{"do":"clear","all":true}"#),
    ("words.txt", "a\n"),
];

/// `KEY=gzip` and a newline.
const GZIPPED: &[u8] =
    b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xf3\x76\x8d\xb4\x4d\xaf\xca\x2c\xe0\x02\0\x08\x76\x66\x72\x09\0\0\0";

const OTHER_ID: &str = "0f0e0d0c0b0a09080706050403020100";

const CALLS: &[ExpectedCall] = &[
    ("import table.csv", 0, "put=1 kept=0"),
    ("import settings.env", 0, "put=1"),
    ("import zipped.env.gz", 0, "put=1"),
    ("import --format json object.json", 0, "put=1"),
    ("import --format etcd etcd.json", 2, "error$ exit_code=2"),
    ("import --format etcd --lossy etcd.json", 0, "put=1"),
    ("import --format consul --lossy consul.json", 0, "put=1"),
    ("import --max-advance 1 ahead.jsonl", 0, "put=1 log_behind#"),
    ("get KEY", 0, "value=gzip"),
    (
        "scan i/",
        0,
        r#"pairs.0.key=i/consul pairs.0.value="5" pairs.1.value="1" pairs.2.value="4" pairs.3.value="3" pairs.4.value="6""#,
    ),
    ("export --prefix i/", 0, "pairs=5"),
    ("quota", 0, "used_bytes# quota_bytes set_bytes=null automatic_bytes"),
    ("quota 1", 0, "quota_bytes=1 set_bytes=1"),
    ("put over quota", 4, "error$ exit_code=4"),
    (
        "status --ready",
        0,
        "ready=true cluster_id$ cluster_ids.0$ cluster_version# used_bytes# quota_bytes=1 nodes.0.ready=true \
         nodes.0.not_ready=null nodes.0.cluster_id$ nodes.0.version$ nodes.0.bootstrap_state=has_log nodes.0.advises_join",
    ),
    ("quota auto", 0, "set_bytes=null"),
    ("member list", 0, "cluster_id$ members.0.reachable=true"),
    ("backup --out new.backup", 0, "cluster_id$"),
    ("delete --prefix i/", 0, "deleted=5"),
    ("delete --all", 0, "deleted=2"),
    ("put last value", 0, ""),
    ("transact clear.jsonl", 0, "done=true"),
    ("get last", 1, "found=false"),
    // The tab separates two arguments for the shell only.
    (
        "mapreduce run --map=echo\t$RAFTMAP_PART/$RAFTMAP_PARTS --reduce cat --task-timeout 1h --reducers 1 --out out words.txt",
        0,
        "state=done",
    ),
];

/// The new fields of `counters` in `status`. The counters of other refusals appear with their first refusal.
const COUNTERS: &str = "log_segments_recycled map_quota_bytes_now map_read_snapshot_bytes_now \
    map_read_snapshots_now map_used_bytes_now node_asked_other node_asked_read node_asked_transaction \
    node_asked_watch node_asked_write node_refused_busy node_refused_no_space \
    node_refused_not_allowed node_refused_quota node_release node_snapshots_written node_write_batches \
    raft_cluster_version raft_leader_changes";

/// These need no running node.
const OFFLINE_CALLS: &[ExpectedCall] = &[
    (
        "restore --from map.backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "cluster_id$ source_cluster_id$ ends_below=[] unlisted_damaged=[] sources.0.cluster_id$ sources.0.ignored",
    ),
    ("backup --check map.backup", 0, "cluster_id$"),
    ("cert new-cluster --name 000102030405060708090a0b0c0d0e0f --out ca", 0, "dir=ca"),
    ("cert client --cluster ca --name app --read a/ --write b/ --out app", 0, "dir=app"),
    ("cert show app", 0, "cluster=000102030405060708090a0b0c0d0e0f"),
    ("man --out pages", 0, "dir=pages"),
];

#[tokio::test(flavor = "multi_thread")]
async fn subcommands_keep_their_exit_codes_and_output() {
    let temp = v0_3::unpack();
    let folder = temp.path();
    fs::write(folder.join("zipped.env.gz"), GZIPPED).unwrap();
    let cluster = start_node_and_run_calls(folder, FILES, CALLS).await;
    assert_eq!(fs::read_to_string(folder.join("out/mr-out-0")).unwrap(), "1/1\n");
    let status = run_as_operator(&cluster, folder, &format!("status --json --timeout {TIMEOUT}"));
    let counters: String = COUNTERS.split(' ').map(|name| format!(" nodes.0.counters.{name}#")).collect();
    assert_exit_code_and_fields("counters", &status, 0, &counters);

    let clerk = cluster.clerk();
    let lease = clerk.lease(std::time::Duration::from_secs(3_600)).await.unwrap();
    let _held = lease.lock("job").await.unwrap();
    check_calls(&cluster, folder, &[("lock job --wait 100ms -- true", 1, "")]);
    for (id, code) in [(clerk.cluster_id().unwrap().to_string().as_str(), 0), (OTHER_ID, 4)] {
        let mut pinned = cluster.operator_command(&Program::current());
        pinned.env("RAFTMAP_CLUSTER_ID", id);
        assert_exit_code_and_fields(
            id,
            &run_in_folder(pinned, folder, &format!("put pinned yes --timeout {TIMEOUT}")),
            code,
            "",
        );
    }

    let piped = run_as_operator(&cluster, folder, &format!("backup --out - --timeout {TIMEOUT}"));
    fs::write(folder.join("piped.backup"), piped.stdout).unwrap();
    for args in ["backup --check -", "export --from -"] {
        let mut reader = raftmap_command(&["--json"]);
        reader.stdin(fs::File::open(folder.join("piped.backup")).unwrap());
        assert_exit_code_and_fields(args, &run_in_folder(reader, folder, args), 0, "pairs# index#");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_for_init_and_notifies_its_service_manager() {
    let temp = v0_3::unpack();
    let (folder, socket) = (temp.path(), temp.path().join("notify"));
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut cluster = ALONE.cluster(folder);
    cluster.initial_members.clear();
    let init = |cluster: &support::Cluster, timeout: &str, code, fields| {
        let command =
            raftmap_command(&["init", "--json", "--identity", "secrets/node-1", "--timeout", timeout]);
        assert_exit_code_and_fields(
            "init",
            &run_in_folder(command, folder, &format!("--peers 1={}", cluster.servers())),
            code,
            fields,
        );
    };
    init(&cluster, "100ms", 4, "error$ exit_code=4");

    // The file names of a Kubernetes TLS secret.
    for (name, other) in [("ca.pem", "ca.crt"), ("cert.pem", "tls.crt"), ("key.pem", "tls.key")] {
        let identity = folder.join("secrets/node-1");
        fs::rename(identity.join(name), identity.join(other)).unwrap();
    }
    cluster.spawn_command(1, cluster.serve_command(1).env("NOTIFY_SOCKET", &socket));
    let mut message = [0; 1_024];
    let mut receive = || {
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    while !receive().contains("READY=1") {}
    cluster.wait_state(1, raftmap::cluster::BootstrapState::AwaitsInit).await;
    let waits = "ready=false not_ready$ cluster_id=null nodes.0.bootstrap_state=awaits_init";
    // The command waits for readiness until its timeout, and ends with 4 if the node has not answered by then.
    let status = || Some(run_as_operator(&cluster, folder, "status --ready --json --timeout 2s"));
    let answered =
        eventually_blocking("an answer", || status().filter(|ended| ended.status.code() != Some(4)));
    assert_exit_code_and_fields("status --ready", &answered, 1, waits);
    init(&cluster, TIMEOUT, 0, "cluster_id$ created=true");
    init(&cluster, TIMEOUT, 0, "cluster_id$ created=false");
}

#[test]
fn file_subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_3::unpack();
    for (args, code, fields) in OFFLINE_CALLS {
        let mut command = raftmap_command(&["--json"]);
        command.env("RAFTMAP_IDENTITY", "secrets/node-1");
        assert_exit_code_and_fields(args, &run_in_folder(command, folder.path(), args), *code, fields);
    }
    assert!(folder.path().join("pages/raftmap-serve.1").exists());
    let dump =
        run_in_folder(raftmap_command(&[]), folder.path(), "log dump --json --dir members/node-1").stdout;
    assert!(String::from_utf8(dump).unwrap().contains(r#""kind":"SPAN""#));
    let export =
        run_in_folder(raftmap_command(&[]), folder.path(), "export --from map.backup --prefix ttl/").stdout;
    assert_json_fields(
        "export",
        String::from_utf8(export).unwrap().lines().next().unwrap(),
        "key=ttl/snapshot for_ms#",
    );
}
