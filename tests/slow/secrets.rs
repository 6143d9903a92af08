//! Members whose secret is wrong, or changes in another order than the manual's.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use raftmap::net::identity::{self, Authority};
use raftmap::{Address, Clerk, ConnectOptions, Node, NodeConfig, NodeOptions, admin, chain};
use support::{
    DEADLINE, Member, RunningProcess, TIMEOUT, eventually, eventually_blocking, free_addresses, node_config,
    raftmap_command, run,
};

/// The directories of up to three members, each with its own copy of the directory `secret`.
struct Site {
    dir: tempfile::TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
}

impl Site {
    fn new() -> Self {
        let site = Self { dir: tempfile::tempdir().unwrap(), addresses: free_addresses(3) };
        for name in ["secret", "other"] {
            identity::new_cluster(&site.path(name)).unwrap();
        }
        for copy in ["first", "id-1", "id-2", "id-3"] {
            site.copy("secret", copy);
        }
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn copy(&self, from: &str, to: &str) {
        fs::create_dir_all(self.path(to)).unwrap();
        for file in ["ca.pem", "ca-key.pem"] {
            fs::copy(self.path(from).join(file), self.path(to).join(file)).unwrap();
        }
    }

    /// Takes both steps of a rotation, in `secret` only.
    fn rotate(&self) {
        identity::new_authority(&self.path("secret")).unwrap();
        identity::drop_authority(&self.path("secret")).unwrap();
    }

    fn options(&self, id: u64, data: &str) -> NodeOptions {
        let identity = Some(self.path(&format!("id-{id}")));
        let config = NodeConfig { identity, ..node_config(id, self.path(data), self.addresses[&id]) };
        NodeOptions::of(config).join(self.addresses.values().map(|address| Address::from(*address)))
    }

    async fn start(&self, id: u64) -> Member {
        Member::start(self.options(id, &format!("data-{id}"))).await
    }

    /// Starts and bootstraps the first `count` members, and waits until they are all connected to each other.
    async fn start_cluster(&self, count: u64) -> Vec<Member> {
        let mut members = Vec::new();
        for id in 1..=count {
            // `init` waits for every join address.
            let founders = (1..=count).map(|id| Address::from(self.addresses[&id]));
            members.push(Member::start(self.options(id, &format!("data-{id}")).join(founders)).await);
        }
        let listed = Vec::from_iter((1..=count).map(|id| (id, self.addresses[&id].into())));
        admin::init(&listed, &self.identity("secret"), DEADLINE).await.unwrap();

        for member in &members {
            member.wait_ready().await;
            eventually("a handshake with each member", async || {
                member.node.monitor().report().await.unwrap().roster.unreached.is_empty()
            })
            .await;
        }
        members
    }

    fn identity(&self, name: &str) -> ConnectOptions {
        ConnectOptions { identity: Some(self.path(name)) }
    }

    /// Waits until member `id` serves a client with the identity `name`.
    async fn wait_until_accepted(&self, id: u64, name: &str) {
        eventually("an answer", async || {
            admin::status(self.addresses[&id], &self.identity(name), DEADLINE).await
        })
        .await;
    }

    /// Waits until every member has finished its rotation, and checks that only the new secret works.
    async fn check_rotation_ends(&self, members: &[Member]) {
        for (id, member) in (1..).zip(members) {
            eventually("one trusted CA", async || {
                member.node.monitor().report().await.unwrap().authorities.unwrap().trusted.len() == 1
            })
            .await;
            self.wait_until_accepted(id, "secret").await;
            assert!(admin::status(self.addresses[&id], &self.identity("first"), DEADLINE).await.is_err());
        }
        let servers = Vec::from_iter(self.addresses.values().copied());
        let client = Clerk::connect(&servers, &self.identity("secret")).unwrap();
        client.with_deadline(DEADLINE).put("rotated", "yes").await.unwrap();
    }
}

/// Waits until the node gives a reason for not being ready that contains `cause`, and returns that reason.
async fn wait_for_cause(member: &Member, cause: &str) -> String {
    eventually(cause, async || {
        let reason = member.node.monitor().readiness().await.unwrap().to_string();
        if reason.contains(cause) { Ok(reason) } else { Err(reason) }
    })
    .await
}

/// Each member reloads only once, so it must finish by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_steps_of_one_or_two_rotations_are_loaded_when_they_are_copied_at_once() {
    for rotations in [1, 2] {
        let site = Site::new();
        let members = site.start_cluster(3).await;
        (0..rotations).for_each(|_| site.rotate());

        for (id, member) in (1..).zip(&members) {
            site.copy("secret", &format!("id-{id}"));
            if let Err(unfinished) = member.node.reload_identity().await {
                assert!(chain(&unfinished).contains("give every member the new secret"), "{unfinished:?}");
            }
        }
        site.check_rotation_ends(&members).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_from_start_member_load_a_rotated_secret_by_themselves() {
    let site = Site::new();
    let mut members = Vec::new();
    for id in 1..=3 {
        let [data, secret] = ["data", "id"].map(|name| site.path(&format!("{name}-{id}")));
        members
            .push(Member::from(Node::start_member(data, id, site.addresses.clone(), secret).await.unwrap()));
    }
    members[0].node.init_cluster(DEADLINE).await.unwrap();

    site.rotate();
    for id in 1..=3 {
        site.copy("secret", &format!("id-{id}"));
    }
    for id in 1..=3 {
        site.wait_until_accepted(id, "secret").await;
    }
    site.check_rotation_ends(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_ahead_in_a_rotation_stays_connected_and_names_the_one_behind() {
    let site = Site::new();
    let members = site.start_cluster(2).await;
    for obstacle in ["node 2 is connected with a certificate", "node 2 is not accepting the new certificate"]
    {
        site.rotate();
        site.copy("secret", "id-1");
        members[0].put("both", "are connected").await.unwrap();
        eventually(obstacle, async || {
            let unfinished = chain(&members[0].node.reload_identity().await.unwrap_err());
            if unfinished.contains(obstacle) { Ok(()) } else { Err(unfinished) }
        })
        .await;
        members[0].put("both", "vote").await.unwrap();

        let servers = site.addresses[&1].to_string();
        let secret = site.path("first").display().to_string();
        eventually("the member that is behind", async || {
            let status = run(&["status", "--timeout", TIMEOUT, "--servers", &servers, "--identity", &secret]);
            if status.stdout_text().contains("the rotation waits for node 2") { Ok(()) } else { Err(status) }
        })
        .await;
    }

    site.copy("secret", "id-2");
    let _may_wait_for_node_1 = members[1].node.reload_identity().await;
    site.check_rotation_ends(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_on_both_sides_of_a_missed_rotation_report_the_failed_handshake() {
    let site = Site::new();
    for member in site.start_cluster(2).await {
        member.node.crash();
    }
    site.rotate();
    site.copy("secret", "id-1");

    let members = [site.start(1).await, site.start(2).await];
    wait_for_cause(&members[0], "one side has missed a rotation").await;
    wait_for_cause(&members[1], "copy the cluster's secret again").await;

    site.copy("secret", "id-2");
    assert!(members[1].node.reload_identity().await.unwrap());
    for member in &members {
        member.wait_ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joiner_with_a_revoked_key_reports_that_and_the_cluster_stays_ready() {
    let site = Site::new();
    let members = site.start_cluster(1).await;
    fs::remove_dir_all(site.path("id-2")).unwrap();
    identity::issue_node(&site.path("secret"), 2, &site.path("id-2")).unwrap();
    members[0].revoke_key(identity::show(&site.path("id-2")).unwrap().fingerprint.0).await.unwrap();

    wait_for_cause(&site.start(2).await, "the key of node/2 is revoked").await;
    eventually("readiness", async || members[0].node.monitor().readiness().await.unwrap().is_ready()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_takes_another_secret_and_id_until_it_has_joined() {
    let site = Site::new();
    let _cluster = site.start_cluster(1).await;
    site.copy("other", "id-2");
    site.copy("other", "id-3");

    // These two meet each other, which binds neither.
    let strays = [Member::start(site.options(3, "data")).await, site.start(2).await];
    for stray in strays {
        let reason = wait_for_cause(&stray, "all members need the same secret").await;
        assert!(!reason.contains("init") && !reason.contains("restore"), "{reason}");
        stray.node.shutdown().await.unwrap();
    }

    site.copy("secret", "id-2");
    let joined = Member::start(site.options(2, "data")).await;
    joined.wait_ready().await;
    joined.node.shutdown().await.unwrap();

    site.copy("secret", "id-3");
    site.copy("other", "id-2");
    for (id, refusal) in [(3, "belongs to node 2"), (2, "use the secret or the certificate")] {
        let refused = Node::start(site.options(id, "data")).await.unwrap_err();
        assert!(refused.to_string().contains(refusal), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_a_wrong_secret_is_told_which_one_it_needs() {
    let site = Site::new();
    let _node = site.start(1).await;
    let cluster = Authority::load(&site.path("secret")).unwrap().cluster();
    Authority::named(cluster).unwrap().save(&site.path("namesake")).unwrap();

    for (name, advice) in [("other", "name the secret of its cluster"), ("namesake", "the current secret")] {
        eventually(advice, async || {
            let refused =
                admin::status(site.addresses[&1], &site.identity(name), DEADLINE).await.unwrap_err();
            if chain(&refused).contains(advice) { Ok(()) } else { Err(refused) }
        })
        .await;

        // `init` waits for as long as it may, and must not advise starting a node that runs.
        eventually("the cause in the error of init", async || {
            let listed = [(1, site.addresses[&1].into())];
            let failed =
                admin::init(&listed, &site.identity(name), Duration::from_secs(1)).await.unwrap_err();
            let message = chain(&failed);
            if message.contains(advice) && !message.contains("start it") { Ok(()) } else { Err(message) }
        })
        .await;
    }
}

/// Starts `serve` for node `id` of the site, with more arguments.
fn serve(site: &Site, id: u64, more: &[&str]) -> RunningProcess {
    let line = format!(
        "serve --id {id} --dir data-{id} --identity id-{id} --listen {} --join {} --http 127.0.0.1:0",
        site.addresses[&id], site.addresses[&1]
    );
    RunningProcess::start(
        raftmap_command(&Vec::from_iter(line.split(' '))).args(more).current_dir(site.dir.path()),
    )
}

fn wait_for_readyz(node: &RunningProcess, expected: &str) {
    let line = node.wait_for_line("serves its status at");
    let address = line.rsplit("http://").next().unwrap().trim();
    eventually_blocking(expected, || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        if response.contains(expected) { Ok(()) } else { Err(response) }
    });
}

#[test]
fn serve_gives_the_cause_of_its_wait_in_the_words_of_the_command() {
    let site = Site::new();
    let first = serve(&site, 1, &[]);
    wait_for_readyz(&first, "raftmap init");

    site.copy("other", "id-2");
    let joiner = serve(&site, 2, &[]);
    wait_for_readyz(&joiner, "all members need the same secret");
    joiner.wait_for_line("all members need the same secret");
    first.wait_for_line("one side rejects the other's certificate");
}
