//! The surroundings of a private map's replica, for the worlds that have no cluster.

use std::sync::Arc;

use raftmap::cluster::ClusterView;
use raftmap::kv::LentMap;
use raftmap::raft::membership::configuration::{Address, Configuration};
use raftmap::raft::{BatchNumber, Outbound, ReadStamp, SoftState};
use raftmap::replica::effects::{BackgroundJob, MeasurementEffects, MembershipEffects, ReplicaEffects};
use raftmap::replica::machine::{ClientId, ReplicaInput};
use raftmap::replica::membership::files::{StateFileError, StateFileWrite};
use raftmap::replica::membership::{PeerAdmission, RequestToLeader};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, NodeId};
use raftmap::storage::{SpaceReclaimStep, Wal};
use raftmap::wire::client::Response;
use raftmap::wire::notes::{ClockReading, PeerNote};

use crate::writer::SimLogWriter;

/// A sole voter with a short log has no other effects.
pub struct Effects {
    pub writer: SimLogWriter,
    pub replies: Vec<(ClientId, Response)>,
    pub finished_reads: Vec<ReplicaInput>,
    pub lent: Option<LentMap>,
    /// What the machine's clocks show now.
    pub clocks: ClockReading,
}

impl Effects {
    pub fn new(wal: Wal<ModelFs>, clocks: ClockReading) -> Self {
        Self {
            writer: SimLogWriter::new(wal),
            replies: Vec::new(),
            finished_reads: Vec::new(),
            lent: None,
            clocks,
        }
    }
}

impl ReplicaEffects for Effects {
    fn submit_batch(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit(number, batch);
    }

    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit(number, batch);
    }

    fn reclaim_log_space(&mut self, step: SpaceReclaimStep) {
        self.writer.reclaim(step);
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.replies.push((client, response));
    }

    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>) {
        self.replies.extend(responses);
    }

    fn start_job(&mut self, job: BackgroundJob) {
        let BackgroundJob::ReadEvicted(read) = job else { panic!("{job:?} in a world of a private map") };
        self.finished_reads.extend(read.run());
    }

    fn announce_change(&mut self, _index: u64, _key: &[u8], _effect: raftmap::kv::KeyEffect<'_>) {}

    fn lend_map(&mut self, lent: Option<LentMap>) {
        self.lent = lent;
    }

    fn send(&mut self, _outbound: Outbound) {}
    fn publish_read_stamp(&mut self, _stamp: Option<ReadStamp>) {}
    fn request_background_pause(&mut self) {}
    fn publish_soft_state(&mut self, _state: SoftState) {}
    fn publish_configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn publish_cluster_view(&mut self, _view: ClusterView) {}
    fn record_stale_directory(&mut self, _why: &str) {}
}

impl MembershipEffects for Effects {
    fn store_state_file(&mut self, _file: StateFileWrite) -> Result<(), StateFileError> {
        Ok(())
    }

    fn publish_handshake_admission_state(&mut self, _admission: &Arc<PeerAdmission>) {}
    fn send_peer_control_message(&mut self, _to: NodeId, _note: PeerNote) {}
    fn disconnect(&mut self, _peer: NodeId, _why: &str) {}
    fn send_to_leader(&mut self, _question: RequestToLeader) {}
    fn probe_address(&mut self, _address: Address) {}
    fn delete_quarantine(&mut self) {}
}

impl MeasurementEffects for Effects {
    fn read_clocks(&self) -> Option<ClockReading> {
        Some(self.clocks)
    }
}
