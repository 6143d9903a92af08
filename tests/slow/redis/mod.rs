//! `serve --redis`: bare bytes here, and a real Redis server and real clients in `tools`.

mod access;
mod channels;
mod client;
mod databases;
mod followers;
mod pipelines;
mod scripts;
mod tools;

use std::io::{Read, Write};

use self::client::{LISTENING_LOG_PREFIX, LONG_DEADLINE_FLAGS, RedisClient, connect, start, start_three};
use super::process::after_shell_command;
use support::{CommandOutput, RunningProcess, TIMEOUT, eventually_blocking, raftmap_command};

#[test]
fn unsupported_redis_features_return_errors_and_bad_input_changes_nothing() {
    let (alone, port) = start(&["--redis-no-scripts", "--redis-prefix", ""]);
    let mut client = connect(&port);
    client.assert_replies_start_with("LPUSH l 1", "-ERR unknown command 'LPUSH': raftmap holds strings");
    client
        .assert_replies_start_with("EVAL x 0", "-ERR unknown command 'EVAL': this listener runs no scripts");
    client.assert_replies_start_with(
        "SET l me NX PX 9000000\nSET l you IFEQ other\nDELEX l IFEQ you\nDELIFEQ l me",
        "+OK $-1 :0 :1",
    );
    client.assert_replies_start_with(
        "SET k 1 EX 9000\nEXPIRE k 99999 LT\nEXPIRE k 99999 GT\nINCR k\nTTL k",
        "+OK :0 :1 :2 :99",
    );
    client.assert_replies_start_with("SET a 1\nSET \"\" 1\nSET b 1", "+OK -ERR outside the limits: ");
    client.assert_replies_start_with("MSET c 1 \"\" 1", "-ERR outside the limits: ");
    for refused in [
        "SELECT 1",
        "CONFIG SET save 1",
        "SCAN 7",
        "SUBSCRIBE __keyspace@1__:k",
        "PUBLISH __keyspace@0__:k set",
        "SETRANGE c 9999999 x",
        "CLIENT MAINT_NOTIFICATIONS on", // go-redis#3536, redis-py#3852: an error, and the connection stays
    ] {
        client.assert_replies_start_with(refused, "-ERR ");
    }
    for malformed in ["*99999999999", "*2\r\n$99999999999", "*1\r\n$-3", "*1\r\n:1", "SET \"c 1"] {
        let mut stranger = connect(&port);
        stranger.assert_replies_start_with(malformed, "-ERR Protocol error");
        assert_eq!(stranger.reply(), "");
    }
    assert_eq!(connect(&port).pipeline("POST / HTTP/1.1\nSET c 1"), "+OK ");
    client.assert_replies_start_with("KEYS *", "*3 $1 a $1 b $1 k");
    assert_eq!(alone.call(&["get", "k"]).stdout_text(), "2");

    let mut listener = connect(&port);
    listener.assert_replies_start_with("SUBSCRIBE __keyspace@0__:e", "*3 $9 subscribe");
    client.assert_replies_start_with("SET e 1 PX 10", "+OK");
    assert!(listener.reply().ends_with(":e $3 set") && listener.reply().ends_with(":e $7 expired"));
    client.pipeline(&(0..1_500).map(|key| format!("SET {key} x")).collect::<Vec<_>>().join("\n"));
    client.assert_replies_start_with("DBSIZE\nFLUSHDB\nDBSIZE", ":1503 +OK :0");
}

/// jedis#3187, go-redis#1121: clients send again what is not answered in time.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_the_same_map_over_redis_and_replies_without_a_quorum() {
    let (mut cluster, ports) = start_three(&[]).await;
    client::assert_no_increment_is_lost(&cluster, &ports, "MULTI\nINCR n\nEXPIRE n 9000\nEXEC", "*2 :", 10);
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    // The member soon closes each connection.
    let ask = |lines: &str| {
        eventually_blocking(lines, || {
            let replies = connect(&ports[0]).pipeline(&format!("{lines}\nECHO end"));
            replies.strip_suffix(" $3 end").map(String::from)
        })
    };
    assert!(ask("GET n").starts_with("-TRYAGAIN not done"));
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1 n";
    let replies = ask(&format!("{script}\nGET n\nECHO x\n{script}"));
    assert_eq!(
        ["-LOADING not done", "-TRYAGAIN"].map(|code| replies.matches(code).count()),
        [2, 1],
        "{replies}"
    );

    // Only the first command waits, unless the others take long to arrive.
    let replies = ask("GET n\nDBSIZE\nMULTI\nINCR n\nEXEC\nECHO x\n".repeat(5).trim_end());
    let counts = ["-TRYAGAIN", "+QUEUED", "$1 x"].map(|message| replies.matches(message).count());
    assert!(counts == [15, 5, 5] && replies.contains("an earlier command"), "{replies}");

    let replies = ask("PING\nROLE\nSENTINEL MASTER raftmap");
    assert_eq!(replies.matches("-TRYAGAIN").count(), 3, "{replies}");
    assert!(ask("INFO").contains("role:slave\\r\\nmaster_link_status:down"));
    assert_eq!(ask("SENTINEL GET-MASTER-ADDR-BY-NAME raftmap"), "*-1");
    assert!(ask("SENTINEL MASTERS").contains("s_down"));
}

/// A Sentinel client looks for another master only then.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_closes_its_connections() {
    let (mut cluster, ports) = start_three(&[]).await;
    let [mut idle, mut busy] = [(); 2].map(|()| connect(&ports[0]));
    idle.assert_replies_start_with("ECHO x", "$1 x");
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    busy.assert_replies_start_with("GET n", "-TRYAGAIN");
    assert_eq!([idle.read_to_end(), busy.read_to_end()], ["", ""]);
}

#[test]
fn a_member_with_a_quorum_names_itself_as_the_master() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    client.assert_replies_start_with(
        "SENTINEL get-master-addr-by-name raftmap",
        &format!("*2 $9 127.0.0.1 ${} {port}", port.len()),
    );
    client.assert_replies_start_with(
        "SENTINEL GET-MASTER-ADDR-BY-NAME other\nSENTINEL MASTER other",
        "*-1 -ERR No such master",
    );
    client.assert_replies_start_with(
        "SENTINEL SENTINELS raftmap\nSENTINEL REPLICAS raftmap\nSENTINEL FAILOVER raftmap",
        "*0 *0 -ERR",
    );
    client.assert_replies_start_with("PING\nROLE", "+PONG *3 $6 master");
    assert!(client.pipeline("SENTINEL MASTERS").contains("$5 flags $6 master"));
    client.assert_replies_start_with("INFO replication", "$28 # Replication\\r\\nrole:master");

    let (_alone, port) = start(&["--redis-advertise", "redis.example:7"]);
    connect(&port)
        .assert_replies_start_with("SENTINEL GET-MASTER-ADDR-BY-NAME raftmap", "*2 $13 redis.example $1 7");
}

#[test]
fn an_oversized_redis_command_gets_an_error_reply() {
    let (_alone, port) = start(&[]);
    assert!(connect(&port).call(&["SET", "k", &"x".repeat(20 << 20)]).contains("the command is too long"));
}

#[test]
fn a_configured_redis_password_is_enforced_and_non_loopback_needs_tls() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("password"), "\u{feff}sesame\r\n").unwrap();
    let password = ["--redis-password-file", &path("password")];
    let open = raftmap_command(&["serve", "--redis", "0.0.0.0:0", "--dir", &path("data")])
        .args(password)
        .output()
        .unwrap();
    assert!(
        CommandOutput::from_output(open).expect_code(2).stderr.contains("needs TLS")
            && !dir.path().join("data").exists()
    );

    let (_alone, port) = start(&password);
    let mut client = connect(&port);
    for refused in ["SET a 1\nSET b 1", "HELLO 3", "MULTI", "PSUBSCRIBE *"] {
        client.assert_replies_start_with(refused, "-NOAUTH");
    }
    client.assert_replies_start_with("AUTH root sesame", "-WRONGPASS");
    client.assert_replies_start_with("AUTH sesam", "-WRONGPASS");
    client.assert_replies_start_with("AUTH sesame\nDBSIZE\nRESET\nDBSIZE", "+OK :0 +RESET -NOAUTH");
}

#[test]
fn a_reading_client_gets_all_replies_of_a_pipeline_larger_than_the_output_buffer() {
    let (alone, port) = start(&[]);
    let part = "x".repeat(100_000);
    (0..10).for_each(|_| _ = alone.call(&["append", "large", &part]).expect_code(0));
    let mut client = connect(&port);
    client.0.get_mut().write_all(format!("{}QUIT\r\n", "GET large\r\n".repeat(40)).as_bytes()).unwrap();
    let mut replies = Vec::new();
    client.0.read_to_end(&mut replies).unwrap();
    assert!(replies.len() > 40_000_000 && replies.ends_with(b"+OK\r\n"), "{} bytes", replies.len());
}

#[test]
fn unauthenticated_connections_neither_starve_the_log_of_descriptors_nor_lock_out_a_client() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("password"), "sesame \n").unwrap();
    let address = support::free_address().to_string();
    let mut serve =
        raftmap_command(&["serve", "--listen", &address, "--dir", "data", "--max-raft-state", "256KiB"]);
    serve.args(["--redis", "127.0.0.1:0", "--redis-password-file", "password"]).args(LONG_DEADLINE_FLAGS);
    let node = RunningProcess::start(after_shell_command("ulimit -n 128", &serve).current_dir(&dir));
    let port = node.wait_for_line(LISTENING_LOG_PREFIX);
    let mut early = connect(&port);
    early.assert_replies_start_with("AUTH sesame", "+OK");

    let _idle: Vec<RedisClient> = (0..200).map(|_| connect(&port)).collect();
    node.wait_for_line("have not logged in");
    let mut late = connect(&port);
    late.assert_replies_start_with("AUTH sesame", "+OK");
    let value = "x".repeat(30_000);
    for _ in 0..30 {
        support::run(&["put", "k", &value, "--servers", &address, "--timeout", TIMEOUT]).expect_code(0);
    }
    early.assert_replies_start_with("PING", "+PONG");

    let mut clients = Vec::new();
    let is_refused = |_| {
        clients.push(connect(&port));
        let client = clients.last_mut().unwrap();
        client.assert_replies_start_with("AUTH sesame", "+OK");
        let _closed = client.0.get_mut().write_all(b"PING\r\n");
        client.reply().contains("max number of clients")
    };
    assert_eq!((0..100).position(is_refused), Some(54), "56 of 64 connections may be clients");
}
