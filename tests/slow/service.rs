//! The support of `serve` for service managers: variables, JSON logs and notifications; and the man pages.

use std::os::unix::net::UnixDatagram;
use std::process::Stdio;

use serde_json::Value;

use support::{CommandOutput, DEADLINE, TIMEOUT, free_address, raftmap_command, run};

fn json_lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}")))
        .collect()
}

#[test]
fn a_node_is_configured_by_variables_alone_logs_json_and_notifies_its_manager() {
    let (dir, listen) = (tempfile::tempdir().unwrap(), free_address().to_string());
    let manager = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let until = |wanted: &str| loop {
        let mut message = [0; 1_024];
        let length = manager.recv(&mut message).expect(wanted);
        if String::from_utf8_lossy(&message[..length]).trim() == wanted {
            break;
        }
    };
    let serve = || {
        let mut command = raftmap_command(&["serve", "--exit-with-stdin"]);
        command.envs([("RAFTMAP_ID", "7"), ("RAFTMAP_LISTEN", &listen), ("RAFTMAP_LOG_FORMAT", "json")]);
        command.envs([("RAFTMAP_LEARNER", "false"), ("RAFTMAP_NO_REPAIR", "1"), ("RAFTMAP_JOIN", "")]);
        command.env("RAFTMAP_DIR", dir.path().join("data"));
        command
    };
    let mut node = serve();
    node.env("NOTIFY_SOCKET", dir.path().join("notify")).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut node = node.spawn().unwrap();
    until("READY=1");
    run(&["init", "--peers", &format!("7={listen}"), "--timeout", TIMEOUT]).expect_code(0);
    until("STATUS=ready");
    assert_eq!(
        run(&["status", "--json", "--servers", &listen, "--timeout", TIMEOUT]).expect_code(0).json()["leader"],
        7
    );
    drop(node.stdin.take());
    until("STOPPING=1");
    let lines =
        json_lines(&CommandOutput::from_output(node.wait_with_output().unwrap()).expect_code(0).stderr);
    let says = |line: &Value| {
        line["message"] == format!("node 7 listens on {listen}") && line["timestamp"].is_string()
    };
    assert!(lines.iter().any(says) && lines.iter().any(|line| line["message"] == "role"), "{lines:?}");

    let refused = CommandOutput::from_output(
        serve().env("RAFTMAP_MAX_RAFT_STATE", "1").env("RAFTMAP_LOG", "off").output().unwrap(),
    );
    assert_eq!(json_lines(&refused.expect_code(2).stderr)[0]["level"], "ERROR");
    CommandOutput::from_output(serve().env("RAFTMAP_NO_REPAIR", "perhaps").output().unwrap()).expect_code(2);
}

#[cfg(target_os = "linux")]
#[test]
fn a_service_manager_at_an_abstract_socket_gets_every_notification() {
    use std::os::linux::net::SocketAddrExt;
    let (dir, listen) = (tempfile::tempdir().unwrap(), free_address().to_string());
    let name = dir.path().display().to_string();
    let manager = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    let manager = UnixDatagram::bind_addr(&manager).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let until = |wanted: &str| {
        let is_wanted = |_| {
            let mut message = [0; 1_024];
            let length = manager.recv(&mut message).expect(wanted);
            message[..length].trim_ascii() == wanted.as_bytes()
        };
        assert!((0..1_000).any(is_wanted), "{wanted}");
    };
    let mut serve =
        raftmap_command(&["serve", "--exit-with-stdin", "--id", "1", "--listen", &listen, "--dir"]);
    serve.arg(dir.path()).env("NOTIFY_SOCKET", format!("@{name}")).env("WATCHDOG_USEC", "1000000");
    let mut node =
        serve.env_remove("WATCHDOG_PID").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    ["READY=1", "WATCHDOG=1", "WATCHDOG=1"].into_iter().for_each(until);
    drop(node.stdin.take());
    until("STOPPING=1");
    CommandOutput::from_output(node.wait_with_output().unwrap()).expect_code(0);
}

#[test]
fn each_subcommand_has_a_man_page() {
    let dir = tempfile::tempdir().unwrap();
    run(&["man", "--out", dir.path().join("man1").to_str().unwrap()]).expect_code(0);
    let page = |name: &str| std::fs::read_to_string(dir.path().join("man1").join(name)).unwrap();
    assert!(page("raftmap.1").contains("serve") && page("raftmap-cert-client.1").contains("name"));
    let commands = page("raftmap.1");
    let listed = commands.lines().filter_map(|line| line.strip_prefix(r"raftmap\-")?.strip_suffix("(1)"));
    assert_eq!(Vec::from_iter(listed.take(4)), ["demo", "serve", "status", "get"], "the order of the help");
    assert!(page("raftmap-serve.1").contains("RAFTMAP_HTTP"));
}
