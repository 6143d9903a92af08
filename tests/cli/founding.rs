//! Which command lines bootstrap a cluster, and which wait. No missing volume and no restore may give a second cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use raftmap::cluster::BootstrapState::AwaitsInit;
use serde_json::Value;
use support::{
    Cluster, CommandOutput, RunningProcess, THREE_IDS, TIMEOUT, eventually_blocking, free_addresses,
    raftmap_command,
};
use tempfile::TempDir;

/// Three machines on loopback. In a command line, `@1` to `@3` stand for their addresses.
struct Machines {
    dir: TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
}

impl Machines {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), addresses: free_addresses(3) }
    }

    fn with_addresses(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (id, address) in &self.addresses {
            text = text.replace(&format!("@{id}"), &address.to_string());
        }
        text
    }

    fn command(&self, line: &str) -> Command {
        let mut command = raftmap_command(&Vec::from_iter(self.with_addresses(line).split(' ')));
        command.current_dir(&self.dir);
        command
    }

    fn serve(&self, flags: &str) -> RunningProcess {
        let node = RunningProcess::start(&mut self.command(&format!("serve {flags}")));
        node.wait_for_line("listens on");
        node
    }

    fn run(&self, line: &str) -> CommandOutput {
        CommandOutput::run(&mut self.command(line))
    }

    /// Runs a client command, which must succeed.
    #[track_caller]
    fn call(&self, line: &str) -> CommandOutput {
        self.run(&format!("{line} --timeout {TIMEOUT}")).expect_code(0)
    }

    /// Waits until the status of the servers in `flags` satisfies `holds`.
    #[track_caller]
    fn wait_for_status(&self, flags: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually_blocking("the status", || {
            let status = self.run(&format!("status --json {flags}"));
            if status.code == Some(0) && holds(&status.json()) { Ok(status.json()) } else { Err(status) }
        })
    }

    /// Asserts that the one server in `flags` has no log, and answers no read.
    #[track_caller]
    fn assert_awaits_init(&self, flags: &str) {
        let status = self.wait_for_status(flags, |status| status["nodes"][0]["bootstrap_state"].is_string());
        assert_eq!(status["nodes"][0]["bootstrap_state"], "awaits_init", "{status}");
        self.run(&format!("get balance --timeout 300ms {flags}")).expect_code(4);
    }

    /// Restores a backup with the key `balance` into the directories `ids`.
    fn restore_one_backup(&self, ids: &[u64]) {
        let old = self.serve("--dir old --listen @1");
        self.call("put balance old --servers @1");
        self.call("backup --out map.backup --servers @1");
        drop(old);

        for id in ids {
            let restore = format!("restore --from map.backup --dir {id} --id {id} --listen @{id}");
            let done = self.run(&format!("{restore} --accept-lost-writes")).expect_code(0);
            assert!(done.stdout_text().contains("run raftmap init once"), "{done:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_members_with_peers_that_boot_without_their_volumes_wait_and_say_why() {
    let mut cluster = Cluster::start(&[]).await;
    cluster.put(&THREE_IDS, "old");
    cluster.kill_all();
    for id in [2, 3] {
        cluster.unmount(id);
        cluster.spawn_with(id, &["--wait-unit", "10ms"]);
    }

    cluster.assert_no_write_is_acknowledged(&[(2, AwaitsInit), (3, AwaitsInit)], "1s").await;
    let log = cluster.log(2);
    assert!(log.matches("its volume is not where it was").count() == 2, "{log}");
    eventually_blocking("the reason in `status`", || {
        let status = cluster.call_at(&[2], TIMEOUT, &["status"]);
        if status.stdout_text().contains("raftmap init") { Ok(()) } else { Err(status) }
    });

    // An operator who takes that for advice is told which member is missing.
    RunningProcess::start(&mut cluster.init_command(&THREE_IDS, TIMEOUT))
        .wait_for_line("node 1 does not answer");

    cluster.kill_all();
    [2, 3].into_iter().for_each(|id| cluster.mount(id));
    cluster.spawn_each(&THREE_IDS);
    assert_eq!(cluster.keys(&THREE_IDS), ["old"]);
}

#[test]
fn a_node_with_an_id_that_lists_nobody_waits_for_init_and_serves_no_empty_map_without_its_volume() {
    let machines = Machines::new();
    let first = machines.serve("--id 1 --dir volume --listen @1");
    machines.assert_awaits_init("--servers @1");
    // Another thread logs this once, perhaps before the line for which `serve` has waited.
    eventually_blocking("the advice", || first.stderr().contains("run raftmap init"));
    machines.call("init --peers 1=@1");
    machines.call("put balance 100 --servers @1");
    drop(first);

    let unmounted = machines.serve("--id 1 --dir empty --listen @1");
    machines.assert_awaits_init("--servers @1");
    drop(unmounted);

    let _first = machines.serve("--id 1 --dir volume --listen @1");
    assert_eq!(machines.call("get balance --servers @1").stdout_text(), "100");
}

#[test]
fn a_node_on_every_interface_waits_for_init_with_or_without_an_id_and_need_not_advertise() {
    let machines = Machines::new();
    machines.run("cert new-cluster --out secret").expect_code(0);
    for (at, id) in [(1, "--id 1 "), (2, "")] {
        let port = machines.addresses[&at].port();
        let place = format!("--dir {at} --allow-ephemeral-storage");
        let _node = machines.serve(&format!("{id}{place} --listen :{port} --identity secret"));
        let reach = format!("--servers @{at} --identity secret");
        machines.assert_awaits_init(&reach);
        machines.call(&format!("init --peers 1=@{at} --identity secret"));
        machines.call(&format!("put balance 100 {reach}"));
    }
}

#[test]
fn a_backup_that_is_restored_on_three_machines_gives_one_cluster_after_init() {
    let machines = Machines::new();
    machines.restore_one_backup(&THREE_IDS);
    let serve = |id| machines.serve(&format!("--id {id} --dir {id} --listen @{id} --join @1,@2,@3"));

    let others = [serve(2), serve(3)];
    let advice = "was restored, and serves nothing yet: stop the old cluster, start all new members, and run raftmap init";
    eventually_blocking("the advice", || others[0].stderr().contains(advice));
    let status =
        machines.wait_for_status("--servers @2", |status| status["nodes"][0]["bootstrap_state"].is_string());
    assert_eq!(status["nodes"][0]["bootstrap_state"], "restored", "{status}");
    assert!(status["nodes"][0]["waits_for"].to_string().contains(advice), "{status}");
    machines.run("put balance new --timeout 300ms --servers @2,@3").expect_code(4);

    let _first = serve(1);
    let partial = machines.run(&format!("init --peers 1=@1,2=@2 --timeout {TIMEOUT}")).expect_code(1);
    assert!(partial.stderr.contains("was restored, and is not listed"), "{partial:?}");
    machines.call("init --peers 1=@1,2=@2,3=@3");
    let status = machines.wait_for_status("--servers @1,@2,@3", |status| status["tolerates"] == 1);
    assert!(status["cluster_id"].is_string() && status["voters"] == 3, "{status}");
    assert_eq!(machines.call("get balance --servers @1,@2,@3").stdout_text(), "old");
    machines.call("put balance new --servers @1,@2,@3");
    eventually_blocking("the duplicate to be deleted", || !machines.dir.path().join("2/damaged").exists());
}

#[test]
fn init_names_the_silent_address_of_a_restored_node_and_succeeds_after_a_restart_without_it() {
    let machines = Machines::new();
    machines.restore_one_backup(&[1]);
    let _second = machines.serve("--id 2 --dir 2 --listen @2 --peers 1=@1,2=@2,3=@3");
    let first = machines.serve("--id 1 --dir 1 --listen @1 --peers 1=@1,2=@2,3=@3");

    let init =
        RunningProcess::start(&mut machines.command(&format!("init --peers 1=@1,2=@2 --timeout {TIMEOUT}")));
    init.wait_for_line(&machines.with_addresses("nobody answers at @3,"));
    drop((init, first));

    let _first = machines.serve("--id 1 --dir 1 --listen @1 --peers 1=@1,2=@2");
    machines.call("init --peers 1=@1,2=@2");
    assert_eq!(machines.call("get balance --servers @1").stdout_text(), "old");
}

#[test]
fn a_learner_joins_by_its_peers() {
    let machines = Machines::new();
    let _first = machines.serve("--dir 1 --listen @1");
    machines.call("put balance 100 --servers @1");

    let _learner = machines.serve("--id 2 --dir 2 --listen @2 --peers 1=@1,2=@2 --learner");
    let has_joined = |node: &Value| node["seat"] == "learner" && node["pairs"] == 1;
    let status = machines.wait_for_status("--servers @1,@2", |status| has_joined(&status["nodes"][1]));
    assert_eq!(status["voters"], 1, "{status}");
}
