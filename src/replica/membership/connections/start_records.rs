//! Keeps a *start record* for each peer: the data directory that the peer last ran from, and its memory and disk.
//!
//! A node cannot tell by itself that its data directory was wiped or rolled back, but its peers can. Each directory has
//! a [disk id](crate::replica::membership::peers), and a *boot counter* that rises with each start. Every handshake
//! states both. For example, if node 2 was last met with boot counter 7, and returns with the same disk id and counter
//! 5, it runs from an old copy.
//!
//! The record also has the peer's memory limit and disk capacity. The leader derives the map's size limit from the
//! smallest voter, and needs these figures even while that voter is down.
//!
//! Each admitted handshake (`contact`) and each report on a peer's disk updates the record. The file `PEERS` keeps the
//! records across restarts.

use crate::replica::effects::MembershipEffects;
use crate::replica::membership::admission::without_id;
use crate::replica::membership::files::{PeerStartRecord, StateFileWrite};
use crate::replica::membership::{Membership, PeerHandshake};
use crate::wire::table_report::MemberTableReport;

impl Membership {
    /// Updates a peer's start record from its admitted handshake.
    pub(super) fn record_peer_start(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        // A directory without a log is not recorded. A wiped peer must still learn, even after a restart, that it had
        // another directory before.
        if !contact.hello().has_log {
            return;
        }

        let peer = self.admission.peer_mut(contact.id);
        let previous = peer.last_start;
        let mut current = start_record_of(contact, previous);
        let reported = peer.reported_disk_space.filter(|(disk, _)| *disk == current.disk);
        current.disk_space = current.disk_space.or(reported.map(|(_, size)| size));
        peer.last_start = Some(current);

        if previous == Some(current) {
            return;
        }
        if let Some(previous) = previous {
            self.report_wrong_directory(contact, previous);
        }
        self.store_peers_file(effects);
    }

    /// Logs an error if the peer has restarted since `previous`, on a directory that lacks acknowledged writes.
    fn report_wrong_directory(&mut self, contact: &PeerHandshake, previous: PeerStartRecord) {
        let theirs = contact.hello();
        let has_restarted = previous.disk != theirs.disk || previous.boot != theirs.boot;
        if !has_restarted {
            return;
        }

        let ours = self.admission.hello_for(contact.id);
        if let Some(message) = without_id::directory_change_warning(previous, &ours, theirs) {
            self.log_peer_error(contact, message);
        }
    }

    /// Records the disk capacity that a peer has reported for its [tables](crate::replica::tables). If the peer may use
    /// tables but has not measured its disk yet, the known capacity stays.
    pub(super) fn record_peer_disk_space(
        &mut self,
        contact: &PeerHandshake,
        report: MemberTableReport,
        effects: &mut impl MembershipEffects,
    ) {
        let peer = self.admission.peer_mut(contact.id);
        peer.reported_disk_space = report.disk_space.map(|size| (contact.hello().disk, size));
        let Some(previous) = peer.last_start else { return };
        if previous.disk != contact.hello().disk {
            return;
        }

        let may_use_tables = report.map_bytes.is_some();
        let disk_space = if may_use_tables { report.disk_space.or(previous.disk_space) } else { None };
        if disk_space != previous.disk_space {
            self.admission.peer_mut(contact.id).last_start = Some(PeerStartRecord { disk_space, ..previous });
            self.store_peers_file(effects);
        }
    }

    /// Writes the file `PEERS` in the background.
    fn store_peers_file(&self, effects: &mut impl MembershipEffects) {
        let last_starts = self.admission.peers.last_peer_start_records(&self.admission.log.newest);
        // If the file is lost, the next handshake with each peer records it again.
        let _best_effort = effects.store_state_file(StateFileWrite::Peers(last_starts));
    }
}

/// Builds the start record that a peer's handshake describes. `previous` is the peer's record so far.
fn start_record_of(contact: &PeerHandshake, previous: Option<PeerStartRecord>) -> PeerStartRecord {
    let theirs = contact.hello();
    let memory = contact.hello().memory;

    // A handshake has no disk capacity. Keep the known capacity until the peer reports it again, because otherwise each
    // restart of the peer would briefly lower the map's size limit.
    let disk_space = match previous {
        Some(previous) if previous.disk == theirs.disk => previous.disk_space,
        Some(_) | None => None,
    };

    PeerStartRecord { disk: theirs.disk, boot: theirs.boot, memory, disk_space }
}
