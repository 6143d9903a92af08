//! The documented items that 0.7.0's libraries have beyond those of 0.6.0. This code is only compiled.

#![allow(dead_code, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

use raftmap::cluster::{ListMismatch, Monitor, NodeReport, StopReason};
use raftmap::errors::{OptionsError, StartError};
use raftmap::{Error, Node, NodeOptions};

use super::super::signatures::Plain;

functions! {
    fn NodeOptions::shared(this: NodeOptions) -> NodeOptions;
    fn NodeOptions::listen(this: NodeOptions, address: SocketAddr) -> NodeOptions;
    fn Node::runs_member(this: &Node) -> bool;
    fn Monitor::runs_member(this: &Monitor) -> bool;
    async Monitor::stop_reason(this: &Monitor) -> Option<StopReason>;
    fn NodeReport::list_mismatches(this: &NodeReport) -> Vec<ListMismatch>;
    fn ListMismatch::node(this: ListMismatch) -> u64;
}

enums! {
    non_exhaustive Error { OtherMap, NoQuorum { why: String; .. } }
    non_exhaustive OptionsError { SharedWithoutPort }
    non_exhaustive StartError { NoMap { dir: PathBuf, advice: String; .. } }
    non_exhaustive ListMismatch { UnlistedVoter { 0: u64 }, NotAMember { 0: u64 } }
}

implements! {
    ListMismatch: [Plain + Copy + Ord + Display];
}
