//! Converts the file `PEERS`, which records the data directory that each peer last used.
//!
//! Format 1 has two layouts. Release 0.2.0 wrote 32 bytes for each peer, and later ones added 8 for its memory.

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::PEERS;

use super::small_files;
use crate::replica::membership::files::{
    PeerStartRecords, decode_peer_record, encode_peers_file, strip_magic_and_hash,
};

const FIRST_FORMAT_MAGIC: &[u8] = b"RAFTPEER\x01\0\0\0";
/// The bytes for each peer in the two layouts.
const RECORD_BYTES: [usize; 2] = [32, 40];

/// Rewrites the `PEERS` in `dir` if it has the first format.
pub(super) fn convert(fs: &impl Fs, dir: &Path) -> io::Result<()> {
    let Some(bytes) = small_files::read(fs, dir, PEERS)? else { return Ok(()) };
    let Some(peers) = decode_first_format(&bytes) else { return Ok(()) };
    small_files::replace(fs, dir, PEERS, &encode_peers_file(&peers))
}

fn decode_first_format(bytes: &[u8]) -> Option<PeerStartRecords> {
    let records = strip_magic_and_hash(bytes, FIRST_FORMAT_MAGIC)?;
    RECORD_BYTES.into_iter().filter(|length| records.len().is_multiple_of(*length)).find_map(|length| {
        let peers: Vec<_> = records.chunks(length).map(decode_peer_record).collect::<Option<_>>()?;

        // A length can fit both layouts: 160 bytes are five records of 32 bytes, or four of 40. In the right layout the node
        // ids ascend. If four records are misread as five, a memory limit and then a much smaller boot counter appear as ids.
        peers.is_sorted_by(|(one, _), (next, _)| one < next).then(|| peers.into_iter().collect())
    })
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{DiskId, NodeId};

    use super::*;
    use crate::replica::membership::files::{PeerStartRecord, append_hash};

    /// Returns a file of the first format with `count` peers, and its content.
    fn old_file(count: u8, memory: Option<u64>) -> (Vec<u8>, PeerStartRecords) {
        let mut bytes = b"RAFTPEER\x01\0\0\0".to_vec();
        let mut peers = PeerStartRecords::new();
        for id in 1..=count {
            bytes.extend([&u64::from(id).to_le_bytes()[..], &[id; 16], &9_u64.to_le_bytes()].concat());
            bytes.extend(memory.into_iter().flat_map(u64::to_le_bytes));
            peers.insert(
                NodeId(id.into()),
                PeerStartRecord { disk: DiskId([id; 16]), boot: 9, memory, disk_space: None },
            );
        }
        (append_hash(bytes), peers)
    }

    #[test]
    fn the_peers_files_of_0_2_and_0_3_are_told_apart_at_every_number_of_peers() {
        for (count, memory) in (1..=10).flat_map(|count| [(count, None), (count, Some(64 << 20))]) {
            let (bytes, peers) = old_file(count, memory);
            assert_eq!(decode_first_format(&bytes), Some(peers), "{count} peers");
        }
    }
}
