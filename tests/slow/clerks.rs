//! Clerks and clusters that do not belong together: another log at the old addresses, or another authority's
//! nodes.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use raftmap::net::relay::{LinkFaults, Relay};
use raftmap::{Clerk, ConnectOptions};
use support::{DEADLINE, Member, free_address, node_config, within_deadline};

const CLERKS: usize = 3;
/// The writes of each client before another client joins it.
const WRITES: usize = 5;

/// Another cluster bootstraps at the same addresses. Its sessions have the same ids as the old ones, and no client may get
/// another client's cached reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_takes_no_write_from_the_clients_of_the_old_cluster() -> Result<(), Box<dyn Error>> {
    let (dir, address) = (tempfile::tempdir()?, free_address());
    let start = async |name: &str| Member::start(node_config(1, dir.path().join(name), address)).await;
    let connect = || {
        let clerk =
            |_| Clerk::connect(&[address], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
        Vec::from_iter((0..CLERKS).map(clerk))
    };

    let (mut clerks, old) = (connect(), start("old").await);
    append_in_turns(&clerks, "old").await;
    old.node.shutdown().await?;
    // Others do in the new log what these did in the old one: their sessions have the same names and as many
    // writes.
    let (others, new) = (connect(), start("new").await);
    let mut acknowledged = append_in_turns(&others, "new").await;
    clerks.extend(others);
    acknowledged.extend(append_in_turns(&clerks, "both").await);

    let found = new.get("log").await?.ok_or("nothing was written")?;
    let mut there: BTreeMap<&str, usize> = BTreeMap::new();
    std::str::from_utf8(&found.value)?
        .split_terminator(';')
        .for_each(|token| *there.entry(token).or_default() += 1);
    let wrong: Vec<_> =
        acknowledged.iter().filter(|token| there.get(token.as_str()).copied() != Some(1)).collect();
    assert!(wrong.is_empty(), "acknowledged and not done once: {wrong:?}");
    assert_eq!([acknowledged.len(), there.len()], [2 * CLERKS * WRITES; 2], "only the new clients write");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reports_a_node_of_another_certificate_authority_immediately() -> Result<(), Box<dyn Error>>
{
    let (dir, address) = (tempfile::tempdir()?, free_address());
    let _node = Member::start(node_config(1, dir.path().join("data"), address)).await;
    let (authority, identity) = (dir.path().join("authority"), dir.path().join("client"));
    raftmap::net::new_cluster(&authority)?;
    raftmap::net::issue_client(&authority, "stranger", &identity)?;
    let options = ConnectOptions { identity: Some(identity) };
    let clerk = Clerk::connect(&[address], &options)?.with_deadline(Duration::from_secs(3_600));
    let refused = within_deadline(clerk.put("k", "v")).await;
    let error = refused.expect_err("the node is another cluster's");
    assert!(matches!(error, raftmap::Error::NotConnected { .. }), "{error}");
    assert!(error.to_string().contains("belongs to cluster"), "{error}");
    Ok(())
}

/// A long way, or a machine so busy that nothing on it is quick: a handshake takes two round trips, of 700 ms
/// here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reaches_a_server_with_a_slow_handshake() -> Result<(), Box<dyn Error>> {
    let (dir, address) = (tempfile::tempdir()?, free_address());
    let node = Member::start(node_config(1, dir.path(), address)).await;
    node.put("k", "v").await?;
    let relay = Relay::bind(([127, 0, 0, 1], 0).into(), address, 1).await?;
    let slow = LinkFaults { delay: Duration::from_millis(350), ..LinkFaults::default() };
    relay.set_faults_to_target(slow);
    relay.set_faults_from_target(slow);
    let clerk = Clerk::connect(&[relay.address()], &ConnectOptions::default())?;
    let found = clerk.with_deadline(DEADLINE).get("k").await?.ok_or("it was written")?;
    assert_eq!(found.value, "v");
    Ok(())
}

/// Each clerk appends tokens of its own, by turns; which of them were acknowledged.
async fn append_in_turns(clerks: &[Clerk], round: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for write in 0..WRITES {
        for (name, clerk) in clerks.iter().enumerate() {
            let token = format!("{round}-{name}-{write}");
            if clerk.append("log", format!("{token};")).await.is_ok() {
                acknowledged.push(token);
            }
        }
    }
    acknowledged
}
