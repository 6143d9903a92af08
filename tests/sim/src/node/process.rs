//! One run of a node's process: the real replica, the simulated threads around it, and what the checks have observed of
//! it. A crash drops all of this state.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap::kv::LentMap;
use raftmap::raft::membership::configuration::{Address, Configuration};
use raftmap::raft::{Incarnation, ReadStamp};
use raftmap::replica::log::evicted::SegmentJob;
use raftmap::replica::machine::{BackgroundJob, Replica};
use raftmap::server::io::inbox::Inbox;
use raftmap::server::io::snapshot::receive::SnapshotReceiver;
use raftmap::server::io::state_files::StateFiles;
use raftmap::server::io::ticker::Ticker;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, NodeId, Term};

use crate::disk_threads::DiskCallStarts;
use crate::operator::FencingState;
use crate::peer_connections::PeerConnections;
use crate::progress::JobStreaks;
use crate::table_jobs::TableJobs;
use crate::world::Event;
use crate::writer::SimLogWriter;

/// The number of recent configurations by which a process may have counted a quorum. One change is in progress at a time.
const CONFIGURATIONS_KEPT: usize = 4;

/// A copy of the evidence by which a leader could answer reads in one term. The fields are those of [`SimProcess`].
pub struct Confirmations {
    pub confirmed: BTreeMap<Incarnation, (Term, Duration)>,
    pub configurations: Vec<Arc<Configuration>>,
}

/// One run of the process.
pub struct SimProcess {
    // The process and its clock.
    pub started_at: Duration,
    /// When the clock froze; `None` while it runs.
    pub clock_frozen_since: Option<Duration>,
    /// The total duration of earlier clock freezes.
    pub clock_frozen_total: Duration,
    /// While the process is paused: the events that have arrived for it. `None` while it runs.
    pub paused: Option<Vec<Event>>,
    /// The values of `--peers` and `--join` with which the process started.
    pub peers_and_join: (BTreeMap<u64, SocketAddr>, Vec<SocketAddr>),
    /// Whether the process started as a standalone node.
    pub is_standalone: bool,

    // The replica's thread.
    pub replica: Replica,
    pub inbox: Inbox,
    /// The tick schedule, on the node's clock.
    pub ticker: Ticker,
    /// Whether the replica's thread is blocked, because it syncs a batch itself instead of leaving that to the log's
    /// thread.
    pub waits_for_disk: bool,
    /// Whether a wake-up of the replica's thread is already in the event queue.
    pub is_wake_scheduled: bool,
    /// The map that the replica lends to in-process readers.
    pub lent: Option<LentMap>,
    /// The index at which in-process readers read linearizably. Unlike `lent`, this field changes in the order of the replica's
    /// other effects.
    pub lent_linearizable_index: Option<Index>,
    /// The applied index at which the map's resident copy was last checked. `None` while the map has no copy.
    pub copy_checked_at: Option<Index>,
    /// The stamp that an in-process client would copy into a read. It tells the leader which term this voter is in.
    pub read_stamp: Option<ReadStamp>,

    // The threads that use the disk.
    pub writer: SimLogWriter,
    pub disk_call_starts: DiskCallStarts,
    /// The queue of the thread that runs background jobs, such as writing a snapshot.
    pub jobs: VecDeque<BackgroundJob>,
    /// The queue of the thread that reads evicted log entries.
    pub read_jobs: VecDeque<SegmentJob>,
    pub table_jobs: TableJobs,
    /// Receives the snapshots that a leader sends.
    pub arrivals: SnapshotReceiver<ModelFs>,
    /// The state files beside the log.
    pub files: Arc<StateFiles<ModelFs>>,

    // The network.
    pub peer_connections: PeerConnections,
    /// The address probes in progress, each with the time at which it ends.
    pub probes: Vec<(Duration, Address)>,
    /// Whether a leader has told the node that it was removed.
    pub is_dismissed: bool,

    // What the checks have observed.
    /// The commit index up to which the invariants were checked.
    pub committed: Index,
    /// The replica's applied index at the latest check.
    pub applied: Index,
    /// The latest batch after which the disk was checked.
    pub last_checked_batch: u64,
    /// Detects a background job that repeats without making progress.
    pub job_streaks: JobStreaks,
    /// The latest term in which this process was leader.
    pub last_led_term: Term,
    /// By member: the term and start time of the newest heartbeat round that it has answered.
    pub confirmed: BTreeMap<Incarnation, (Term, Duration)>,
    /// The recent configurations that may have been used to count a quorum, the newest last.
    pub configurations: Vec<Arc<Configuration>>,
    /// The start times of the most recent heartbeat rounds, by term and round.
    pub round_starts: BTreeMap<(Term, u64), Duration>,
    /// In worlds with tables: `confirmed` and `configurations` at the end of each term that this process led. A read
    /// that waits for a table may be answered after its term has ended.
    pub terms_led: BTreeMap<Term, Confirmations>,
    /// The number of regressions (followers that lost acknowledged entries) that the replica has reported.
    pub regressions_reported: u64,
    /// The number of reported regressions, by this leader's term and the follower's id.
    pub regressions_by_peer: BTreeMap<(Term, NodeId), u64>,
    /// In worlds with an operator: whether this process must or may be fenced, which means stopped for running on a
    /// stale directory.
    pub fencing: FencingState,
    /// Whether the latest job that applied entries has failed, and no entries have been taken back since.
    pub has_failed_to_apply: bool,
}

impl SimProcess {
    /// Returns whether this node's newest configuration has a single member.
    pub fn is_alone(&self) -> bool {
        self.replica.raft().configuration().members_and_leaving_voters().count() == 1
    }

    /// Returns whether the node is the only voter of its newest configuration. It may have learners.
    pub fn votes_alone(&self) -> bool {
        !self.replica.view().has_other_voter
    }

    /// Returns whether the replica has found a table of its map damaged, in this run or an earlier one.
    pub fn suspects_table(&self) -> bool {
        self.replica.tables().suspect_table(self.replica.map()).is_some()
    }

    /// Saves the heartbeat confirmations of the last term that this process led, once that term has ended.
    pub fn note_end_of_term(&mut self) {
        if self.last_led_term > Term(0) && self.replica.soft_state().term > self.last_led_term {
            self.terms_led.entry(self.last_led_term).or_insert_with(|| Confirmations {
                confirmed: self.confirmed.clone(),
                configurations: self.configurations.clone(),
            });
        }
    }

    /// Adds the newest configuration to `configurations`, if it has changed.
    pub fn note_configuration(&mut self) {
        let newest = self.replica.raft().configuration();
        if self.configurations.last().is_some_and(|last| Arc::ptr_eq(last, newest)) {
            return;
        }

        self.configurations.push(newest.clone());
        if self.configurations.len() > CONFIGURATIONS_KEPT {
            self.configurations.remove(0);
        }
    }
}
