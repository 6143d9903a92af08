//! Collects a replica's *effects*: the log writes, messages, responses and jobs that the replica asks for.
//!
//! The replica is a part of the world, so it cannot change the rest of the world while it runs. Its effects wait in an
//! [`EffectBuffer`], and `replica_thread` carries them out afterwards.

use std::sync::Arc;

use raftmap::kv::LentMap;
use raftmap::raft::membership::configuration::{Address, Configuration};
use raftmap::raft::{BatchNumber, Outbound, ReadStamp, SoftState};
use raftmap::replica::cluster_view::ClusterView;
use raftmap::replica::effects::{MeasurementEffects, MembershipEffects, ReplicaEffects};
use raftmap::replica::machine::{BackgroundJob, ClientId};
use raftmap::replica::membership::files::{StateFileError, StateFileWrite};
use raftmap::replica::membership::{PeerAdmission, RequestToLeader};
use raftmap::server::io::state_files::StateFiles;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, Index, NodeId};
use raftmap::wire::client::Response;
use raftmap::wire::notes::{ClockReading, PeerNote};

/// An effect of the replica other than a log write. Each variant records a call of one method of the effect traits
/// below.
#[allow(clippy::large_enum_variant, reason = "an effect is only held until its step ends")]
pub enum Effect {
    Send(Outbound),
    Reply(ClientId, Response),
    Start(BackgroundJob),
    SoftStateChanged(SoftState),
    /// Sends a control message outside Raft to a peer.
    Note(NodeId, PeerNote),
    Disconnect(NodeId),
    AskLeader(RequestToLeader),
    /// Finds out which node, if any, answers at an address.
    Probe(Address),
    /// Deletes the files that were set aside when the directory was found damaged or stale.
    DeleteQuarantine,
    /// Lets the log's writer free disk space.
    Reclaim(raftmap::storage::SpaceReclaimStep),
    /// Records that the data directory is out of date, with the reason.
    StaleDirectory(String),
    /// Sets the index at which readers in the process may read the lent map linearizably; `None` if they may not.
    LendLinearizable(Option<Index>),
    /// Publishes or withdraws the stamp that clients in the process copy into their reads.
    Stamp(Option<ReadStamp>),
}

/// Collects the replica's effects, each kind in order.
#[derive(Default)]
pub struct EffectBuffer {
    /// The log writes.
    pub batches: Vec<(BatchNumber, Batch)>,
    pub others: Vec<Effect>,
    /// The latest batch that the replica's thread may sync itself, instead of leaving that to the log's thread.
    pub inline_sync_batch: Option<BatchNumber>,
    /// The state files of the node whose replica is running.
    pub files: Option<Arc<StateFiles<ModelFs>>>,
    /// The usable memory of the node whose replica is running.
    pub memory: Option<u64>,
    /// The clocks of the machine whose replica is running.
    pub clocks: Option<ClockReading>,
    /// The map that the running replica lends to readers in its process.
    pub lent: Option<LentMap>,
}

impl ReplicaEffects for EffectBuffer {
    fn send(&mut self, outbound: Outbound) {
        self.others.push(Effect::Send(outbound));
    }

    fn submit_batch(&mut self, number: BatchNumber, batch: Batch) {
        self.batches.push((number, batch));
    }

    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch) {
        self.inline_sync_batch = Some(number);
        self.submit_batch(number, batch);
    }

    fn reclaim_log_space(&mut self, step: raftmap::storage::SpaceReclaimStep) {
        self.others.push(Effect::Reclaim(step));
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.others.push(Effect::Reply(client, response));
    }

    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>) {
        responses.into_iter().for_each(|(client, response)| self.reply(client, response));
    }

    fn announce_change(&mut self, _index: u64, _key: &[u8], _effect: raftmap::kv::KeyEffect<'_>) {}

    fn lend_map(&mut self, lent: Option<LentMap>) {
        self.others.push(Effect::LendLinearizable(
            lent.as_ref().and_then(crate::lent_maps::linearizable_read_index),
        ));
        self.lent = lent;
    }

    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>) {
        self.others.push(Effect::Stamp(stamp));
    }

    fn start_job(&mut self, job: BackgroundJob) {
        self.others.push(Effect::Start(job));
    }

    fn publish_soft_state(&mut self, state: SoftState) {
        self.others.push(Effect::SoftStateChanged(state));
    }

    fn record_stale_directory(&mut self, why: &str) {
        self.others.push(Effect::StaleDirectory(why.into()));
    }

    fn request_background_pause(&mut self) {}
    fn publish_configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn publish_cluster_view(&mut self, _view: ClusterView) {}
}

impl MembershipEffects for EffectBuffer {
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote) {
        self.others.push(Effect::Note(to, note));
    }

    fn disconnect(&mut self, peer: NodeId, _why: &str) {
        self.others.push(Effect::Disconnect(peer));
    }

    fn send_to_leader(&mut self, question: RequestToLeader) {
        self.others.push(Effect::AskLeader(question));
    }

    fn probe_address(&mut self, address: Address) {
        self.others.push(Effect::Probe(address));
    }

    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError> {
        self.files.as_ref().map_or(Ok(()), |files| files.store(&file))
    }

    fn delete_quarantine(&mut self) {
        self.others.push(Effect::DeleteQuarantine);
    }

    fn publish_handshake_admission_state(&mut self, _admission: &Arc<PeerAdmission>) {}
}

impl MeasurementEffects for EffectBuffer {
    fn read_clocks(&self) -> Option<ClockReading> {
        self.clocks
    }

    fn read_disk(&self) -> Option<raftmap::storage::table::DiskUsage> {
        self.files.as_ref()?.read_disk()
    }

    fn usable_memory(&self) -> Option<u64> {
        self.memory
    }
}
