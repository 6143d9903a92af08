//! Certificate rotation in a running cluster, by the commands of docs/operations/rotate-certificates.md.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, Node, NodeConfig};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const PATIENCE: Duration = Duration::from_secs(60);

/// Members with the authority that signed their certificates, laid out as in the manual.
struct Cluster {
    dir: tempfile::TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
}

impl Cluster {
    fn new(members: u64) -> Outcome<Self> {
        let cluster = Self { dir: tempfile::tempdir()?, addresses: raftmap::free_addresses(members)? };
        cluster.raftmap("cert new-cluster --out secrets/cluster", 0)?;
        for id in cluster.addresses.keys() {
            cluster.raftmap(&node(*id, &format!("secrets/node-{id}")), 0)?;
        }
        Ok(cluster)
    }

    /// Runs the command beside `secrets`, and returns what it said.
    fn raftmap(&self, line: &str, code: i32) -> Outcome<String> {
        let mut command = Command::new(support::Program::current().path());
        let ended = command.args(line.split(' ')).current_dir(self.dir.path()).output()?;
        let said = String::from_utf8([ended.stdout, ended.stderr].concat())?;
        assert_eq!(ended.status.code(), Some(code), "{line}: {said}");
        Ok(said)
    }

    fn secret(&self, name: &str) -> PathBuf {
        self.dir.path().join("secrets").join(name)
    }

    fn copy(&self, files: &[&str], from: &str, to: &str) -> Outcome {
        for file in files {
            fs::copy(self.secret(from).join(file), self.secret(to).join(file))?;
        }
        Ok(())
    }

    /// Puts a new certificate in the place of the one that this member has.
    fn renew(&self, id: u64) -> Outcome {
        self.raftmap(&node(id, "secrets/new"), 0)?;
        self.copy(&["ca.pem", "cert.pem", "key.pem"], "new", &format!("node-{id}"))?;
        Ok(fs::remove_dir_all(self.secret("new"))?)
    }

    fn config(&self, id: u64) -> NodeConfig {
        let dir = self.dir.path().join(format!("data-{id}"));
        let (peers, identity) = (self.addresses.clone(), Some(self.secret(&format!("node-{id}"))));
        NodeConfig { peers, identity, ..NodeConfig::new(id, dir, self.addresses[&id]) }
    }

    async fn start(&self, id: u64) -> Outcome<Node> {
        Ok(Node::start(self.config(id)).await?)
    }

    /// A member that leaves it to the other one to lead, so that its own clerk has to connect to that one.
    async fn start_follower(&self, id: u64) -> Outcome<Node> {
        let mut config = self.config(id);
        config.timing.election_min = Duration::from_secs(2);
        config.timing.election_max = Duration::from_secs(3);
        Ok(Node::start(config).await?)
    }

    /// A client under a new identity.
    fn client(&self, name: &str) -> Outcome<Clerk> {
        self.raftmap(
            &format!("cert client --cluster secrets/cluster --name {name} --out secrets/{name}"),
            0,
        )?;
        let servers: Vec<SocketAddr> = self.addresses.values().copied().collect();
        let options = ConnectOptions { identity: Some(self.secret(name)) };
        Ok(Clerk::connect(&servers, &options)?.with_deadline(PATIENCE))
    }
}

fn node(id: u64, out: &str) -> String {
    format!("cert node --cluster secrets/cluster --id {id} --out {out}")
}

/// What an error and its causes say.
fn words(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).map(|error| format!("{error}: ")).collect()
}

/// Writes until it is told to stop, and returns how often: each write is acknowledged.
fn write_on(clerk: Clerk, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<raftmap::Result<usize>> {
    tokio::spawn(async move {
        let clerk = clerk.with_deadline(PATIENCE);
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            clerk.append("written", ".").await?;
            writes += 1;
        }
        Ok(writes)
    })
}

/// Member 1 dials member 2. `running` is renewed while it runs; the other one is started again, and believes
/// the new authority alone.
async fn renewed_under_writes(running: u64) -> Outcome {
    let (cluster, other) = (Cluster::new(2)?, 3 - running);
    let (node, old) = (cluster.start_follower(running).await?, cluster.start(other).await?);
    node.wait_ready(PATIENCE).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let writes = write_on(node.clerk(), stop.clone());

    assert!(!node.reload_identity().await?, "nothing is new");
    cluster.raftmap("cert new-authority --cluster secrets/cluster", 0)?;
    cluster.renew(running)?;
    assert!(node.reload_identity().await?);
    assert!(!node.reload_identity().await?, "it is in use already");
    node.with_deadline(PATIENCE).put("connected", "still").await?;

    old.crash();
    cluster.raftmap("cert drop-authority --cluster secrets/cluster", 0)?;
    cluster.renew(other)?;
    let new = cluster.start(other).await?;
    new.wait_ready(PATIENCE).await?;
    for member in [&node, &new] {
        member.with_deadline(PATIENCE).put("connected", "again").await?;
    }
    stop.store(true, Ordering::Relaxed);
    let writes = writes.await??;
    let written = node.get("written").await?.expect("it was acknowledged");
    assert_eq!(written.value.len(), writes);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_dials_with_its_renewed_certificate_while_writes_go_on() -> Outcome {
    renewed_under_writes(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_accepts_with_its_renewed_certificate_while_writes_go_on() -> Outcome {
    renewed_under_writes(2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_does_not_fit_changes_nothing() -> Outcome {
    let cluster = Cluster::new(2)?;
    let (one, two) = (cluster.start(1).await?, cluster.start(2).await?);
    one.wait_ready(PATIENCE).await?;
    cluster.copy(&["cert.pem"], "node-2", "node-1")?;
    let refused = one.reload_identity().await.expect_err("its key is another's");
    assert!(refused.to_string().contains("cert.pem"), "{refused}");
    two.crash();
    let two = cluster.start(2).await?;
    two.wait_ready(PATIENCE).await?;
    one.put("connected", "again").await?;
    Ok(())
}

/// The manual's steps, with a member that was forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_authority_is_exchanged_under_writes() -> Outcome {
    let cluster = Cluster::new(3)?;
    let nodes = [cluster.start(1).await?, cluster.start(2).await?, cluster.start(3).await?];
    nodes[0].wait_ready(PATIENCE).await?;
    let (stop, old_app) = (Arc::new(AtomicBool::new(false)), cluster.client("app")?);
    old_app.put("client", "old").await?;
    let writes = write_on(nodes[0].clerk(), stop.clone());

    cluster.raftmap("cert new-authority --cluster secrets/cluster", 0)?;
    for id in [1, 2] {
        cluster.renew(id)?;
        assert!(nodes[id as usize - 1].reload_identity().await?);
    }
    old_app.put("client", "still").await?;
    let app = cluster.client("new-app")?;
    app.put("client", "new").await?;

    cluster.raftmap("cert drop-authority --cluster secrets/cluster", 0)?;
    // Node 1 sees whom it would leave out when both are connected. Each time that it believes others, they connect anew.
    let before = fs::read(cluster.secret("node-1").join("ca.pem"))?;
    wait_until("member 3 is missed", async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.copy(&["ca.pem"], "cluster", "node-1").expect("it is there");
        let refused = nodes[0].reload_identity().await.is_err_and(|why| words(&why).contains("node 3 is"));
        fs::write(cluster.secret("node-1").join("ca.pem"), &before).expect("it can be written");
        nodes[0].reload_identity().await.expect("it was in use");
        refused
    })
    .await;
    cluster.renew(3)?;
    assert!(nodes[2].reload_identity().await?);
    for id in [1, 2] {
        cluster.copy(&["ca.pem"], "cluster", &format!("node-{id}"))?;
        // They hear in a moment that member 3 has another certificate.
        let node = &nodes[id as usize - 1];
        wait_until("the new one alone is believed", async || node.reload_identity().await.is_ok()).await;
    }
    app.put("client", "newer").await?;
    let refused = old_app.with_deadline(Duration::from_secs(1)).get("client").await;
    assert!(refused.is_err(), "the dropped authority is still believed: {refused:?}");
    let said =
        cluster.raftmap(&format!("status --identity secrets/app --servers {}", cluster.addresses[&1]), 4)?;
    assert!(said.contains("was dropped there"), "{said}");

    stop.store(true, Ordering::Relaxed);
    let writes = writes.await??;
    let written = app.get("written").await?.expect("it was acknowledged");
    assert_eq!(written.value.len(), writes);
    Ok(())
}

/// By clients and members that hold it, and not by those without whom the cluster would stand still.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_key_opens_no_connection_and_ends_those_that_stand() -> Outcome {
    let cluster = Cluster::new(3)?;
    let nodes = [cluster.start(1).await?, cluster.start(2).await?, cluster.start(3).await?];
    for node in &nodes {
        node.wait_ready(PATIENCE).await?;
    }
    let (app, operator) = (cluster.client("app")?, cluster.client("operator")?);
    app.put("connected", "app").await?;
    let servers: Vec<String> = cluster.addresses.values().map(SocketAddr::to_string).collect();
    let revoke = |key: &str, code| {
        let options = format!("--identity secrets/operator --timeout 60s --servers {}", servers.join(","));
        cluster.raftmap(&format!("cert revoke {key} {options}"), code)
    };

    let fingerprint = cluster.raftmap("cert show secrets/app --json", 0)?;
    let said = revoke("secrets/app", 0)?;
    let key = said.split(' ').nth(1).expect("key FINGERPRINT is revoked");
    assert!(fingerprint.contains(key), "{said}");
    revoke(key, 0)?;
    let status =
        format!("status --json --timeout 60s --identity secrets/operator --servers {}", servers.join(","));
    assert!(cluster.raftmap(&status, 0)?.contains(&format!(r#""revoked":["{key}"]"#)));
    let refused = app.with_deadline(Duration::from_secs(1)).put("connected", "still").await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.client("new-app")?.put("connected", "by another key").await?;

    assert!(revoke("secrets/operator", 1)?.contains("this request was sent with"));
    assert!(revoke("secrets/nobody", 2)?.contains("no file"));
    let leader = operator.members().await?.leader.expect("it has answered");
    assert!(revoke(&format!("secrets/node-{leader}"), 1)?.contains("the leader uses this key"));
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    revoke(&format!("secrets/node-{one}"), 0)?;
    assert!(revoke(&format!("secrets/node-{other}"), 1)?.contains("no majority"));
    let node = &nodes[one as usize - 1];
    let refused = node.with_deadline(Duration::from_secs(1)).put("connected", "cut off").await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.renew(one)?;
    assert!(node.reload_identity().await?);
    node.with_deadline(PATIENCE).put("connected", "again").await?;
    Ok(())
}

/// No leader tells it that the entry with the revocation is committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_key_stays_out_after_a_restart() -> Outcome {
    let cluster = Cluster::new(2)?;
    let nodes = [cluster.start(1).await?, cluster.start(2).await?];
    cluster.client("app")?.put("connected", "app").await?;
    let leaked = raftmap::net::identity::show(&cluster.secret("app"))?;
    nodes[0].with_deadline(PATIENCE).revoke_key(leaked.fingerprint.0).await?;
    nodes.into_iter().for_each(Node::crash);

    let _alone = cluster.start(1).await?;
    let status = async |name| {
        let options = ConnectOptions { identity: Some(cluster.secret(name)) };
        raftmap::admin::status(cluster.addresses[&1], &options, Duration::from_secs(2)).await
    };
    wait_until("others are let in", async || status("node-2").await.is_ok()).await;
    let refused = status("app").await;
    assert!(refused.is_err(), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_that_others_can_reach_serves_once_it_has_started() -> Outcome {
    let (cluster, begun) = (Cluster::new(1)?, std::time::Instant::now());
    let node = Node::start(
        raftmap::NodeOptions::of(cluster.config(1))
            .advertise(format!("localhost:{}", cluster.addresses[&1].port()).parse()?),
    )
    .await?;
    assert!(begun.elapsed() > Duration::from_secs(2), "its first call would have to wait");
    Ok(node.wait_ready(PATIENCE).await?)
}

async fn wait_until(what: &str, is_so: impl AsyncFn() -> bool) {
    let waiting = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.expect(what);
}

#[test]
fn steps_in_the_wrong_order_are_refused_with_what_to_do() -> Outcome {
    let cluster = Cluster::new(1)?;
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0")?;
    let revoke =
        format!("cert revoke secrets/theirs --identity secrets/node-1 --servers {}", nobody.local_addr()?);
    for (line, code, said) in [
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
        ("cert show secrets/cluster", 2, "cert.pem"),
        ("cert new-cluster --out secrets/staging", 0, ""),
        ("cert client --cluster secrets/staging --name app --out secrets/theirs", 0, ""),
        (&revoke, 1, "another cluster"),
    ] {
        let found = cluster.raftmap(line, code)?;
        assert!(found.contains(said), "{line}: {found}");
    }
    Ok(())
}
