//! What a job runs: two commands, or a Rust program.

use std::sync::Arc;

use bytes::Bytes;

/// A map and a reduce function.
///
/// They may run several times for one task, concurrently and in several processes; only one attempt is committed. A panic counts
/// as a failure, like a failed command: the task is tried three times in all.
pub trait MapReduce: Send + Sync + 'static {
    /// Emits keys and values for the `content` of a file. A file larger than the job's `split` is split at line ends, with one
    /// call per part.
    fn map(&self, file: &str, content: &[u8], emit: &mut dyn FnMut(&[u8], &[u8]));

    /// Reduces all `values` of a key, sorted bytewise, to one value. The output is a line `key<TAB>value`.
    fn reduce(&self, key: &[u8], values: Values<'_>) -> Vec<u8>;
}

/// What a job runs.
#[derive(Clone)]
#[non_exhaustive]
pub enum Program {
    /// Two shell commands, run with `sh -c`.
    Commands {
        /// Runs once for a file, its content on standard input and its name in `RAFTMAP_FILE`; prints lines
        /// `key<TAB>value`.
        map: String,
        /// Runs once for a reduce task, reads such lines in order, and prints the result.
        reduce: String,
    },
    /// A Rust program, run in this process.
    Library(Arc<dyn MapReduce>),
}

impl Program {
    /// Two commands for `sh -c`.
    pub fn commands(map: impl Into<String>, reduce: impl Into<String>) -> Self {
        Self::Commands { map: map.into(), reduce: reduce.into() }
    }

    /// The map and reduce commands as stored in the job record; `None` for a Rust program.
    pub(super) fn shell_commands(&self) -> (Option<String>, Option<String>) {
        match self {
            Self::Commands { map, reduce } => (Some(map.clone()), Some(reduce.clone())),
            Self::Library(_) => (None, None),
        }
    }
}

impl<P: MapReduce> From<P> for Program {
    fn from(program: P) -> Self {
        Self::Library(Arc::new(program))
    }
}

impl std::fmt::Debug for Program {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Commands { map, reduce } => {
                f.debug_struct("Commands").field("map", map).field("reduce", reduce).finish()
            }
            Self::Library(_) => f.write_str("Library"),
        }
    }
}

/// The values of one key.
pub struct Values<'a>(pub(super) &'a mut dyn Iterator<Item = Bytes>);

impl Iterator for Values<'_> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.0.next()
    }
}

impl std::fmt::Debug for Values<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Values")
    }
}
