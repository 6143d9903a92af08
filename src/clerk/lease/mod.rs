//! Leases, and what is built on them: locks, semaphores, elections and registrations.
//!
//! The client builds locks from keys with a time to live (TTL), transactions and watches. Servers only keep those keys out
//! of the user's ranges, and compare the permits of contenders: see `kv/lock_queues.rs`.
//! A *lease* keeps renewing the TTLs of some keys, so those keys exist while its process runs and expire when the
//! process dies.
//!
//! | module | job |
//! |---|---|
//! | `keeper` | the lease, which stores keys and renews them |
//! | `held` | one key of a lease: how long it is sure to exist, and its removal |
//! | `queue` | a lock as a queue of such keys, without I/O |
//! | `lock` | the public calls that wait in that queue |
//! | `removals` | watching the keys of held locks |
//! | `conditions` | the condition of a held lock, which names its map |
//! | `election` | observing a lock's holder |
//! | `register` | a single key that renews itself, and is stored again after it has expired |
//! | `timeout` | timeouts for calls that wait for other clients |

// Rustdoc lists the methods of `Clerk` in this order.
pub(super) mod keeper;
pub(super) mod lock;

mod conditions;
pub(super) mod election;
pub(super) mod held;
pub mod queue;
pub(super) mod register;
mod removals;
pub(super) mod timeout;
