//! Leases, and what is built on them: locks, semaphores, elections and registrations.

pub(super) mod election;
mod held;
pub(super) mod keeper;
pub(super) mod lock;
pub mod queue;
pub(super) mod register;
mod timeout;
