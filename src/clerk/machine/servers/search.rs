//! What the search for the successor of a silent leader needs to know of the servers.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::pace::RetryTiming;
use super::{LinkState, SERVER_SILENCE_TIMEOUT, SERVER_SUSPECT_DURATION, ServerId, ServerList};
use crate::wire::client::ServerTiming;

impl ServerList {
    /// Records what a server's welcome says of its node.
    pub fn record_welcome(&mut self, server: ServerId, node: NodeId, timing: Option<ServerTiming>) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.node = Some(node);
            found.timing = timing;
        }
        self.retry_timing =
            RetryTiming::from_server_timings(self.list.iter().filter_map(|server| server.timing));
    }

    pub(in crate::clerk::machine) fn retry_timing(&self) -> RetryTiming {
        self.retry_timing
    }

    /// A request was sent `now`. There is no search if the calls leave a silent server sooner than it can have a successor.
    pub(in crate::clerk::machine) fn schedule_search_after_request(&mut self, now: Duration) {
        if let Some(after) = self
            .retry_timing
            .search_after
            .filter(|after| *after < SERVER_SILENCE_TIMEOUT && self.list.len() > 1)
        {
            self.schedule_leader_search(now + after);
        }
    }

    /// Makes a search due at this time at the latest.
    pub(in crate::clerk::machine) fn schedule_leader_search(&mut self, at: Duration) {
        self.search_at = Some(self.search_at.map_or(at, |earlier| earlier.min(at)));
    }

    pub(in crate::clerk::machine) fn leader_search_due_at(&self) -> Option<Duration> {
        self.search_at
    }

    /// If a search is due, returns the silence that it takes.
    pub(in crate::clerk::machine) fn take_due_search(&mut self, now: Duration) -> Option<Duration> {
        self.search_at.take_if(|at| *at <= now)?;
        if self.current_is_up() { self.retry_timing.search_after } else { None }
    }

    /// When the current server last sent any response.
    pub(in crate::clerk::machine) fn current_last_response_at(&self) -> Duration {
        self.list.get(self.current).map_or(Duration::ZERO, |server| server.last_response_at)
    }

    /// When the current server was first asked after that.
    pub(in crate::clerk::machine) fn current_server_unanswered_since(&self) -> Option<Duration> {
        self.list.get(self.current)?.awaited_since
    }

    /// The connected servers that are another node than the current one.
    pub(in crate::clerk::machine) fn other_connected_nodes(&self) -> Vec<ServerId> {
        let current = self.list.get(self.current).and_then(|server| server.node);
        let others = self
            .list
            .iter()
            .enumerate()
            .filter(|(_, server)| server.link == LinkState::Up && server.node != current);
        others.map(|(at, _)| ServerId(at)).collect()
    }

    /// Whether a connected server is this node.
    pub(in crate::clerk::machine) fn is_connected_to_node(&self, node: NodeId) -> bool {
        self.list.iter().any(|server| server.link == LinkState::Up && server.node == Some(node))
    }

    /// Leaves the silent current server for one that has proved to lead.
    pub(in crate::clerk::machine) fn switch_to_new_leader(&mut self, now: Duration, leader: ServerId) {
        if let Some(silent) = self.list.get_mut(self.current) {
            silent.suspect_until = now + SERVER_SUSPECT_DURATION;
            silent.awaited_since = None;
        }
        self.current = leader.0;
    }
}
