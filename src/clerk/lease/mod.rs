//! Leases, and what they own: locks, semaphores, elections, claims and registrations.
//!
//! The map decides who holds a lock (`kv/locks.rs`), and frees what a lease owns once its renewals stop (`kv/leases.rs`). The client
//! renews the lease, and knows for how long it can rely on it.
//!
//! | module | job |
//! |---|---|
//! | `keeper` | the public lease, and the steps that give it property |
//! | `tenure` | what one lease of the map owns, and until when |
//! | `renewal` | the thread and the task that renew it |
//! | `held` | one property: how long it is sure to exist, and its release |
//! | `lock` | the public calls that acquire a lock |
//! | `removals` | watching the keys of held locks |
//! | `conditions` | the condition of a held lock, which names its map |
//! | `election` | observing a lock's holder |
//! | `register` | a claim that is stored again after it has expired |
//! | `timeout` | timeouts for calls that wait for other clients |

// Rustdoc lists the methods of `Clerk` in this order.
pub(super) mod keeper;
pub(super) mod lock;

mod conditions;
pub(super) mod election;
pub(super) mod held;
pub(super) mod register;
mod removals;
pub(super) mod renewal;
pub(super) mod tenure;
pub(super) mod timeout;

pub use self::tenure::lease_valid_until;
