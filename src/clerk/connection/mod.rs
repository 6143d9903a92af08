//! The client's I/O: connections to servers, and the task that drives the state machine in `machine`.

pub(super) mod connect;
pub(crate) mod direct;
pub(super) mod driver;
pub(super) mod flush;
pub(crate) mod inline;
pub(crate) mod link;
pub(super) mod pool;
pub(crate) mod shelf;
