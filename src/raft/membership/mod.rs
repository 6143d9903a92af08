//! Cluster configurations, and how a leader changes them by joint consensus.

pub(super) mod admit;
pub(super) mod change;
pub mod configuration;
pub mod history;
pub mod request;
pub(super) mod version;
