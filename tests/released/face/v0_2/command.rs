//! The exit codes, JSON fields and environment variables that 0.2.0's command has beyond those of 0.1.0. Text for people may
//! change.

use std::fs;
use std::process::Stdio;

use support::{Program, free_address, raftmap_command};

use super::commands::{
    ExpectedCall, check_bench_report, run_as_operator, run_in_folder, start_node_and_run_calls,
};
use super::fixtures::v0_2;
use super::json::{assert_exit_code_and_fields, assert_json_fields};

/// Files that the calls read.
const FILES: &[(&str, &str)] = &[
    (
        "done.jsonl",
        r#"{"when":"absent","key":"t/1"}
           {"when":"present","key":"color"}
           {"when":"holds","key":"color","value":"-!"}
           {"when":"at","key":"t/1","version":0}
           {"do":"put","key":"t/1","value":"tea","for_ms":3600000}
           {"do":"append","key":"t/1","value_base64":"/w=="}
           {"do":"put","key_base64":"dS//","value":"binary key"}
           {"do":"touch","key":"t/1","for_ms":7200000}
           {"do":"insert","key":"log/","value":"first"}
           {"do":"clear","key":"log/"}
           {"do":"delete","key":"absent"}
           {"do":"add","key":"orders","by":3}"#,
    ),
    ("aborted.jsonl", r#"{"do":"add","key":"color","by":1}"#),
    ("partial.jsonl", "{\"key\":\"i/1\",\"value\":\"1\"}\n{\"key\":\"i/2\",\"value\":\"2\"}\n"),
    ("words.txt", "b\na\nb\n"),
    ("token.sh", "test \"$RAFTMAP_TOKEN\" -gt 0 && exit 7"),
    ("status.sh", r#""$RAFTMAP" mapreduce status --job running --json"#),
    (
        "lose.sh",
        r#"echo '{"do":"clear","key":"job/"}' | "$RAFTMAP" transact --timeout 60s - >&2; exec timeout 120 tail -f /dev/null"#,
    ),
];

const MEMBER_FIELDS: &str = "leader=1 level# era=0 index# voters=1 tolerates=0 waits_for=null members.0.id=1 \
    members.0.role=voter members.0.address$ members.0.disk$ members.0.heard_ms# members.0.matched# members.0.lag#";

const JOB_FIELDS: &str = "job=count state=done said=null out$ map.all=1 map.done=1 map.under_way=0 reduce.all=1 \
    reduce.done=1 reduce.under_way=0 given_again# failed=0 workers=[] before changed=false seconds#";

const MAP_CALLS: &[ExpectedCall] = &[
    ("put --value - --for 1h color", 0, "version#"),
    ("append --value ! color", 0, "version#"),
    ("cas --value v fresh 0", 0, "swapped=true version#"),
    ("get color --reads own --seen 1", 0, "found=true key=color value=-! version#"),
    ("add sum", 0, "sum=1"),
    ("add sum -3", 0, "sum=-2"),
    ("add color", 4, "error$ exit_code=4"),
    ("touch color --for 2h", 0, "existed=true"),
    ("touch absent --for 2h", 1, "existed=false"),
    ("transact done.jsonl", 0, "done=true version# number=3"),
    ("transact done.jsonl", 1, "done=false line=1 current#"),
    ("transact aborted.jsonl", 4, "error$ exit_code=4"),
    ("transact words.txt", 2, "error$ exit_code=2"),
    ("get t/1", 0, "value_base64=dGVh/w=="),
    ("scan u/", 0, "more=false pairs.0.key_base64=dS//"),
    ("watch t/ --after 0 --limit 1", 0, "index# event=put key=t/1 value_base64=dGVh/w=="),
    ("delete fresh", 0, "existed=true"),
    ("watch fresh --after 0 --limit 2", 0, "index# event=delete key=fresh"),
    ("put brief v --for 1ms", 0, ""),
    ("watch brief --after 0 --limit 2", 0, "index# event=expire key=brief"),
    ("watch t/ --after 999999 --limit 1", 0, "index# event=gap after=999999"),
    ("lock job --ttl 1h --at-least 1ms -- sh token.sh", 7, ""),
    ("import partial.jsonl --partial --from-line 2", 0, "put=1 kept=0"),
    ("import partial.jsonl --partial --if-absent", 0, "put=1 kept=1"),
    ("import partial.jsonl", 2, "error$ exit_code=2"),
    ("export", 0, "pairs=7 index#"),
    ("backup --out new.backup", 0, "index# pairs=7 bytes#"),
    ("backup --check new.backup", 0, "index# pairs=7 bytes#"),
    ("backup --check words.txt", 1, "error$ exit_code=1"),
];

const CLUSTER_CALLS: &[ExpectedCall] = &[
    ("member list", 0, MEMBER_FIELDS),
    ("member remove 9", 0, MEMBER_FIELDS),
    ("member allow 8", 0, MEMBER_FIELDS),
    ("member remove 1", 1, "error$ exit_code=1"),
    ("member lead 1", 0, "leader=1"),
    ("cert revoke secrets/node-4", 0, "revoked$"),
    (
        "status",
        0,
        "level# voters=1 tolerates=0 waits_for=null change=null nodes.0.seat=voter nodes.0.disk$ nodes.0.boot=1 \
         nodes.0.speaks# nodes.0.level# nodes.0.era=0 nodes.0.filled_bytes=null nodes.0.fill_bytes=null \
         nodes.0.waits_for=null nodes.0.forgot=null nodes.0.removed=[9] nodes.0.revoked.0$",
    ),
    // The tab separates two arguments for the shell only.
    (
        "mapreduce run --map=cat;echo\t$RAFTMAP_FILE --reduce uniq --patience 1h --reducers 1 --out out --job count words.txt",
        0,
        JOB_FIELDS,
    ),
    ("mapreduce work --job count", 0, JOB_FIELDS),
    (
        "mapreduce status --job count",
        0,
        "jobs.0.job=count jobs.0.state=done jobs.0.said=null jobs.0.out$ jobs.0.map.all=1 jobs.0.map.done=1 \
         jobs.0.map.under_way=0 jobs.0.reduce.all=1 jobs.0.reduce.done=1 jobs.0.reduce.under_way=0 \
         jobs.0.given_again# jobs.0.failed=0 jobs.0.workers=[]",
    ),
    (
        "mapreduce run --map=sh\tstatus.sh --reduce cat --patience 1h --reducers 1 --out running words.txt",
        0,
        "",
    ),
    ("mapreduce status --job absent", 1, "error$ exit_code=1"),
    ("mapreduce run --map false --reduce cat --patience 1h --out failed words.txt", 1, "error$ exit_code=1"),
];

const BENCH_FIELDS: &str = "op=add histogram.0.below_us# histogram.0.calls# stages_us.queue# stages_us.propose# \
    stages_us.sync# stages_us.replicate# stages_us.apply# stages_us.reply#";

/// The fields of `counters` in `status`.
const COUNTERS: &str = "log_batches log_bytes log_idle_syncs log_rotations log_syncs log_writes_without_room \
    map_followers_now map_history_since map_lives_now net_client_connections net_clients_turned_away \
    net_datagrams_sent net_dials_failed net_dropped_full net_dropped_unconnected net_handshakes_turned_away \
    net_malformed net_peer_connections net_peer_replaced net_refused net_rivals net_slow_readers net_slow_senders \
    net_snapshots_received net_snapshots_refused net_snapshots_sent node_boot node_fill_bytes_now \
    node_filled_bytes_now node_requests node_requests_us_queue node_speaks node_writes node_writes_us_apply \
    node_writes_us_propose node_writes_us_replicate node_writes_us_reply node_writes_us_sync raft_regressions";

/// These need no running node.
const OFFLINE_CALLS: &[ExpectedCall] = &[
    (
        "restore --from map.backup --dir new --id 1 --listen 127.0.0.1:7001",
        2,
        "error$ exit_code=2 index# pairs# missing=null sources.0.path=map.backup sources.0.index# sources.0.term# \
         sources.0.damage=null",
    ),
    (
        "restore --from map.backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "id=1 era=1 index# pairs# missing=null sources.0.path=map.backup",
    ),
    (
        "restore --from map.backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        5,
        "exit_code=5",
    ),
    ("export --from map.backup", 0, "pairs# index#"),
    (
        "log dump --dir members/node-1",
        0,
        "lines.1.at$ lines.1.kind$ lines.1.index# lines.1.term# lines.1.payload_bytes# lines.1.durable$",
    ),
    ("log verify --dir members/node-2", 1, "sound=false path$ offset# index term what$ error$ exit_code=1"),
    ("cert show secrets/node-1", 0, "role=node/1 cluster$ fingerprint$ authorities=1 signed_by=1"),
    ("cert new-cluster --out ca", 0, ""),
    ("cert drop-authority --cluster ca", 1, "error$ exit_code=1"),
    ("cert new-authority --cluster ca", 0, "made$ dir=ca next$"),
    ("cert drop-authority --cluster ca", 0, "made$ dir=ca next$"),
    ("completions bash", 0, "completions$"),
];

#[tokio::test(flavor = "multi_thread")]
async fn map_subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_2::unpack();
    let cluster = start_node_and_run_calls(folder.path(), FILES, MAP_CALLS).await;
    let call = |args: &str| run_as_operator(&cluster, folder.path(), args);
    assert_exit_code_and_fields(
        "lines",
        &call("scan i/ --json-lines --timeout 60s"),
        0,
        "key=i/2 value=\"2\" version#",
    );
    let lease = cluster.clerk().lease(std::time::Duration::from_secs(3_600)).await.unwrap();
    let _held = lease.lock("job").await.unwrap();
    assert_exit_code_and_fields("held", &call("lock --try job --timeout 60s -- true"), 1, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_2::unpack();
    let cluster = start_node_and_run_calls(folder.path(), FILES, CLUSTER_CALLS).await;
    check_bench_report(&cluster, folder.path(), "--op add --clients 1 --keys 2", BENCH_FIELDS);
    let result = fs::read_to_string(folder.path().join("out/mr-out-0")).unwrap();
    assert_eq!(result, "a\nb\nwords.txt\n");
    let running = fs::read_to_string(folder.path().join("running/mr-out-0")).unwrap();
    assert_json_fields(
        "a running job",
        &running,
        "jobs.0.state=running jobs.0.workers.0.task$ jobs.0.workers.0.by$",
    );

    let mut by_address = cluster.operator_command(&Program::current());
    by_address.env_remove("RAFTMAP_SERVERS").env("RAFTMAP_ADDRESS", cluster.servers());
    by_address.env("RAFTMAP_LOG", "trace");
    let status = run_in_folder(by_address, folder.path(), "status --json --timeout 60s");
    let counters: String = COUNTERS.split(' ').map(|name| format!(" nodes.0.counters.{name}#")).collect();
    assert_exit_code_and_fields("RAFTMAP_ADDRESS", &status, 0, &counters);
    assert!(String::from_utf8_lossy(&status.stderr).contains("TRACE"), "RAFTMAP_LOG: {status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_exits_with_code_3_and_a_stopped_node_is_reported_unreachable() {
    let folder = v0_2::unpack();
    let mut cluster = start_node_and_run_calls(folder.path(), FILES, &[]).await;
    let call = |command, args| run_in_folder(command, folder.path(), args);
    let lost = call(
        cluster.operator_command(&Program::current()),
        "lock job --json --ttl 1h --timeout 60s -- sh lose.sh",
    );
    assert_exit_code_and_fields("lost", &lost, 3, "error$ exit_code=3");
    cluster.kill(1);
    let status = call(cluster.operator_command(&Program::current()), "status --json --timeout 100ms");
    assert_exit_code_and_fields(
        "stopped",
        &status,
        4,
        "nodes.0.id nodes.0.address$ nodes.0.reachable=false nodes.0.error$",
    );
}

#[test]
fn serve_without_arguments_keeps_its_default_data_directory() {
    for (variable, place) in [("HOME", ".local/state/raftmap/data"), ("XDG_STATE_HOME", "raftmap/data")] {
        let folder = tempfile::tempdir().unwrap();
        let address = free_address().to_string();
        let command = || {
            let mut command = raftmap_command(&[]);
            command.env_remove("XDG_STATE_HOME").env_remove("RAFTMAP_DEV_DIR").env(variable, folder.path());
            command.env("RAFTMAP_ADDRESS", &address);
            command
        };
        let mut serve = command();
        serve.args(["serve", "--exit-with-stdin", "--max-raft-state", "64KiB", "--limit-value", "1KiB"]);
        let mut node = serve.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let put =
            run_in_folder(command(), folder.path(), &format!("put a b --timeout 60s --servers {address}"));
        // Closes its standard input.
        assert!(node.wait().unwrap().success() && put.status.success(), "{put:?}");
        assert_exit_code_and_fields(
            variable,
            &run_in_folder(command(), folder.path(), &format!("log verify --json --dir {place}")),
            0,
            "node=1",
        );
    }
}

#[test]
fn file_subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_2::unpack();
    for file in fs::read_dir(folder.path().join("members/node-2")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "snap") {
            let mut bytes = fs::read(&path).unwrap();
            bytes[1_000] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
    for (args, code, fields) in OFFLINE_CALLS {
        let mut command = raftmap_command(&[]);
        command.env("RAFTMAP_IDENTITY", "secrets/node-1").env("RAFTMAP_DEV_DIR", "development");
        assert_exit_code_and_fields(
            args,
            &run_in_folder(command, folder.path(), &format!("--json {args}")),
            *code,
            fields,
        );
    }
}
