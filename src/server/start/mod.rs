//! Starts a node: checks its options, recovers its data directory, and starts its threads.
//!
//! As an example, node 2 of a cluster of three was killed, and is started again. Its directory holds a snapshot of the
//! map at log index 900, and a log with the entries 901 to 950. `member` takes these steps:
//!
//! 1. `directory` resolves the path of the data directory, so that a later `chdir` does not affect the node.
//! 2. `preflight` loads the node's certificate and binds its port. Nothing in the directory has changed yet, so a
//!    mistake in the options does no harm.
//! 3. `sizes` chooses the sizes of log segments, queues and caches. They depend on the disk, and on the memory that
//!    `io::memory` has found usable.
//! 4. `open` locks the directory and recovers the log. Before storage cuts off a write that the kill has torn, `whole`
//!    checks that the files belong together.
//! 5. `recovered` reads the cluster's configurations from the log, and the small state files beside the log.
//! 6. `snapshot` loads the map as it was at index 900.
//! 7. `bootstrap` checks that the options agree with the settings that the cluster was created with.
//! 8. `open` builds the Raft core and the *replica*, the state machine that connects Raft with the map. `settings`
//!    derives their settings from the options.
//! 9. `assemble` starts the network and the threads, and returns the `RunningNode`. The running replica applies the entries
//!    901 to 950 once it learns that they are committed.
//!
//! Steps 3 to 8 block on the disk and need no network, so the simulator can run the same recovery on a model disk.
//!
//! Other starts differ from the example as follows:
//!
//! - **The directory is empty.** The node waits for a leader or for `init`. Only a standalone node, such as a
//!   private map, begins a log by itself.
//! - **The directory is damaged.** Step 4 fails. If the other members can rebuild the node, `repair` moves its files
//!   aside, and the start continues with an empty directory.
//! - **The directory was restored from a backup.** `restored` decides whether the node serves, or waits for `init`.
//! - **The map is private**, which means that it has no network. `offline` opens such a map, without step 2.

pub(crate) mod assemble;
mod blocking;
mod bootstrap;
pub(crate) mod directory;
mod member;
pub(crate) mod offline;
pub mod open;
pub(crate) mod preflight;
mod recovered;
pub(crate) mod repair;
mod restored;
mod settings;
pub mod sizes;
mod snapshot;
pub(crate) mod state;
pub mod whole;
