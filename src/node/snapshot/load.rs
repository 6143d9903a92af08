//! Builds a map while its snapshot is still being read. A large one is built on its own thread, so that I/O and decoding overlap.

use std::hint::black_box;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use crate::kv::{RestoreError, SnapshotDecoder, StateMachine};

/// The snapshot size from which a thread is worthwhile.
const LARGE: u64 = 4 << 20;
/// Maximum of chunks queued for the thread: 8 MiB.
const WAITING: usize = 128;

/// A map under construction. Dropping it early leaves nothing behind.
pub(in crate::node) enum Building {
    Here(Box<SnapshotDecoder>),
    Beside(SyncSender<Vec<u8>>, JoinHandle<Result<StateMachine, RestoreError>>),
}

impl Building {
    pub(in crate::node) fn new(length: u64) -> Self {
        (length >= LARGE).then(Self::beside).flatten().unwrap_or_else(|| Self::Here(Box::default()))
    }

    fn beside() -> Option<Self> {
        let (sender, chunks) = sync_channel::<Vec<u8>>(WAITING);
        let thread = std::thread::Builder::new().name("raftmap-build".into()).spawn(move || {
            let mut restore = SnapshotDecoder::new();
            for chunk in chunks {
                // glibc grows a thread's heap only by the requested size, which would cost a system call for each page of the
                // map.
                drop(black_box(Vec::<u8>::with_capacity(chunk.len() * 3 / 2)));
                restore.feed(&chunk)?;
            }
            restore.finish()
        });
        Some(Self::Beside(sender, thread.ok()?))
    }

    /// Takes the next chunk. [`Building::finish`] reports any error in it.
    pub(in crate::node) fn feed(&mut self, content: &[u8]) {
        match self {
            Self::Here(restore) => drop(restore.feed(content)),
            Self::Beside(chunks, _) => drop(chunks.send(content.to_vec())),
        }
    }

    pub(in crate::node) fn finish(self) -> Result<StateMachine, RestoreError> {
        match self {
            Self::Here(restore) => restore.finish(),
            Self::Beside(chunks, thread) => {
                drop(chunks);
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Limits;

    #[test]
    fn a_thread_gives_the_same_map_and_the_same_errors() {
        let map = StateMachine::new(Limits::default());
        let whole: Vec<u8> = map.image().chunks().flat_map(Result::unwrap).collect();
        let build = |length, content: &[u8]| {
            let mut building = Building::new(length);
            content.chunks(1).for_each(|byte| building.feed(byte));
            building.finish().map(|map| map.digest().unwrap())
        };
        assert_eq!(build(LARGE, &whole), Ok(map.digest().unwrap()));
        for wrong in [&whole[..9], &[0xff; 2 * WAITING]] {
            assert_eq!(build(LARGE, wrong), Err(build(0, wrong).unwrap_err()));
        }
    }
}
