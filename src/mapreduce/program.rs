//! The program that a MapReduce job runs: either two shell commands, or a Rust type that implements [`MapReduce`].

use std::sync::Arc;

use bytes::Bytes;

/// The map function and the reduce function of a job that is written in Rust.
///
/// The functions may run several times for one task, concurrently and in several processes, and the output of only one
/// attempt is kept. A panic counts as a failure, like a failed command: the task is tried three times in all.
///
/// A job knows its program only by the name of its type. See [`Job::resume`](super::Job::resume).
pub trait MapReduce: Send + Sync + 'static {
    /// Calls `emit` with each key and value for the `content` of the input file `file`. A file larger than the job's
    /// `split` is split at line ends, with one call per part.
    fn map(&self, file: &str, content: &[u8], emit: &mut dyn FnMut(&[u8], &[u8]));

    /// Reduces all `values` of a key, which arrive sorted bytewise, to one value. The result file gets a line
    /// `key<TAB>value`.
    fn reduce(&self, key: &[u8], values: Values<'_>) -> Vec<u8>;

    /// Returns the name by which a job tells this program from others.
    #[doc(hidden)]
    fn type_name(&self) -> &'static str {
        std::any::type_name::<Self>()
    }
}

/// The program that a job runs.
#[derive(Clone)]
#[non_exhaustive]
pub enum Program {
    /// Two shell commands, run with `sh -ec`. A command also fails if a command before one of its `|` or `;` fails.
    Commands {
        /// The command that runs for each input file, or for each part of a split file. It gets the content on standard
        /// input and the file's name in `RAFTMAP_FILE`, and prints lines of the form `key<TAB>value`.
        map: String,
        /// The command that runs for each reduce task. It reads the map command's lines in sorted order, and prints the
        /// result.
        reduce: String,
    },
    /// A Rust program, run in this process.
    Library(Arc<dyn MapReduce>),
}

impl Program {
    /// Returns the program that runs the commands `map` and `reduce` with `sh -ec`.
    pub fn commands(map: impl Into<String>, reduce: impl Into<String>) -> Self {
        Self::Commands { map: map.into(), reduce: reduce.into() }
    }

    /// Returns the map command and the reduce command as the job's record stores them. Both are `None` for a Rust
    /// program.
    pub(super) fn shell_commands(&self) -> (Option<String>, Option<String>) {
        match self {
            Self::Commands { map, reduce } => (Some(map.clone()), Some(reduce.clone())),
            Self::Library(_) => (None, None),
        }
    }

    /// Returns the type of a Rust program.
    pub(super) fn rust_type(&self) -> Option<String> {
        match self {
            Self::Commands { .. } => None,
            Self::Library(program) => Some(program.type_name().into()),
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

/// An iterator over the values of one key, in bytewise order. [`MapReduce::reduce`] receives it.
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
