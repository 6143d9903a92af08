//! Writes, sends, receives and loads snapshots, all outside the replica's task.
//!
//! A *snapshot* is the state of the map at one log index, which lets a node delete its log up to that index. It has one
//! of two forms:
//!
//! - A map without tables is written as one file *with all pairs*.
//! - The snapshot of a map with [tables](crate::replica::tables) is those tables, and a small file *without pairs* that
//!   holds the rest, such as the client sessions.
//!
//! A file is written under a temporary name. It is *published* when it is complete and synced, and gets its final name.
//!
//! # From the trigger to a follower
//!
//! Suppose that a leader has applied its log up to index 9,000, while a follower has been down since index 2,000.
//!
//! 1. The leader's log nears its size bound. The replica takes an *image*, a copy of the map at index 9,000 that later
//!    writes do not change. Once the log is durable up to there, the replica starts a `WriteSnapshot` job.
//! 2. The job (`save`) writes and publishes the snapshot file. For a map with tables, it first writes the latest
//!    changes as a new table (`tables`). It pauses now and then, to leave the disk to the log (`io::pace`).
//! 3. The job reports `SnapshotWritten`. The log records the snapshot, and the entries that it covers are deleted.
//! 4. The follower returns and needs entry 2,001, which is gone. The replica chooses what to send, and starts a
//!    `SendSnapshot` job.
//! 5. That job (`send`) offers the snapshot to the follower, and the network reads the bytes as it sends them. They are
//!    either a file with all pairs, or a `stream`: the file without pairs, followed by the records that the follower
//!    lacks, straight from the leader's tables.
//! 6. The follower (`receive`) checks that it has the disk space, and stores the bytes. At the same time it builds the
//!    new map from them, in memory (`load`) or as a table. If the connection breaks, the next offer of the same bytes
//!    resumes where this one ended.
//! 7. After the last byte, the follower verifies and publishes the file, and gives its replica the finished map as
//!    `SnapshotArrived`. The replica swaps maps, and its log continues after index 9,000.
//! 8. The leader's job reports `SnapshotSent`, and the leader goes on with entry 9,001.
//!
//! A `backup` has the same content as a snapshot with all pairs, but a client fetches it from an image in parts, and
//! the node writes no file.

pub mod backup;
pub(crate) mod fields;
pub mod load;
pub mod receive;
pub mod save;
pub(crate) mod send;
pub(crate) mod settings;
pub mod stream;
pub mod tables;
