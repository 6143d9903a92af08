//! Calls about the members of the cluster: who they are, and who shall be.
//!
//! Each change is a wish: a state that somebody wants. It is asked for until it is true and final, of whoever
//! leads by then, and what is true already changes nothing.

use std::time::Duration;

use raftmap_storage::types::NodeId;
use tokio::time::Instant;

use super::error::{Error, Result};
use super::machine::Ending;
use super::{Clerk, Forget, unexpected};
use crate::kv::Limits;
use crate::wire::client::{Answer, Ask, Refusal};
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::{Address, AdminError, AdminRequest, MemberRole, Members};

/// Between two questions whether a change is final.
const PAUSE: Duration = Duration::from_millis(100);

/// Why the members are not as they were wished to be.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// It was not final before the deadline. What has begun goes on by itself. Ask again, as often as you like.
    #[error(
        "not final in time: waiting for {waits_for}; what has begun goes on by itself, ask again to see the end"
    )]
    Unfinished {
        /// What has to happen first, in words.
        waits_for: String,
    },
    /// Too few voters answer: the change could be neither ended nor taken back. Start others, or replace those
    /// that are lost.
    #[error("nothing was changed: {0}")]
    NoMajority(String),
    /// Nobody would be left. Add another voter first.
    #[error("nothing was changed: the last voter cannot leave, add another one first")]
    LastVoter,
    /// Some members run a version that cannot do this. Upgrade them.
    #[error(
        "nothing was changed: too old for a change of members: upgrade node {} first, or take --max-protocol 1 away",
        ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
    )]
    Older {
        /// Their ids.
        ids: Vec<u64>,
    },
    /// It is not possible as it was asked.
    #[error("nothing was changed: {0}")]
    Refused(String),
    /// The cluster could not be asked. [`Error::NotAllowed`]: it takes the identity of a member, or of a client
    /// named `operator` or `operator-…`.
    #[error(transparent)]
    Call(#[from] Error),
}

impl From<AdminError> for MemberError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::NotLeader { .. } => Self::Call(Error::NoLeader),
            AdminError::UnderWay { waits_for } => Self::Unfinished { waits_for },
            AdminError::NoMajority { .. } => Self::NoMajority(error.to_string()),
            AdminError::LastVoter => Self::LastVoter,
            AdminError::Older { ids } => Self::Older { ids: ids.into_iter().map(|id| id.0).collect() },
            AdminError::Taken { .. }
            | AdminError::Retired { .. }
            | AdminError::Closed { .. }
            | AdminError::Foreign
            | AdminError::Refused(_) => Self::Refused(error.to_string()),
        }
    }
}

impl Clerk {
    /// The members of the cluster and how they do, as their leader knows it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// # let map = &nodes[0];
    /// let members = map.members().await?;
    /// if members.tolerates == Some(0) {
    ///     eprintln!("the next failure stops the cluster");
    /// }
    /// assert_eq!(members.voters(), 3);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get). A member of version 0.1.0 that leads cannot tell: [`Error::Unsupported`].
    pub async fn members(&self) -> Result<Members> {
        let end = Instant::now() + self.deadline;
        loop {
            // Only a leader answers this: from then on the clerk asks that one.
            let left = self.with_deadline(end.saturating_duration_since(Instant::now()));
            left.read_index().await?;
            match left.call(|machine, now, deadline| machine.ask(now, deadline, Ask::Members)).await? {
                Answer::Members(members) if members.leader == Some(members.node) => return Ok(*members),
                Answer::Members(_) => tokio::time::sleep(PAUSE).await,
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// The limits that the cluster was made with.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// assert!(map.limits().await?.check_key(&[b'k'; 5_000]).is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`members`](Self::members).
    pub async fn limits(&self) -> Result<Limits> {
        let end = Instant::now() + self.deadline;
        let left = || self.with_deadline(end.saturating_duration_since(Instant::now()));
        loop {
            // Leads the clerk to a member with a log: an empty one does not know them.
            left().read_index().await?;
            match left().call(|machine, now, deadline| machine.ask(now, deadline, Ask::NodeInfo)).await? {
                Answer::NodeInfo(about) => match about.limits {
                    Some(limits) => return Ok(limits),
                    None => tokio::time::sleep(PAUSE).await,
                },
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Takes the member `id` out of the cluster, and returns once that is final. Its node stops by itself, and
    /// cannot come back before [`allow_member`](Self::allow_member).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// let members = map.remove_member(3).await?;
    /// assert!(members.get(3).is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn remove_member(&self, id: u64) -> Result<Members, MemberError> {
        self.members_after(AdminRequest::Remove(NodeId(id))).await
    }

    /// Lets a node come back that was removed. It joins when it is started with an empty directory.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// map.remove_member(3).await?;
    /// map.allow_member(3).await?; // now it may join again, on another disk
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn allow_member(&self, id: u64) -> Result<Members, MemberError> {
        self.members_after(AdminRequest::Allow(NodeId(id))).await
    }

    async fn members_after(&self, admin_request: AdminRequest) -> Result<Members, MemberError> {
        self.admin_request(admin_request).await?;
        // The call's own error would say that nothing was done.
        let unlisted =
            |error| MemberError::Unfinished { waits_for: format!("the new list of members ({error})") };
        self.members().await.map_err(unlisted)
    }

    /// Lets the member `to` lead, or whichever other one is furthest, and returns who does. Calls wait for as
    /// long as that takes, usually some milliseconds.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// let before = map.members().await?.leader;
    /// let leader = map.transfer_leadership(None).await?;
    /// assert_ne!(Some(leader), before);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, MemberError> {
        let to = match to {
            Some(to) => to,
            // Named once, so that the next leader is not asked to hand over as well.
            None => successor(&self.members().await?)
                .ok_or_else(|| MemberError::Refused("no other voter answers".into()))?,
        };
        self.admin_request(AdminRequest::Lead(Some(NodeId(to)))).await?;
        Ok(to)
    }

    /// Takes a key out of use, and returns once that is final: members let nobody in by it, and end connections
    /// that were made by it. `key` is the certificate's fingerprint, as `raftmap cert show` prints it.
    ///
    /// ```no_run
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(3, dir.path()).await?.remove(0);
    /// let leaked = raftmap::net::identity::show("secrets/app".as_ref())?;
    /// map.revoke_key(leaked.fingerprint.0).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`]. Refused are the key by which this is asked, that of the member that leads, and one
    /// without which no majority would be connected.
    pub async fn revoke_key(&self, key: [u8; 32]) -> Result<(), MemberError> {
        self.admin_request(AdminRequest::Revoke(key)).await
    }

    /// Asks until it is true and final.
    #[doc(hidden)]
    pub async fn admin_request(&self, admin_request: AdminRequest) -> Result<(), MemberError> {
        let end = Instant::now() + self.deadline;
        let mut unfinished = None;
        loop {
            let left = self.with_deadline(end.saturating_duration_since(Instant::now()));
            match left.admin_request_once(admin_request.clone()).await {
                Ok(None) => return Ok(()),
                Ok(Some(error @ AdminError::UnderWay { .. })) if Instant::now() + PAUSE < end => {
                    unfinished = Some(error);
                    tokio::time::sleep(PAUSE).await;
                }
                // A member of 0.1.0 cannot even say who leads.
                Ok(Some(AdminError::Older { ids })) if ids.is_empty() => _ = left.members().await?,
                Ok(Some(error)) => return Err(error.into()),
                // That it is under way says more than that the time is over.
                Err(error) => return Err(unfinished.map_or_else(|| error.into(), MemberError::from)),
            }
        }
    }

    /// The cluster id that the server of the last call reports. Versions up to 0.2.0 report none.
    pub(crate) async fn reported_cluster_id(&self) -> Result<Option<ClusterUuid>> {
        match self.call(|machine, now, deadline| machine.ask(now, deadline, Ask::ClusterInfo)).await {
            Ok(Answer::ClusterInfo(info)) => Ok(info.cluster_id),
            Ok(other) => Err(unexpected(&other)),
            Err(Error::Unsupported(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Asks the member at this address, too, from now on.
    pub(crate) fn meet(&self, member: &Address) {
        self.shared.act(|state, _| state.machine.meet(member));
    }

    /// Asks whoever leads, once; returns what it lacks to be true.
    pub(crate) async fn admin_request_once(&self, admin_request: AdminRequest) -> Result<Option<AdminError>> {
        let (id, ending) =
            self.begin(|machine, now, deadline| machine.ask(now, deadline, Ask::AdminRequest(admin_request)));
        let _guard = Forget { shared: &self.shared, id: Some(id) };
        match ending.await.map_err(|_| Error::RuntimeEnded)? {
            Ending::Done(Answer::Granted) => Ok(None),
            Ending::NotDone(Refusal::AdminRequest(error)) => Ok(Some(error)),
            ending => ending.into_result(self.deadline).and_then(|answer| Err(unexpected(&answer))),
        }
    }
}

/// Who would be the best leader but the one that leads.
fn successor(members: &Members) -> Option<u64> {
    let others = members.members.iter().filter(|member| Some(member.id) != members.leader);
    let heard = others.filter(|member| member.role == MemberRole::Voter && member.heard_ms.is_some());
    heard.max_by_key(|member| (member.matched, std::cmp::Reverse(member.heard_ms))).map(|member| member.id)
}
