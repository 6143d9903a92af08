//! The exit codes, JSON fields, input formats and variables of the subcommands that use a node. Text for people may change.

use std::fs;
use std::process::Stdio;

use support::{Program, TIMEOUT, eventually_blocking, expire_locks, free_address, raftmap_command};

use super::commands::{
    ExpectedCall, check_bench_report, check_calls, run_as_operator, run_in_folder, start_node_and_run_calls,
};
use super::fixtures::v0_9;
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
    ("hold.sh", "touch held; exec timeout 120 tail -f /dev/null"),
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
    ("users.csv", "name|email|role\nAda|i/named|1\n"),
    ("rows.tsv", "2\tignored\ti/numbered\n"),
    ("settings.properties", "# a comment\ni/properties : 3\n"),
    ("etcd-keys.json", r#"{"header":{"revision":2},"kvs":[{"key":"aS9ldGNk","mod_revision":2}],"count":1}"#),
    (
        "consul-enterprise.json",
        r#"[{"key":"i/consul","flags":0,"value":"NA==","namespace":"default","partition":"default"}]"#,
    ),
    ("list.json", r#"{"j/list":[1,null]}"#),
    ("text.env", "number=7\n"),
];

/// `KEY=gzip` and a newline.
const GZIPPED: &[u8] =
    b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xf3\x76\x8d\xb4\x4d\xaf\xca\x2c\xe0\x02\0\x08\x76\x66\x72\x09\0\0\0";

const OTHER_ID: &str = "0f0e0d0c0b0a09080706050403020100";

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
    ("put i/2 2", 0, ""),
    ("import partial.jsonl --partial --if-absent", 0, "put=1 kept=1"),
    ("import partial.jsonl --partial --overwrite", 0, "put=2"),
    ("import partial.jsonl", 2, "error$ exit_code=2"),
    ("export", 0, "pairs=7 index#"),
    ("backup --out new.backup", 0, "index# pairs=7 bytes#"),
    ("backup --check new.backup", 0, "index# pairs=7 bytes#"),
    ("backup --check words.txt", 1, "error$ exit_code=1"),
    ("get color --stale", 0, "found=true"),
    ("get absent", 1, "found=false key=absent version"),
    ("cas color 7777 new", 1, "swapped=false current#"),
    ("scan i/ --limit 1 --after i/1", 0, "more pairs.0.key=i/2 pairs.0.value$ pairs.0.version#"),
    ("delete absent", 1, "existed=false"),
    ("put key", 2, ""),
];

const CLUSTER_CALLS: &[ExpectedCall] = &[
    ("member list", 0, MEMBER_FIELDS),
    ("member remove 9", 0, MEMBER_FIELDS),
    ("member allow 8", 0, MEMBER_FIELDS),
    ("member remove 1", 1, "error$ exit_code=1"),
    ("member lead 1", 0, "leader=1"),
    ("cert revoke secrets/node-3", 0, "revoked$"),
    (
        "status",
        0,
        "level# voters=1 tolerates=0 waits_for=null change=null nodes.0.seat=voter nodes.0.disk$ nodes.0.boot=1 \
         nodes.0.speaks# nodes.0.level# nodes.0.era=0 nodes.0.filled_bytes=null nodes.0.fill_bytes=null \
         nodes.0.waits_for=null nodes.0.forgot=null nodes.0.removed=[9] nodes.0.revoked.0$",
    ),
    // The tab separates two arguments for the shell only.
    (
        "mapreduce run --map=cat;echo\t$RAFTMAP_FILE --reduce uniq --task-timeout 1h --reducers 1 --out out --job count words.txt",
        0,
        JOB_FIELDS,
    ),
    ("mapreduce work --job count --map=cat;echo\t$RAFTMAP_FILE --reduce uniq", 0, JOB_FIELDS),
    (
        "mapreduce status --job count",
        0,
        "jobs.0.job=count jobs.0.state=done jobs.0.said=null jobs.0.out$ jobs.0.map.all=1 jobs.0.map.done=1 \
         jobs.0.map.under_way=0 jobs.0.reduce.all=1 jobs.0.reduce.done=1 jobs.0.reduce.under_way=0 \
         jobs.0.given_again# jobs.0.failed=0 jobs.0.workers=[]",
    ),
    (
        "mapreduce run --map=sh\tstatus.sh --reduce cat --task-timeout 1h --reducers 1 --out running words.txt",
        0,
        "",
    ),
    ("mapreduce status --job absent", 1, "error$ exit_code=1"),
    (
        "mapreduce run --map false --reduce cat --task-timeout 1h --out failed words.txt",
        1,
        "error$ exit_code=1",
    ),
];

const IMPORT_CALLS: &[ExpectedCall] = &[
    ("import table.csv", 0, "put=1 kept=0"),
    ("import settings.env", 0, "put=1"),
    ("import zipped.env.gz", 0, "put=1"),
    ("import --format json object.json", 0, "put=1"),
    ("import --format etcd etcd.json", 2, "error$ exit_code=2"),
    ("import --format etcd --lossy etcd.json", 0, "put=1"),
    ("import --format consul --lossy consul.json", 0, "put=1"),
    ("import --max-advance 0 ahead.jsonl", 0, "put=1 log_behind#"),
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
         nodes.0.not_ready=null nodes.0.cluster_id$ nodes.0.version$ nodes.0.bootstrap_state=has_log",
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
    ("import users.csv --key-column email --value-column role", 0, "put=1"),
    ("import rows.tsv --format csv --no-header --delimiter tab --key-column 3 --value-column 1", 0, "put=1"),
    ("import --format properties settings.properties", 0, "put=1"),
    ("import --format etcd --empty-values etcd-keys.json", 0, "put=1"),
    ("import --format consul consul-enterprise.json", 0, "put=1"),
    (
        "scan i/",
        0,
        r#"pairs.0.value="4" pairs.1.value="" pairs.2.key=i/named pairs.2.value="1" pairs.3.key=i/numbered pairs.3.value="2"
           pairs.4.key=i/properties pairs.4.value="3""#,
    ),
    ("quota 1GiB", 0, "set_by$"),
    ("status", 0, "quota_set_by$ usage_from=1 revoked=[] wrong_addresses=[] nodes.0.tables=null"),
    ("import list.json", 2, "error$ exit_code=2"),
    ("import list.json --json-values", 0, "put=1"),
    ("get j/list", 0, r#"value="[1,null]""#),
    ("import text.env --json-values", 0, "put=1"),
    ("get number", 0, r#"value="\"7\"""#),
];

const BENCH_FIELDS: &str = "\
    op=add histogram.0.below_us# histogram.0.calls# stages_us.queue# stages_us.propose# stages_us.sync# \
    stages_us.replicate# stages_us.apply# stages_us.reply# clients=1 max_us# ops_per_s# p50_us# p99_us# \
    seconds# value_bytes#";

/// Of a node in `status`.
const NODE_FIELDS: &str = "\
    address$ applied# committed# disk_bytes# durable# fsync_p50_us fsync_p99_us id=1 lag last# leader=1 \
    max_raft_state no_space pairs# raft_state_bytes# reachable=true role=leader sessions# snapshot# syncs# \
    term#";

/// The numbers in its `counters`. The counters of other refusals appear with their first refusal.
const COUNTERS: &str = "\
    log_batches log_bytes log_idle_syncs log_rotations log_segments_recycled log_syncs \
    log_writes_without_room map_followers_now map_history_since map_lives_now map_quota_bytes_now \
    map_read_snapshot_bytes_now map_read_snapshots_now map_used_bytes_now net_client_connections \
    net_clients_turned_away net_datagrams_sent net_dials_failed net_dropped_full net_dropped_unconnected \
    net_handshakes_turned_away net_malformed net_peer_connections net_peer_replaced net_refused net_rivals \
    net_slow_readers net_slow_senders net_snapshots_received net_snapshots_refused net_snapshots_sent \
    node_asked_other node_asked_read node_asked_transaction node_asked_watch node_asked_write node_boot \
    node_fill_bytes_now node_filled_bytes_now node_refused_busy node_refused_no_space \
    node_refused_not_allowed node_refused_quota node_requests node_requests_us_queue \
    node_snapshots_written node_write_batches node_writes node_writes_us_apply \
    node_writes_us_propose node_writes_us_replicate node_writes_us_reply node_writes_us_sync \
    raft_leader_changes raft_regressions";

#[tokio::test(flavor = "multi_thread")]
async fn map_subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_9::unpack();
    let cluster = start_node_and_run_calls(folder.path(), FILES, MAP_CALLS);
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
    let folder = v0_9::unpack();
    let cluster = start_node_and_run_calls(folder.path(), FILES, CLUSTER_CALLS);
    check_bench_report(&cluster, folder.path(), "--op add --clients 1 --keys 2", BENCH_FIELDS);
    let flags = "--op put-for --order sequential --keys 3 --clients 1 --seed 7 --warm-up 0s --prefix b/";
    check_bench_report(&cluster, folder.path(), flags, "op=put-for operations#");
    let first = cluster.clerk().get_with_ttl(["b/key-000000000000"]).await.unwrap().remove(0);
    assert!(first.unwrap().left.is_some());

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
    let counters = COUNTERS.split(' ').map(|name| format!(" nodes.0.counters.{name}#"));
    let fields =
        String::from_iter(NODE_FIELDS.split(' ').map(|field| format!(" nodes.0.{field}")).chain(counters));
    assert_exit_code_and_fields("RAFTMAP_ADDRESS", &status, 0, &fields);
    assert!(String::from_utf8_lossy(&status.stderr).contains("TRACE"), "RAFTMAP_LOG: {status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_quotas_and_pipes_keep_their_exit_codes_and_output() {
    let temp = v0_9::unpack();
    let folder = temp.path();
    fs::write(folder.join("zipped.env.gz"), GZIPPED).unwrap();
    let cluster = start_node_and_run_calls(folder, FILES, IMPORT_CALLS);
    assert_eq!(fs::read_to_string(folder.join("out/mr-out-0")).unwrap(), "1/1\n");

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

#[test]
fn a_lost_lock_exits_with_code_3_and_a_stopped_node_is_reported_unreachable() {
    let folder = v0_9::unpack();
    let mut cluster = start_node_and_run_calls(folder.path(), FILES, &[]);
    let call = |command, args| run_in_folder(command, folder.path(), args);
    let lock = cluster.operator_command(&Program::current());
    let lost = std::thread::scope(|scope| {
        let holder = scope.spawn(|| call(lock, "lock job --json --ttl 1h --timeout 60s -- sh hold.sh"));
        eventually_blocking("the job", || folder.path().join("held").exists());
        tokio::runtime::Runtime::new().unwrap().block_on(async { expire_locks(&cluster.clerk()).await });
        holder.join().unwrap()
    });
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
