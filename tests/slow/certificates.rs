//! Certificate rotation in a running cluster, by the commands of the manual.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, Keys, NodeConfig, NodeOptions};
use support::{
    CommandOutput, DEADLINE, Member, TIMEOUT, contenders, eventually, free_addresses, node_config,
    within_deadline,
};

type TestResult<T = ()> = Result<T, Box<dyn Error>>;

/// Members with the authority that signed their certificates, laid out as in the manual.
struct CertifiedCluster {
    dir: tempfile::TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
}

impl CertifiedCluster {
    fn new(members: u64) -> TestResult<Self> {
        let cluster = Self { dir: tempfile::tempdir()?, addresses: free_addresses(members) };
        cluster.run_expecting("cert new-cluster --out secrets/cluster", 0)?;
        for id in cluster.addresses.keys() {
            cluster.run_expecting(&cert_node_args(*id, &format!("secrets/node-{id}")), 0)?;
        }
        Ok(cluster)
    }

    /// Runs the command beside `secrets`.
    fn run(&self, line: &str) -> CommandOutput {
        let mut command = support::raftmap_command(&Vec::from_iter(line.split(' ')));
        CommandOutput::from_output(command.current_dir(self.dir.path()).output().unwrap())
    }

    /// As `run`, with this exit code. Returns the command's output.
    fn run_expecting(&self, line: &str, code: i32) -> TestResult<String> {
        let ended = self.run(line);
        assert_eq!(ended.code, Some(code), "{line}: {ended:?}");
        Ok(String::from_utf8(ended.stdout)? + &ended.stderr)
    }

    fn secret_path(&self, name: &str) -> PathBuf {
        self.dir.path().join("secrets").join(name)
    }

    fn copy_secrets(&self, files: &[&str], from: &str, to: &str) -> TestResult {
        for file in files {
            fs::copy(self.secret_path(from).join(file), self.secret_path(to).join(file))?;
        }
        Ok(())
    }

    /// Puts a new certificate in the place of the one that this member has.
    fn renew_certificate(&self, id: u64) -> TestResult {
        self.run_expecting(&cert_node_args(id, "secrets/new"), 0)?;
        self.copy_secrets(&["ca.pem", "cert.pem", "key.pem"], "new", &format!("node-{id}"))?;
        Ok(fs::remove_dir_all(self.secret_path("new"))?)
    }

    fn config(&self, id: u64) -> NodeConfig {
        let dir = self.dir.path().join(format!("data-{id}"));
        let (peers, identity) = (self.addresses.clone(), Some(self.secret_path(&format!("node-{id}"))));
        NodeConfig { peers, identity, ..node_config(id, dir, self.addresses[&id]) }
    }

    async fn start(&self, id: u64) -> Member {
        Member::start(self.config(id)).await
    }

    /// A member that leaves it to the others to lead, so that its own clerk has to connect to them.
    async fn start_follower(&self, id: u64) -> Member {
        Member::start(NodeOptions::of(self.config(id)).no_lead()).await
    }

    /// A client under a new identity.
    fn client(&self, name: &str) -> TestResult<Clerk> {
        self.run_expecting(
            &format!("cert client --cluster secrets/cluster --name {name} --out secrets/{name}"),
            0,
        )?;
        let servers: Vec<SocketAddr> = self.addresses.values().copied().collect();
        let options = ConnectOptions { identity: Some(self.secret_path(name)) };
        Ok(Clerk::connect(&servers, &options)?.with_deadline(DEADLINE))
    }
}

fn cert_node_args(id: u64, out: &str) -> String {
    format!("cert node --cluster secrets/cluster --id {id} --out {out}")
}

/// The messages of an error and its causes.
fn error_chain(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).map(|error| format!("{error}: ")).collect()
}

/// Waits until a call fails with this reason. Before that it may only time out.
async fn wait_until_refused<T: std::fmt::Debug>(
    reason: &str,
    call: impl AsyncFn(Duration) -> raftmap::Result<T>,
) {
    eventually(&format!("the refusal `{reason}`"), async || {
        let error = error_chain(&call(Duration::from_secs(2)).await.expect_err("it is refused"));
        if error.contains(reason) { Ok(()) } else { Err(error) }
    })
    .await;
}

/// Writes until it is stopped, and returns the count. Every write must be acknowledged.
fn spawn_writer(clerk: Clerk, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<raftmap::Result<usize>> {
    tokio::spawn(async move {
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            clerk.append("written", ".").await?;
            writes += 1;
            support::pause(Duration::from_millis(10)).await;
        }
        Ok(writes)
    })
}

/// Member 1 dials member 2. `running` is renewed while it runs; the other one is started again, and believes
/// the new authority alone.
async fn check_renewal_during_writes(running: u64) -> TestResult {
    let (cluster, other) = (CertifiedCluster::new(2)?, 3 - running);
    let (member, old) = (cluster.start_follower(running).await, cluster.start(other).await);
    old.node.init_cluster(DEADLINE).await?;
    member.wait_ready().await;
    let stop = Arc::new(AtomicBool::new(false));
    let writes = spawn_writer(member.clone(), stop.clone());

    assert!(!member.node.reload_identity().await?, "nothing is new");
    cluster.run_expecting("cert new-authority --cluster secrets/cluster", 0)?;
    cluster.renew_certificate(running)?;
    assert!(member.node.reload_identity().await?);
    assert!(!member.node.reload_identity().await?, "it is in use already");
    member.put("connected", "still").await?;

    old.node.crash();
    cluster.run_expecting("cert drop-authority --cluster secrets/cluster", 0)?;
    cluster.renew_certificate(other)?;
    let new = cluster.start(other).await;
    new.wait_ready().await;
    for member in [&member, &new] {
        member.put("connected", "again").await?;
    }
    stop.store(true, Ordering::Relaxed);
    let writes = writes.await??;
    let written = member.get("written").await?.expect("it was acknowledged");
    assert_eq!(written.value.len(), writes);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_dials_with_its_renewed_certificate_while_writes_go_on() -> TestResult {
    check_renewal_during_writes(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_accepts_with_its_renewed_certificate_while_writes_go_on() -> TestResult {
    check_renewal_during_writes(2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reloading_an_unsuitable_certificate_changes_nothing() -> TestResult {
    let cluster = CertifiedCluster::new(2)?;
    let (one, two) = (cluster.start(1).await, cluster.start(2).await);
    one.node.init_cluster(DEADLINE).await?;
    one.wait_ready().await;
    cluster.copy_secrets(&["cert.pem"], "node-2", "node-1")?;
    let refused = one.node.reload_identity().await.expect_err("its key is another's");
    assert!(refused.to_string().contains("cert.pem"), "{refused}");
    two.node.crash();
    let two = cluster.start(2).await;
    two.wait_ready().await;
    one.put("connected", "again").await?;
    Ok(())
}

/// The manual's steps, with a member that was forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_authority_is_rotated_during_writes() -> TestResult {
    let cluster = CertifiedCluster::new(3)?;
    let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start(3).await];
    nodes[0].node.init_cluster(DEADLINE).await?;
    nodes[0].wait_ready().await;
    let (stop, old_app) = (Arc::new(AtomicBool::new(false)), cluster.client("app")?);
    old_app.put("client", "old").await?;
    let writes = spawn_writer(nodes[0].clone(), stop.clone());

    cluster.run_expecting("cert new-authority --cluster secrets/cluster", 0)?;
    for id in [1, 2] {
        cluster.renew_certificate(id)?;
        assert!(nodes[id as usize - 1].node.reload_identity().await?);
    }
    old_app.put("client", "still").await?;
    let app = cluster.client("new-app")?;
    app.put("client", "new").await?;

    cluster.run_expecting("cert drop-authority --cluster secrets/cluster", 0)?;
    // Node 1 notices only a member that it is connected to.
    eventually("node 1 to lead and hear node 3", async || {
        let is_leader = nodes[0].transfer_leadership(Some(1)).await.is_ok();
        is_leader
            && nodes[0].members().await.is_ok_and(|members| members.node == 1 && members.tolerates == Some(1))
    })
    .await;
    cluster.copy_secrets(&["ca.pem"], "cluster", "node-1")?;
    let refused = error_chain(&nodes[0].node.reload_identity().await.expect_err("node 3 would be left out"));
    assert!(refused.contains("node 3 is"), "{refused}");
    cluster.renew_certificate(3)?;
    assert!(nodes[2].node.reload_identity().await?);
    for id in [1, 2] {
        cluster.copy_secrets(&["ca.pem"], "cluster", &format!("node-{id}"))?;
        // They hear in a moment that member 3 has another certificate.
        let member = &nodes[id as usize - 1];
        eventually("the new CA alone to be trusted", async || member.node.reload_identity().await.is_ok())
            .await;
    }
    app.put("client", "newer").await?;
    wait_until_refused("was dropped there", async |time| old_app.with_deadline(time).get("client").await)
        .await;
    let status =
        format!("status --timeout {TIMEOUT} --identity secrets/app --servers {}", cluster.addresses[&1]);
    eventually("the reason in `status`", async || {
        cluster.run(&status).expect_code(4).stderr.contains("was dropped there")
    })
    .await;

    stop.store(true, Ordering::Relaxed);
    let writes = writes.await??;
    let written = app.get("written").await?.expect("it was acknowledged");
    assert_eq!(written.value.len(), writes);
    Ok(())
}

/// By clients and members that hold it, and not by those without whom the cluster would stand still.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_key_opens_no_connection_and_its_open_connections_are_closed() -> TestResult {
    let cluster = CertifiedCluster::new(3)?;
    let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start_follower(3).await];
    nodes[0].node.init_cluster(DEADLINE).await?;
    for node in &nodes {
        node.wait_ready().await;
    }
    let (app, _operator) = (cluster.client("app")?, cluster.client("operator")?);
    app.put("connected", "app").await?;
    let servers: Vec<String> = cluster.addresses.values().map(SocketAddr::to_string).collect();
    let options = format!("--identity secrets/operator --timeout {TIMEOUT} --servers {}", servers.join(","));
    let revoke = |key: &str, code| cluster.run_expecting(&format!("cert revoke {key} {options}"), code);
    let is_needed =
        |output: &str| output.contains("the leader uses this key") || output.contains("no majority");
    // The leader refuses while it uses the key, or is not connected to a majority with other keys.
    let once_possible = async |key: &str| {
        eventually("a leader that does not need the key", async || {
            let ended = cluster.run(&format!("cert revoke {key} {options}"));
            if is_needed(&ended.stderr) {
                Err(ended.expect_code(1))
            } else {
                Ok(ended.expect_code(0).stdout_text().to_owned())
            }
        })
        .await
    };

    let fingerprint = cluster.run_expecting("cert show secrets/app --json", 0)?;
    let output = once_possible("secrets/app").await;
    let key = output.split(' ').nth(1).expect("key FINGERPRINT is revoked");
    assert!(fingerprint.contains(key), "{output}");
    revoke(key, 0)?;
    let status = format!("status --json {options}");
    eventually("the key in `status`", async || cluster.run(&status).json()["revoked"][0] == key).await;
    wait_until_refused("revoked", async |time| app.with_deadline(time).put("connected", "still").await).await;
    cluster.client("new-app")?.put("connected", "by another key").await?;

    assert!(revoke("secrets/operator", 1)?.contains("this request was sent with"));
    assert!(revoke("secrets/nobody", 2)?.contains("no file"));
    once_possible("secrets/node-3").await;
    // One of these two leads, and the other one completes its majority.
    for key in ["secrets/node-1", "secrets/node-2"] {
        let output = revoke(key, 1)?;
        assert!(is_needed(&output), "{output}");
    }
    let member = &nodes[2];
    let refused = member.with_deadline(Duration::from_secs(1)).put("connected", "cut off").await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.renew_certificate(3)?;
    assert!(member.node.reload_identity().await?);
    member.put("connected", "again").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_end_when_their_certificate_is_refused() -> TestResult {
    for reason in ["is revoked", "was dropped"] {
        let cluster = CertifiedCluster::new(1)?;
        let (node, app) = (cluster.start(1).await, cluster.client("app")?);
        let (mut watch, mut mirror) = (app.watch(Keys::all(), None).await?, app.mirror(Keys::all()).await?);
        let hour = Duration::from_secs(3_600);
        let (_held, lease) = (node.lease(hour).await?.lock("taken").await?, app.lease(hour).await?);
        let waiting = tokio::spawn(async move { lease.lock("taken").await.map(drop) });
        eventually("the waiter's key", async || contenders(&node).await == 2).await;
        // Answered after the waiter's write, so that no write is in doubt.
        app.put("last", "write").await?;
        if reason == "is revoked" {
            node.revoke_key(raftmap::net::identity::show(&cluster.secret_path("app"))?.fingerprint.0).await?;
        } else {
            cluster.run_expecting("cert new-authority --cluster secrets/cluster", 0)?;
            cluster.run_expecting("cert drop-authority --cluster secrets/cluster", 0)?;
            cluster.renew_certificate(1)?;
            assert!(node.node.reload_identity().await?);
        }
        let watched = async {
            loop {
                watch.next().await?;
            }
        };
        let mirrored = async {
            loop {
                mirror.changed().await?;
            }
        };
        for ended in
            [within_deadline(watched).await, within_deadline(mirrored).await, within_deadline(waiting).await?]
        {
            let error: raftmap::Error = ended.expect_err("nothing else ends it");
            assert!(matches!(error, raftmap::Error::NotConnected { .. }), "{reason}: {error}");
        }
        assert!(matches!(mirror.view(), Err(raftmap::Error::NotConnected { .. })), "{reason}");
    }
    Ok(())
}

/// Otherwise the others would report the old certificate at the end of a CA rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_renewed_certificate_calls_the_leader_on_a_new_connection() -> TestResult {
    let cluster = CertifiedCluster::new(2)?;
    let (leader, follower) = (cluster.start(1).await, cluster.start_follower(2).await);
    leader.node.init_cluster(DEADLINE).await?;
    let connections = async || {
        eventually("node 1 to lead", async || leader.node.leader() == Some(1)).await;
        follower.put("connected", "yes").await.unwrap();
        leader.node.metrics().await.unwrap().counters["net_client_connections"]
    };
    let before = connections().await;
    cluster.renew_certificate(2)?;
    assert!(follower.node.reload_identity().await?);
    eventually("a new connection", async || connections().await > before).await;
    Ok(())
}

/// No leader tells it that the entry with the revocation is committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_key_is_still_refused_after_a_restart() -> TestResult {
    let cluster = CertifiedCluster::new(2)?;
    let nodes = [cluster.start(1).await, cluster.start(2).await];
    nodes[0].node.init_cluster(DEADLINE).await?;
    cluster.client("app")?.put("connected", "app").await?;
    let leaked = raftmap::net::identity::show(&cluster.secret_path("app"))?;
    nodes[0].revoke_key(leaked.fingerprint.0).await?;
    nodes.into_iter().for_each(|member| member.node.crash());

    let _alone = cluster.start(1).await;
    let status = async |name, time| {
        let options = ConnectOptions { identity: Some(cluster.secret_path(name)) };
        raftmap::admin::status(cluster.addresses[&1], &options, time).await
    };
    eventually("an answer for another key", async || status("node-2", DEADLINE).await).await;
    wait_until_refused("revoked", async |time| status("app", time).await).await;
    Ok(())
}

#[test]
fn certificate_rotation_steps_in_the_wrong_order_are_refused_with_advice() -> TestResult {
    let cluster = CertifiedCluster::new(1)?;
    let silent = std::net::UdpSocket::bind("127.0.0.1:0")?;
    let revoke =
        format!("cert revoke secrets/theirs --identity secrets/node-1 --servers {}", silent.local_addr()?);
    for (line, code, output) in [
        (
            "cert drop-authority --cluster secrets/cluster",
            1,
            "start a CA rotation with: raftmap cert new-authority",
        ),
        ("cert new-authority --cluster secrets/nowhere", 2, "secrets/nowhere"),
        ("cert new-authority --cluster secrets/node-1", 2, "secrets/node-1/ca-key.pem"),
        ("cert new-authority --cluster secrets/cluster", 0, "cert drop-authority --cluster secrets/cluster"),
        ("cert new-authority --cluster secrets/cluster", 1, "then run: raftmap cert drop-authority"),
        ("cert show secrets/node-1", 0, "signed by    authority 1 of 1"),
        ("cert node --cluster secrets/cluster --id 2 --out secrets/node-2", 0, ""),
        ("cert show secrets/node-2", 0, "signed by    authority 2 of 2"),
        ("cert drop-authority --cluster secrets/cluster", 0, "copy secrets/cluster/ca.pem"),
        ("cert show secrets/node-2/cert.pem --json", 0, "\"role\":\"node/2\""),
        ("cert show secrets/cluster", 0, "the secret of cluster"),
        ("cert show secrets", 2, "cert.pem"),
        ("cert new-cluster --out secrets/staging", 0, ""),
        ("cert client --cluster secrets/staging --name app --out secrets/theirs", 0, ""),
        (&revoke, 1, "another cluster"),
    ] {
        let found = cluster.run_expecting(line, code)?;
        assert!(found.contains(output), "{line}: {found}");
    }
    Ok(())
}

/// Gives a member the secret alone, or a certificate alone.
fn change_over(cluster: &CertifiedCluster, id: u64, to_secret: bool) -> TestResult {
    let name = format!("node-{id}");
    let unwanted: &[&str] = if to_secret {
        cluster.copy_secrets(&["ca.pem", "ca-key.pem"], "cluster", &name)?;
        &["cert.pem", "key.pem"]
    } else {
        cluster.renew_certificate(id)?;
        &["ca-key.pem"]
    };
    for file in unwanted {
        fs::remove_file(cluster.secret_path(&name).join(file))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_change_to_the_secret_rotate_it_and_change_back_during_writes() -> TestResult {
    let cluster = CertifiedCluster::new(3)?;
    let members = [cluster.start_follower(1).await, cluster.start(2).await, cluster.start(3).await];
    members[1].node.init_cluster(DEADLINE).await?;
    members[0].wait_ready().await;
    let stop = Arc::new(AtomicBool::new(false));
    let writes = spawn_writer(members[0].clone(), stop.clone());
    let update_each = async |update: &dyn Fn(u64) -> TestResult| -> TestResult {
        for (id, member) in (1..).zip(&members) {
            update(id)?;
            assert!(member.node.reload_identity().await?);
            assert!(!member.node.reload_identity().await?, "it is in use already");
            member.put("probe", "").await?;
        }
        Ok(())
    };
    let copy_secret = |id| cluster.copy_secrets(&["ca.pem", "ca-key.pem"], "cluster", &format!("node-{id}"));

    update_each(&|id| change_over(&cluster, id, true)).await?;
    let before = cluster.secret_path("before");
    fs::create_dir(&before)?;
    cluster.copy_secrets(&["ca.pem", "ca-key.pem"], "cluster", "before")?;
    for step in ["new-authority", "drop-authority"] {
        cluster.run_expecting(&format!("cert {step} --cluster secrets/cluster"), 0)?;
        update_each(&copy_secret).await?;
    }
    let servers = Vec::from_iter(cluster.addresses.values().copied());
    let connect = |identity| Clerk::connect(&servers, &ConnectOptions { identity: Some(identity) });
    connect(cluster.secret_path("cluster"))?.with_deadline(DEADLINE).put("probe", "").await?;
    assert!(connect(before)?.with_deadline(Duration::from_secs(2)).put("probe", "").await.is_err());
    assert!(cluster.run_expecting("cert show secrets/cluster", 0)?.contains("the secret of cluster"));
    assert!(cluster.run_expecting("cert revoke secrets/cluster", 1)?.contains("new-authority"));
    update_each(&|id| change_over(&cluster, id, false)).await?;

    stop.store(true, Ordering::Relaxed);
    let written = writes.await??;
    assert_eq!(members[2].get("written").await?.ok_or("lost")?.value.len(), written);
    Ok(())
}
