//! Reads a snapshot file into a map in memory, and reads the cluster's configuration from the file's header.
//!
//! A node does this when it starts, and when it receives a snapshot. A large map is built on a thread of its own, so
//! that decoding overlaps with reading or receiving the file. For a map that does not fit in memory, see
//! [`tables`](super::tables).

use std::sync::Arc;
use std::thread::JoinHandle;

use raftmap_process::wait::block_on;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::types::{ClusterId, Position};
use tokio::sync::mpsc::{Sender, channel};
use tokio::task::unconstrained;

use crate::kv::{SnapshotDecodeError, SnapshotDecoder, StateMachine};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::replica::effects::ReplicaInput;
use crate::replica::stop::{StopReason, chain};
use crate::replica::tables::memory::MemoryShortage;

/// The size of a snapshot in bytes from which a thread for decoding is worthwhile.
const THREADED_SNAPSHOT_LOAD_BYTES_MIN: u64 = 4 << 20;
/// The maximum number of chunks that wait for the thread. With 64 KiB in a chunk, that is 8 MiB.
const MAP_BUILDER_QUEUED_CHUNKS_MAX: usize = 128;

/// Builds a map from the chunks of a snapshot's content. Dropping it unfinished leaves nothing behind.
pub(crate) enum SnapshotMapBuilder {
    /// Decodes each chunk on the calling thread.
    Inline(Box<SnapshotDecoder>),
    /// Sends each chunk to a thread, which returns the map once the channel is closed.
    OnThread(Sender<Vec<u8>>, JoinHandle<Result<StateMachine, SnapshotDecodeError>>),
}

impl SnapshotMapBuilder {
    /// Creates a builder for a snapshot of `length` bytes. It decodes inline if the snapshot is small, or if no thread
    /// can be started.
    pub(crate) fn new(length: u64) -> Self {
        if length >= THREADED_SNAPSHOT_LOAD_BYTES_MIN
            && let Some(builder) = Self::spawn_thread()
        {
            return builder;
        }
        Self::Inline(Box::default())
    }

    /// Starts the decoding thread. Returns `None` if the system refuses another thread.
    fn spawn_thread() -> Option<Self> {
        let (sender, mut chunks) = channel::<Vec<u8>>(MAP_BUILDER_QUEUED_CHUNKS_MAX);
        let thread = raftmap_process::threads::spawn("raftmap-load", move || {
            let mut decoder = SnapshotDecoder::new();
            while let Some(chunk) = chunks.blocking_recv() {
                decoder.feed(&chunk)?;
            }
            decoder.finish()
        });
        Some(Self::OnThread(sender, thread.ok()?))
    }

    /// Takes the next chunk. Any error in it is reported by [`SnapshotMapBuilder::finish`].
    pub(crate) fn feed(&mut self, content: &[u8]) {
        match self {
            Self::Inline(decoder) => drop(decoder.feed(content)),
            Self::OnThread(chunks, _) => drop(block_on(unconstrained(chunks.send(content.to_vec())))),
        }
    }

    /// Waits until all chunks are decoded, and returns the map.
    pub(crate) fn finish(self) -> Result<StateMachine, SnapshotDecodeError> {
        match self {
            Self::Inline(decoder) => decoder.finish(),
            Self::OnThread(chunks, thread) => {
                drop(chunks);
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        }
    }
}

/// Why a published snapshot cannot be loaded into a map.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotLoadError {
    /// The file is damaged or unreadable.
    #[error(transparent)]
    File(#[from] SnapshotError),
    /// The snapshot's content is damaged, or another version wrote it.
    #[error(transparent)]
    Content(#[from] SnapshotDecodeError),
    /// The snapshot's cluster configuration cannot be read.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
    /// The map does not fit this node's memory.
    #[error(transparent)]
    Memory(#[from] MemoryShortage),
    /// The snapshot belongs to another cluster.
    #[error("the snapshot is of cluster {found}, this node is of {ours}")]
    OtherCluster {
        /// The snapshot's cluster.
        found: ClusterId,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The map's last entry differs from the position in the file name.
    #[error("the snapshot is named for log position {name}, but its content ends at {found}")]
    OtherPosition {
        /// The position in the file name.
        name: Position,
        /// The last entry in the map.
        found: Position,
    },
}

/// Loads the map of a snapshot file with all pairs into memory.
///
/// # Errors
/// See [`SnapshotLoadError`].
pub fn read_map_from_snapshot(reader: &SnapshotFileReader) -> Result<StateMachine, SnapshotLoadError> {
    let mut builder = SnapshotMapBuilder::new(reader.id().length);
    for chunk in reader.content() {
        builder.feed(&chunk?);
    }
    complete_loaded_map(builder.finish()?, reader)
}

/// Returns a map that was decoded from `reader`, if it ends at the log position for which the file is named.
pub(crate) fn complete_loaded_map(
    map: StateMachine,
    reader: &SnapshotFileReader,
) -> Result<StateMachine, SnapshotLoadError> {
    let name = reader.id().position;
    let found = map.applied();
    if found != name {
        return Err(SnapshotLoadError::OtherPosition { name, found });
    }
    Ok(map)
}

/// Returns the cluster's configuration at a snapshot's position.
///
/// # Errors
/// The file is intact, but this version cannot decode its configuration.
pub fn read_snapshot_configuration(reader: &SnapshotFileReader) -> Result<Configuration, ConfigurationError> {
    // A static configuration is stored as a list of voters.
    let encoded = reader.roster();
    if encoded.is_empty() {
        return Ok(Configuration::from_bootstrap_voters(&reader.header().membership.voters));
    }
    Configuration::decode(encoded)
}

/// Checks that the snapshot belongs to `cluster`, and returns its [configuration](read_snapshot_configuration).
pub(crate) fn read_configuration_of_cluster(
    reader: &SnapshotFileReader,
    cluster: ClusterId,
) -> Result<Arc<Configuration>, SnapshotLoadError> {
    let found = reader.header().cluster;
    if found != cluster {
        return Err(SnapshotLoadError::OtherCluster { found, ours: cluster });
    }
    Ok(Arc::new(read_snapshot_configuration(reader)?))
}

/// Why a snapshot is refused.
#[derive(Debug)]
pub struct SnapshotReceiveError {
    /// The message for the sender.
    pub message: String,
    /// The input that tells the replica that the disk has failed or lacks space. `None` if the replica need not know of
    /// the refusal.
    pub input: Option<Box<ReplicaInput>>,
}

impl From<String> for SnapshotReceiveError {
    fn from(message: String) -> Self {
        Self { message, input: None }
    }
}

impl From<SnapshotError> for SnapshotReceiveError {
    fn from(error: SnapshotError) -> Self {
        let message = chain(&error);
        let input = if error.is_final() {
            Some(Box::new(ReplicaInput::Failed(StopReason::Storage(message.clone()))))
        } else {
            None
        };
        Self { message, input }
    }
}

impl From<SnapshotLoadError> for SnapshotReceiveError {
    fn from(error: SnapshotLoadError) -> Self {
        match error {
            SnapshotLoadError::File(error) => error.into(),
            error @ (SnapshotLoadError::Content(_)
            | SnapshotLoadError::Configuration(_)
            | SnapshotLoadError::Memory(_)
            | SnapshotLoadError::OtherCluster { .. }
            | SnapshotLoadError::OtherPosition { .. }) => chain(&error).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Limits;

    #[test]
    fn loading_a_snapshot_on_a_thread_gives_the_same_map_and_errors_as_inline() {
        let map = StateMachine::new(Limits::default());
        let whole: Vec<u8> = map.snapshot_image().chunks().flat_map(Result::unwrap).collect();
        let build = |length, content: &[u8]| {
            let mut builder = SnapshotMapBuilder::new(length);
            for byte in content.chunks(1) {
                builder.feed(byte);
            }
            builder.finish().map(|map| map.digest().unwrap())
        };
        assert_eq!(build(THREADED_SNAPSHOT_LOAD_BYTES_MIN, &whole), Ok(map.digest().unwrap()));
        for wrong in [&whole[..9], &[0xff; 2 * MAP_BUILDER_QUEUED_CHUNKS_MAX]] {
            assert_eq!(build(THREADED_SNAPSHOT_LOAD_BYTES_MIN, wrong), Err(build(0, wrong).unwrap_err()));
        }
    }
}
