//! Reports this node's state to operators and monitoring.
//!
//! There are four reports, each the response to a client request:
//!
//! - [`Replica::status`] gives the Raft state, and the sizes of the log and the map.
//! - [`Replica::node_info`] says what the node is waiting for, if it is not ready.
//! - [`Replica::metrics`] lists all counters and gauges by name.
//! - [`Replica::report`] has those three, and all else that the node can tell at once.
//!
//! Nothing in this module affects the replica's decisions.

use super::{ReceivedSnapshot, Replica, ReplicaEnvironment};
use crate::raft::membership::configuration::CLUSTER_VERSION;
use crate::raft::{FollowerLogRegression, Raft, RoleKind};
use crate::replica::disk::DiskState;
use crate::replica::membership::Membership;
use crate::replica::tables;
use crate::wire::client::{Metrics, NodeStatus, Query, RequestBody};
use crate::wire::footprint::{
    DISK_FREE_GAUGE, DISK_LACKS_INODES_GAUGE, DISK_SHORT_GAUGE, MEMORY_LIMIT_GAUGE, TableStatus,
};
use crate::wire::members::NodeInfo;
use crate::wire::protocol::RELEASE;
use crate::wire::quota::QuotaSource;
use crate::wire::report::NodeReport;
use crate::wire::turn::TransactionTurnRequest;

/// Counts of events since the start, for metrics only.
#[derive(Debug, Default)]
pub(super) struct ReplicaCounters {
    pub(super) leader_changes: u64,
    pub(super) snapshots_written: u64,
    /// Transactions that were applied from spans, which are entries with several writes.
    span_transactions: u64,
    /// How often a follower was found to have lost acknowledged entries.
    pub(super) regressions: u64,
    pub(super) latest_regression: Option<FollowerLogRegression>,
    /// Commits that were proposed or refused for good within their turn, while they had exclusive use of their keys.
    pub(super) turn_commits: u64,
    /// Queries that a background job has read from tables.
    pub(super) cold_reads: u64,
    /// Linearizable reads that a follower's stamp has confirmed, without a round of heartbeats.
    pub(super) stamped_reads: u64,
    /// Received snapshots that held the whole map.
    whole_maps_received: u64,
    /// Received snapshots that held only the changes on top of this node's tables.
    changes_received: u64,
    snapshot_bytes_received: u64,

    // Client requests by kind. A batch counts once as a batch, and each of its writes counts too.
    writes: u64,
    write_batches: u64,
    transactions: u64,
    reads: u64,
    watches: u64,
    other_requests: u64,
}

impl ReplicaCounters {
    /// Counts a snapshot that has arrived from a leader.
    pub(super) fn count_received_snapshot(
        &mut self,
        ReceivedSnapshot { snapshot, map, streamed_bytes, .. }: &ReceivedSnapshot,
    ) {
        let is_whole = map.missing_tables_through_index() == 0;
        if is_whole {
            self.whole_maps_received += 1;
        } else {
            self.changes_received += 1;
        }
        self.snapshot_bytes_received += streamed_bytes.unwrap_or(snapshot.length);
    }

    /// Counts a client request under its kind.
    pub(super) fn count_request(&mut self, request_body: &RequestBody) {
        match request_body {
            RequestBody::Write(_) => self.writes += 1,
            RequestBody::WriteBatch(batch) => {
                self.writes += (batch.count() - batch.transaction_count()) as u64;
                self.transactions += batch.transaction_count() as u64;
                self.write_batches += 1;
            }
            RequestBody::Transact(_) => self.transactions += 1,
            RequestBody::Turn(request) if matches!(**request, TransactionTurnRequest::Commit { .. }) => {
                self.transactions += 1;
            }
            RequestBody::Read(query)
            | RequestBody::Stale(query)
            | RequestBody::ReadAt { query, .. }
            | RequestBody::ReadAtLeader { query, .. }
            | RequestBody::StampedRead { query, .. } => match query {
                Query::WatchRequest(_) | Query::Entry { .. } => self.watches += 1,
                Query::Get { .. } | Query::Scan(_) | Query::Len | Query::Select(_) | Query::Snapshot(_) => {
                    self.reads += query.read_count() as u64;
                }
            },
            _ => self.other_requests += 1,
        }
    }

    /// Counts transactions that were applied from spans, which are entries with several writes.
    pub(super) fn count_span_transactions(&mut self, transactions: usize) {
        if transactions > 0 {
            sometimes!("a transaction was applied from a span");
            self.span_transactions += transactions as u64;
        }
    }

    /// Counts and logs that a follower has lost entries which it had acknowledged.
    pub(super) fn count_regression(&mut self, regression: FollowerLogRegression) {
        self.regressions += 1;
        self.latest_regression = Some(regression);
        tracing::error!(
            node = %regression.peer, acknowledged = %regression.acknowledged, shown = %regression.shown,
            "a member's log is shorter than it acknowledged: it lost data, and does not count for commits until it is rebuilt"
        );
    }
}

impl Replica {
    /// Sets the size of the files that were recovered at startup. From its first sync on, the log writer reports the
    /// size.
    pub fn set_recovered_file_bytes(&mut self, bytes: u64) {
        self.log_stats.disk_bytes = bytes;
    }

    /// Returns this node's status.
    pub fn status(&self) -> NodeStatus {
        let raft = self.raft.status();
        let (fsync_p50_us, fsync_p99_us) = self.log_stats.syncs.p50_and_p99_us();
        NodeStatus {
            id: raft.id,
            role: role_name(raft.role).into(),
            term: raft.term,
            leader: raft.leader,
            last: raft.last.index,
            committed: raft.committed,
            applied: self.map.applied().index,
            durable: raft.durable,
            raft_state_bytes: raft.raft_state_bytes,
            max_raft_state: self.log_bound(),
            disk_bytes: self.log_stats.disk_bytes + tables::file_bytes(self.map.tables()),
            snapshot: raft.snapshot,
            fsync_p50_us,
            fsync_p99_us,
            syncs: self.log_stats.syncs.count(),
            pairs: self.map.exported_len(),
            sessions: self.map.sessions_len() as u64,
            no_space: self.is_disk_full(),
        }
    }

    /// Returns the node info that the effects provide, completed with what the replica knows.
    pub(super) fn node_info(&self, effects: &impl ReplicaEnvironment) -> NodeInfo {
        let configuration = self.raft.configuration();
        let from_effects = effects.node_info();
        NodeInfo {
            waits_for: self.describe_wait(effects),
            removed: configuration.closed.iter().map(|id| id.0).collect(),
            revoked: configuration.revoked.iter().copied().collect(),
            limits: self.raft.is_bootstrapped().then(|| *self.map.limits()),
            ..from_effects
        }
    }

    /// Describes the most important thing that this node waits for, or returns `None` if it is ready.
    fn describe_wait(&self, effects: &impl ReplicaEnvironment) -> Option<String> {
        // A stall comes first. A joining node that cannot apply entries is not let in, so the stall causes its other
        // waits.
        if let Some(stall) = self.stall_message() {
            return Some(stall);
        }
        if let Some(reason) = self.membership.reason_not_in_cluster(&self.raft) {
            return Some(reason);
        }

        // Failed handshakes matter only to a node that is cut off from its cluster.
        if let Some(failures) = effects.failed_handshakes()
            && is_cut_off(&self.raft, &self.membership)
        {
            return Some(failures);
        }
        if let Some(isolation) = self.membership.describe_isolated_joiner(&self.raft) {
            return Some(isolation);
        }

        if self.raft.is_in_startup_check() {
            return Some(format!(
                "node {} is in its startup check until all voters have responded, or `NodeOptions::startup_wait` has elapsed",
                self.raft.status().id
            ));
        }

        // Without a leader, the missing quorum is the better reason.
        self.raft.soft_state().leader?;
        self.membership.reason_not_dependable(&self.raft)
    }

    /// Describes for this node's clients why it has no leader. Returns `None` if it has one, and for the causes that
    /// `Error::NoLeader` lists anyway: an election, a loss of voters while the node ran, or a cluster that has not begun.
    #[inline]
    pub fn why_leaderless(&self, effects: &impl ReplicaEnvironment) -> Option<String> {
        if self.soft_state.leader.is_some() || self.is_sole_member() {
            return None;
        }

        if let Some(suspect) = self.membership.describe_suspect_wait(&self.raft) {
            return Some(suspect);
        }

        if effects.failed_handshakes().is_none() {
            if !self.raft.is_bootstrapped() && !self.membership.is_joining() {
                return None;
            }

            // The startup check ends by itself, but that brings no quorum back.
            let has_restarted = self.raft.is_in_startup_check() || !self.has_replayed_log();
            if has_restarted && is_cut_off(&self.raft, &self.membership) && !self.membership.is_joining() {
                return Some(self.membership.describe_start_without_quorum(&self.raft));
            }
        }
        self.describe_wait(effects)
    }

    /// Returns this node's metrics. A new counter of the replica is added here. Other components have their own lists.
    pub(super) fn metrics(&self, effects: &impl ReplicaEnvironment) -> Metrics {
        let quota = self.quota();
        let disk = &self.disk;
        let tables = TableStatus {
            cold_reads: self.counters.cold_reads,
            ..self.tables.status(&self.map, self.view())
        };

        let own = [
            ("map_used_bytes_now", quota.used),
            ("raft_cluster_version", CLUSTER_VERSION.into()),
            ("raft_leader_changes", self.counters.leader_changes),
            (DISK_SHORT_GAUGE, (disk.state() >= DiskState::Short).into()),
            (DISK_LACKS_INODES_GAUGE, disk.lacks_inodes().into()),
            ("node_no_lead", self.config.no_lead.into()),
            ("node_snapshots_written", self.counters.snapshots_written),
            ("node_snapshots_sent_whole", self.transfers.whole_maps_sent()),
            ("node_snapshots_sent_changes", self.transfers.changes_sent()),
            ("node_snapshots_received_whole", self.counters.whole_maps_received),
            ("node_snapshots_received_changes", self.counters.changes_received),
            ("node_snapshots_received_bytes", self.counters.snapshot_bytes_received),
            ("node_write_batches", self.counters.write_batches),
            ("node_span_transactions", self.counters.span_transactions),
            ("node_turn_commits", self.counters.turn_commits),
            ("node_stamped_reads", self.counters.stamped_reads),
            ("node_asked_write", self.counters.writes),
            ("node_asked_transaction", self.counters.transactions),
            ("node_asked_read", self.counters.reads + effects.lent_map_read_count()),
            ("node_asked_watch", self.counters.watches),
            ("node_asked_other", self.counters.other_requests),
            ("node_wrong_addresses_now", self.membership.wrong_addresses().len() as u64),
            ("raft_regressions", self.counters.regressions),
            ("map_followers_now", self.watches.len() as u64),
            ("map_lives_now", self.map.keys_with_ttl_count() as u64),
            ("map_read_snapshots_now", self.read_snapshots.count() as u64),
            ("map_read_snapshot_bytes_now", self.read_snapshots.retained_bytes_bound(&self.map)),
            ("map_history_since", self.watches.history().complete_after()),
        ];

        // Add the gauges that are not always present, and the lists of the replica's parts.
        let own = own
            .into_iter()
            .chain(quota.limit.map(|limit| ("map_quota_bytes_now", limit)))
            .chain(quota.set_by.into_iter().flat_map(QuotaSource::counters))
            .chain(self.membership.own_memory_limit().map(|memory| (MEMORY_LIMIT_GAUGE, memory)))
            // A file system without a limit reports `u64::MAX`, which is left out.
            .chain(disk.free_bytes().filter(|free| *free < u64::MAX).map(|free| (DISK_FREE_GAUGE, free)))
            .chain(tables.counters())
            .chain(self.tables.damaged_table_gauges(&self.map))
            .chain(self.stall_gauges())
            .chain(self.write_latencies.stage_counters());
        own.chain(self.log_stats.counters.named()).chain(effects.counters()).collect()
    }

    /// Returns this node's report, without the members.
    pub(super) fn report(&self, effects: &impl ReplicaEnvironment) -> NodeReport {
        NodeReport {
            status: self.status(),
            cluster_info: Some(self.membership.cluster_info(&self.raft)),
            metrics: Some(self.metrics(effects)),
            node_info: Some(self.node_info(effects)),
            members: None,
            wrong_addresses: self.membership.address_report().wrong,
            release: RELEASE.into(),
            quota: self.quota(),
            roster: self.membership.roster_report(&self.raft, &self.impaired_members(effects)),
            authorities: Some(effects.loaded_authorities()).filter(|loaded| !loaded.trusted.is_empty()),
        }
    }
}

/// Returns whether this node has no leader, and reaches too few voters to elect one.
fn is_cut_off(raft: &Raft, membership: &Membership) -> bool {
    let configuration = raft.configuration();
    let own_id = membership.node_id();
    let has_voters = configuration.voters().next().is_some();
    let reaches_quorum = has_voters
        && configuration.is_quorum(|voter| voter.id == own_id || membership.is_connected_peer(voter.id));

    raft.soft_state().leader.is_none() && !reaches_quorum
}

fn role_name(role: RoleKind) -> &'static str {
    match role {
        RoleKind::Follower => "follower",
        RoleKind::PreCandidate => "pre-candidate",
        RoleKind::Candidate => "candidate",
        RoleKind::Leader => "leader",
    }
}
