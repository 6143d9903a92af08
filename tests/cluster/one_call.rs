//! `start_member` and `init_cluster`: a cluster from one list of members and one secret.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::admin::InitError;
use raftmap::blocking::Map;
use raftmap::errors::{OptionsError, StartError};
use raftmap::{Error, Node, NodeOptions};
use support::{DEADLINE, free_address};
use tempfile::TempDir;

/// What every machine of a cluster is given. The members are listed by name.
pub(super) struct Deployment {
    pub(super) dir: TempDir,
    pub(super) members: Vec<(u64, String)>,
}

impl Deployment {
    fn new(size: u64) -> Self {
        let members = (1..=size).map(|id| (id, format!("localhost:{}", free_address().port()))).collect();
        Self { dir: tempfile::tempdir().unwrap(), members }
    }

    pub(super) fn with_secret(size: u64) -> Self {
        let deployment = Self::new(size);
        raftmap::net::identity::new_cluster(&deployment.secret()).unwrap();
        deployment
    }

    pub(super) fn secret(&self) -> PathBuf {
        self.dir.path().join("secret")
    }

    pub(super) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(super) fn options(&self, id: u64) -> NodeOptions {
        NodeOptions::for_member(self.data(id), id, self.members.clone(), self.secret()).unwrap()
    }

    pub(super) fn start(&self, id: u64) -> Result<Map, StartError> {
        let map = Map::start_member(self.data(id), id, self.members.clone(), self.secret())?;
        Ok(map.with_deadline(DEADLINE))
    }
}

#[test]
fn three_blocking_members_begin_once_survive_a_kill_and_restart_with_the_same_call() {
    let deployment = Deployment::with_secret(3);
    let [first, second, third] = [1, 2, 3].map(|id| deployment.start(id).unwrap());
    let cluster = second.init_cluster(DEADLINE).unwrap();
    first.wait_ready(DEADLINE).unwrap();
    assert_eq!(first.add("ticks", 1).unwrap(), 1);

    // No pause lies between the bootstrap and the kill: a cluster that has begun tolerates a failure.
    first.crash();
    assert_eq!(third.add("ticks", 1).unwrap(), 2);

    let first = deployment.start(1).unwrap();
    let again = first.init_cluster(DEADLINE).unwrap();
    assert_eq!((again.cluster_id, again.created), (cluster.cluster_id, false));
    assert_eq!(first.add("ticks", 1).unwrap(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn even_a_sole_async_member_waits_until_its_cluster_is_begun() {
    let deployment = Deployment::with_secret(1);
    let start = Node::start_member(deployment.data(1), 1, deployment.members.clone(), deployment.secret());
    let node = tokio::spawn(start).await.unwrap().unwrap();
    let early = node.wait_ready(Duration::from_secs(1)).await;
    assert!(early.is_err() && node.leader().is_none(), "{early:?}");

    node.init_cluster(DEADLINE).await.unwrap();
    node.with_deadline(DEADLINE).put("color", "green").await.unwrap();
}

#[test]
fn a_private_map_grows_into_a_cluster_without_being_begun() {
    let deployment = Deployment::new(2);
    let private = Map::open(deployment.data(1)).unwrap();
    private.put("color", "green").unwrap();
    assert!(matches!(private.init_cluster(DEADLINE), Err(InitError::Members(_))));
    private.close().unwrap();
    raftmap::cluster::authority_for(deployment.data(1)).unwrap().save(&deployment.secret()).unwrap();

    let [second, first] = [2, 1].map(|id| deployment.start(id).unwrap());
    first.wait_voter(2, DEADLINE).unwrap();
    assert_eq!(second.get("color").unwrap().unwrap().value, "green");
}

#[test]
fn a_wrong_id_or_a_missing_secret_is_refused_before_the_directory_is_made() {
    let deployment = Deployment::new(3);
    let unlisted = deployment.start(4).unwrap_err();
    assert!(matches!(unlisted, StartError::Options(OptionsError::Members { .. })), "{unlisted:?}");
    let no_secret = deployment.start(1).unwrap_err();
    assert!(matches!(no_secret, StartError::Identity(_)), "{no_secret:?}");

    assert_eq!(std::fs::read_dir(deployment.dir.path()).unwrap().count(), 0);
    assert!(!Error::from(no_secret).is_retryable());
}
