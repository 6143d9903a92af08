//! Membership calls: listing the members, and changing them.
//!
//! A change may take several steps on the leader, and the leader may be replaced meanwhile. So each change is an
//! idempotent *admin request* that names a desired state, such as "node 3 is no member". The client repeats the request
//! until the state is reached and *final*, which means that no step of the change remains:
//!
//! 1. The leader takes the next step, and answers `UnderWay` with a description of what it is waiting for.
//! 2. The client pauses, and sends the same request again to whichever node is the leader by then.
//! 3. The leader answers `Granted`, or refuses the request. If the deadline passes first, the caller gets
//!    [`MemberError::Unfinished`], and the change continues without the client.
//!
//! A *voter* is a member that votes. A new member first joins without a vote, and becomes a voter once it has caught
//! up.
//!
//! An error must tell the caller truthfully whether anything has changed. A request *has begun* once the leader may
//! have taken a step that a later refusal does not undo, such as a leadership transfer. From then on, a refusal is
//! reported as [`MemberError::RefusedLate`], and a failed request as [`MemberError::Unfinished`].

use std::cmp::Reverse;
use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::types::NodeId;

use super::deadline::DeadlineCountdown;
use super::error::{Error, Result};
use super::machine::CallOutcome;
use super::{CallGuard, Clerk, StartedCall, unexpected_response};
use crate::kv::Limits;
use crate::wire::client::{Refusal, RequestBody, ResponseBody};
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::{Address, AdminError, AdminRequest, MemberRole, Members, NodeInfo};

/// The pause between two polls for whether a change is final.
const MEMBER_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A voter is passed over for a leadership transfer if the leader has heard from another voter at least this many
/// milliseconds more recently. The silent voter is probably down.
const CANDIDATE_EXTRA_SILENCE_MS_MAX: u64 = 1_000;

/// Why a membership change or another admin request failed.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The change was not final before the deadline. A change that has begun continues. Repeating the call is safe.
    #[error(
        "the change was not final in time: waiting for {waits_for}; a change that has begun continues, ask again to \
         keep waiting"
    )]
    Unfinished {
        /// A description of what the change is waiting for.
        waits_for: String,
    },
    /// Too few voters respond: the change could be neither completed nor rolled back. Start voters, or replace lost
    /// ones.
    #[error("nothing was changed: {0}")]
    NoMajority(String),
    /// The change would remove the last voter. Add another voter first.
    #[error("nothing was changed: the last voter cannot leave, add another voter first")]
    LastVoter,
    /// Some members do not support the request. Never returned, because all members have one protocol.
    #[error(
        "nothing was changed: the cluster needs a newer version: upgrade node {} first",
        ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
    )]
    Older {
        /// The ids of those members.
        ids: Vec<u64>,
    },
    /// The request is not possible as given.
    #[error("nothing was changed: {0}")]
    Refused(String),
    /// The request was refused after a first step, such as a leadership transfer, which is not undone.
    #[error("the request was refused after it had begun, so the leader may have changed: {why}")]
    #[non_exhaustive]
    RefusedLate {
        /// The reason for the refusal.
        why: String,
    },
    /// The request to the cluster failed, and had no effect. After [`Error::NotAllowed`], use the identity of a member,
    /// or of a client named `operator` or `operator-…`.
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
            AdminError::Taken { .. }
            | AdminError::Retired { .. }
            | AdminError::Closed { .. }
            | AdminError::Foreign
            | AdminError::Refused(_) => Self::Refused(error.to_string()),
        }
    }
}

impl MemberError {
    /// Converts the leader's `refusal`. `has_begun` says whether an earlier step of the request may have had an effect,
    /// in which case the error must not claim that nothing was changed.
    fn from_refusal(refusal: AdminError, has_begun: bool) -> Self {
        match refusal {
            AdminError::NoMajority { .. } | AdminError::Refused(_) if has_begun => {
                Self::RefusedLate { why: refusal.to_string() }
            }
            refusal => refusal.into(),
        }
    }
}

/// # Members and administration
impl Clerk {
    /// Returns the members of the cluster and their state, as the leader knows them.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// # let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// let members = map.members().await?;
    /// if members.tolerates == Some(0) {
    ///     eprintln!("the next failure stops the cluster");
    /// }
    /// assert_eq!(members.voters(), 3);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn members(&self) -> Result<Members> {
        let countdown = DeadlineCountdown::start(self.deadline);
        loop {
            // Any member answers `Members`, but only the leader serves a read index. The client stays with the server
            // that has served it, so the next request goes to the leader.
            let clerk = self.with_deadline(countdown.remaining());

            // A removed member may not read, and takes the answer of the node that has refused it.
            let is_removed = match clerk.read_index().await {
                Err(Error::NotAllowed) => true,
                read => read.map(|_| false)?,
            };

            match clerk.run_node_call(RequestBody::Members).await? {
                ResponseBody::Members(members) if is_removed || members.leader == Some(members.node) => {
                    return Ok(*members);
                }
                // The node that answered has lost its leadership since the read.
                ResponseBody::Members(_) => tokio::time::sleep(MEMBER_CHANGE_POLL_INTERVAL).await,
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Waits until the member `id` is a voter and that change is final, and returns the members. A node that
    /// [joins](crate::NodeOptions::join) becomes a voter by itself, once it has caught up. The call waits for `timeout`
    /// instead of the handle's deadline.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// use raftmap::{Node, NodeConfig, NodeOptions};
    ///
    /// let addresses = raftmap::free_addresses(2)?;
    /// let config = |id: u64| NodeConfig::new(id, dir.path().join(id.to_string()), addresses[&id]);
    /// let minute = std::time::Duration::from_secs(60);
    /// let first = Node::start(config(1)).await?;
    /// first.init_cluster(minute).await?;
    /// let second = Node::start(NodeOptions::of(config(2)).join([addresses[&1].into()])).await?;
    /// assert_eq!(first.wait_voter(2, minute).await?.voters(), 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`MemberError::Unfinished`] says what was missing at the timeout. [`MemberError::Call`]: as [`members`](Self::members).
    pub async fn wait_voter(&self, id: u64, timeout: Duration) -> Result<Members, MemberError> {
        let countdown = DeadlineCountdown::start(timeout);
        // The error to report if the time runs out during the next poll.
        let mut unfinished = None;
        loop {
            let members = match self.with_deadline(countdown.remaining()).members().await {
                Ok(members) => members,
                // What the change was waiting for is more informative than the timeout of the last poll.
                Err(error) => {
                    return Err(match unfinished {
                        Some(unfinished) if countdown.remaining().is_zero() => unfinished,
                        _ => error.into(),
                    });
                }
            };

            let Some(waits_for) = missing_step_to_voter(&members, id) else { return Ok(members) };
            if countdown.remaining() <= MEMBER_CHANGE_POLL_INTERVAL {
                return Err(MemberError::Unfinished { waits_for });
            }
            unfinished = Some(MemberError::Unfinished { waits_for });
            tokio::time::sleep(MEMBER_CHANGE_POLL_INTERVAL).await;
        }
    }

    /// Returns the limits that the cluster was bootstrapped with.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// assert!(map.limits().await?.check_key(&[b'k'; 5_000]).is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`members`](Self::members).
    pub async fn limits(&self) -> Result<Limits> {
        Ok(self.leader_info().await?.limits.unwrap_or_default())
    }

    /// Returns what an up-to-date member knows, which always includes the limits.
    pub(crate) async fn leader_info(&self) -> Result<NodeInfo> {
        let countdown = DeadlineCountdown::start(self.deadline);
        loop {
            // The read directs the client to a member with a log. An empty node does not know the limits.
            self.with_deadline(countdown.remaining()).read_index().await?;

            let clerk = self.with_deadline(countdown.remaining());
            match clerk.run_node_call(RequestBody::NodeInfo).await? {
                ResponseBody::NodeInfo(about) if about.limits.is_some() => return Ok(*about),
                ResponseBody::NodeInfo(_) => tokio::time::sleep(MEMBER_CHANGE_POLL_INTERVAL).await,
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Removes the member `id` from the cluster, and returns once that is final. The removed node stops by itself, and
    /// cannot rejoin before [`allow_member`](Self::allow_member).
    ///
    /// A removal may be repeated, so it also succeeds if `id` is no member, and keeps that id out. If the id was not
    /// removed before either, it is probably a mistake, and a warning is logged.
    ///
    /// The removed node's certificate can no longer read or write, also on its open connections. If the machine leaves
    /// your control, also [revoke](Self::revoke_key) its key, which could still send Raft messages, or rotate the secret.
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
        let countdown = DeadlineCountdown::start(self.deadline);
        // The question serves only a warning, so it gets a part of the time.
        let is_unknown =
            self.is_unknown_id(id, DeadlineCountdown::start(self.deadline / 4)).await.unwrap_or(false);

        let clerk = self.with_deadline(countdown.remaining());
        let members = clerk.change_and_list_members(AdminRequest::Remove(NodeId(id))).await?;
        if is_unknown {
            let ids = Vec::from_iter(members.members.iter().map(|member| member.id));
            tracing::warn!("node {id} was no member, so no member was removed: the members are {ids:?}");
        }
        Ok(members)
    }

    /// Returns whether the server knows `id` neither as a member nor as removed. This needs no leader.
    async fn is_unknown_id(&self, id: u64, countdown: DeadlineCountdown) -> Result<bool> {
        let ask = async |request| self.with_deadline(countdown.remaining()).run_node_call(request).await;
        match ask(RequestBody::Members).await? {
            // A node without a log knows no member at all.
            ResponseBody::Members(members) if members.members.is_empty() || members.get(id).is_some() => {
                return Ok(false);
            }
            ResponseBody::Members(_) => {}
            other => return Err(unexpected_response(&other)),
        }

        match ask(RequestBody::NodeInfo).await? {
            ResponseBody::NodeInfo(about) => Ok(!about.removed.contains(&id)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Allows a removed node to rejoin. It joins when it is started with an empty data directory.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// map.remove_member(3).await?;
    /// map.allow_member(3).await?; // now it may join again, with a new data directory
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn allow_member(&self, id: u64) -> Result<Members, MemberError> {
        self.change_and_list_members(AdminRequest::Allow(NodeId(id))).await
    }

    /// Makes a membership change, and returns the members once the change is final.
    async fn change_and_list_members(&self, admin_request: AdminRequest) -> Result<Members, MemberError> {
        self.admin_request(admin_request).await?;

        // The change is done. If listing the members fails, a plain call error would wrongly say that the call had no
        // effect.
        self.members().await.map_err(|error| MemberError::Unfinished {
            waits_for: format!("the new list of members ({error})"),
        })
    }

    /// Transfers leadership to the member `to`, and returns the new leader's id. With `None`, the target is the most
    /// up-to-date other voter that [may lead](crate::NodeOptions::no_lead). Calls wait during the transfer, usually for
    /// a few milliseconds.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let map = nodes[0].with_deadline(std::time::Duration::from_secs(60));
    /// let leader = map.transfer_leadership(Some(2)).await?;
    /// assert_eq!(leader, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, MemberError> {
        let countdown = DeadlineCountdown::start(self.deadline);

        // Each request names its target. Otherwise a repeated request would make the new leader transfer leadership
        // too.
        let candidates = match to {
            Some(to) => vec![to],
            None => leadership_transfer_candidates(&self.members().await?),
        };

        // Try the candidates in order, and report the last refusal if all are refused.
        let mut has_begun = false;
        let mut refusal = AdminError::Refused("no other voter answers".into());
        for to in candidates {
            let clerk = self.with_deadline(countdown.remaining());
            let request = AdminRequest::Lead(Some(NodeId(to)));
            match clerk.repeat_until_final(request, &mut has_begun).await? {
                AdminVerdict::Granted => return Ok(to),
                AdminVerdict::Refused(error) => refusal = error,
            }
        }
        Err(MemberError::from_refusal(refusal, has_begun))
    }

    /// Revokes the key of a certificate, and returns once that is final: members refuse new connections with the key,
    /// and close existing ones. `key` is the certificate's fingerprint, as `raftmap cert show` prints it.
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
    /// See [`MemberError`]. The cluster refuses to revoke the caller's own key, the leader's key, the key of the
    /// secret, and a key without which no quorum would be connected. It keeps no list of issued keys, so it accepts a
    /// key that nobody has.
    pub async fn revoke_key(&self, key: [u8; 32]) -> Result<(), MemberError> {
        self.admin_request(AdminRequest::Revoke(key)).await
    }

    /// Repeats an admin request until its result is final.
    #[doc(hidden)]
    pub async fn admin_request(&self, admin_request: AdminRequest) -> Result<(), MemberError> {
        let mut has_begun = false;
        match self.repeat_until_final(admin_request, &mut has_begun).await? {
            AdminVerdict::Granted => Ok(()),
            AdminVerdict::Refused(refusal) => Err(MemberError::from_refusal(refusal, has_begun)),
        }
    }

    /// Repeats `admin_request` until the leader grants or refuses it. Sets `has_begun` once the request may have had an
    /// effect.
    ///
    /// # Errors
    /// [`MemberError::Unfinished`] if the change is still under way at the deadline, or [`MemberError::Call`] if the
    /// first request fails.
    async fn repeat_until_final(
        &self,
        admin_request: AdminRequest,
        has_begun: &mut bool,
    ) -> Result<AdminVerdict, MemberError> {
        let countdown = DeadlineCountdown::start(self.deadline);

        // The latest report that the change is under way. Once there is such a report, no error may claim that the call
        // had no effect.
        let mut unfinished = None;
        if *has_begun {
            unfinished = Some(AdminError::UnderWay { waits_for: "a leader".into() });
        }

        loop {
            let clerk = self.with_deadline(countdown.remaining());
            match clerk.admin_request_once(admin_request.clone()).await {
                Ok(Some(error @ AdminError::UnderWay { .. })) => {
                    *has_begun |= error.may_have_taken_effect();
                    if countdown.remaining() <= MEMBER_CHANGE_POLL_INTERVAL {
                        // The time is up. If this attempt ran into the deadline, its report may only say that no
                        // response came, so prefer the earlier report.
                        return Err(match unfinished {
                            Some(unfinished) if countdown.remaining().is_zero() => unfinished.into(),
                            _ => error.into(),
                        });
                    }

                    unfinished = Some(error);
                    tokio::time::sleep(MEMBER_CHANGE_POLL_INTERVAL).await;
                }
                Ok(Some(refusal)) => return Ok(AdminVerdict::Refused(refusal)),
                Ok(None) => return Ok(AdminVerdict::Granted),
                // An earlier "in progress" response is more informative than the timeout.
                Err(error) => {
                    return Err(match unfinished {
                        Some(unfinished) => unfinished.into(),
                        None => error.into(),
                    });
                }
            }
        }
    }

    /// Returns the cluster id that the client's current server reports. `None` if it has none yet.
    pub(crate) async fn reported_cluster_id(&self) -> Result<Option<ClusterUuid>> {
        match self.run_node_call(RequestBody::ClusterInfo).await? {
            ResponseBody::ClusterInfo(info) => Ok(info.cluster_id),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Adds a member's address to the client's list of servers.
    pub(crate) fn add_server(&self, member: &Address) {
        self.shared.apply_input(|state, _| state.machine.add_server(member));
    }

    /// Sends an admin request to the leader once. Returns the reason why the request is not fulfilled yet, or `None` if
    /// it is fulfilled.
    pub(crate) async fn admin_request_once(&self, admin_request: AdminRequest) -> Result<Option<AdminError>> {
        let StartedCall { id, receiver } = self.start_call(|machine, now, deadline| {
            machine.start_node_call(now, deadline, RequestBody::AdminRequest(admin_request))
        });
        // The guard removes the call from the state machine if this future is dropped.
        let _guard = CallGuard { shared: &self.shared, id: Some(id) };

        match receiver.await.map_err(|_| self.shutdown_error())? {
            CallOutcome::Done(ResponseBody::Granted) => Ok(None),
            // A private map is a single node, so it can wait only for its disk, not for a quorum.
            CallOutcome::NotDone(Refusal::AdminRequest(AdminError::UnderWay { .. })) if self.is_private() => {
                Ok(Some(AdminError::UnderWay { waits_for: "the disk".into() }))
            }
            CallOutcome::NotDone(Refusal::AdminRequest(error)) => Ok(Some(error)),
            outcome => {
                let answer = outcome.into_result(self.deadline).map_err(|error| self.explain_stop(error))?;
                Err(unexpected_response(&answer))
            }
        }
    }
}

/// The leader's last word on an admin request.
enum AdminVerdict {
    /// The desired state is reached and final.
    Granted,
    /// The leader has refused the request for this reason.
    Refused(AdminError),
}

/// Returns a description of what must still happen before the member `id` is a voter and that change is final. Returns
/// `None` if nothing is missing.
fn missing_step_to_voter(members: &Members, id: u64) -> Option<String> {
    let role = members.get(id).map(|member| member.role);
    match (role, &members.waits_for) {
        (Some(MemberRole::Voter), _) => None,
        (None, _) => Some(format!("node {id} to join")),
        (Some(_), Some(change)) => Some(change.clone()),
        (Some(_), None) => Some(format!("node {id} to ask for a vote")),
    }
}

/// A voter that may become the leader.
struct TransferCandidate {
    id: u64,
    /// The highest log index that the voter is known to hold.
    matched: u64,
    /// The milliseconds since the leader last heard from the voter.
    heard_ms: u64,
}

/// Returns the ids of the candidates for a leadership transfer: the voters other than the leader that respond, the most
/// up-to-date first.
fn leadership_transfer_candidates(members: &Members) -> Vec<u64> {
    let mut candidates = Vec::new();
    for member in &members.members {
        let is_other_voter = Some(member.id) != members.leader && member.role == MemberRole::Voter;
        if is_other_voter && let Some(heard_ms) = member.heard_ms {
            candidates.push(TransferCandidate { id: member.id, matched: member.matched, heard_ms });
        }
    }

    // Pass over the voters that have been silent for much longer than the others.
    let least_silence_ms = candidates.iter().map(|voter| voter.heard_ms).min().unwrap_or(0);
    candidates.retain(|voter| voter.heard_ms - least_silence_ms < CANDIDATE_EXTRA_SILENCE_MS_MAX);

    candidates.sort_unstable_by_key(|voter| (Reverse(voter.matched), voter.heard_ms, voter.id));
    candidates.iter().map(|voter| voter.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::members::MemberStatus;

    #[test]
    fn leadership_transfer_candidates_are_the_other_voters_that_respond() {
        use MemberRole::{Joining, Learner, Leaving, Voter};
        let others = [
            (Voter, Some(0), 9),
            (Voter, Some(30), 8),
            (Voter, Some(50), 9),
            (Voter, Some(4_000), 9),
            (Voter, None, 0),
            (Learner, Some(0), 9),
            (Joining, Some(0), 9),
            (Leaving, Some(0), 9),
        ];
        let member = |(id, (role, heard_ms, matched))| MemberStatus {
            id,
            role,
            heard_ms,
            matched,
            ..MemberStatus::default()
        };
        let members = (1..).zip(others).map(member).collect();
        assert_eq!(
            leadership_transfer_candidates(&Members { leader: Some(1), members, ..Members::default() }),
            [3, 2]
        );
    }

    #[test]
    fn a_membership_change_refused_after_its_first_step_does_not_claim_that_nothing_changed() {
        for (waits_for, is_unchanged) in [
            ("the leadership transfer", false),
            ("a quorum to commit entry 7", false),
            ("a majority to answer", true),
        ] {
            let has_begun = AdminError::UnderWay { waits_for: waits_for.into() }.may_have_taken_effect();
            for refusal in [AdminError::NoMajority { heard: Vec::new() }, AdminError::Refused("no".into())] {
                let message = MemberError::from_refusal(refusal, has_begun).to_string();
                assert_eq!(message.contains("nothing was changed"), is_unchanged, "{message}");
            }
        }
    }
}
