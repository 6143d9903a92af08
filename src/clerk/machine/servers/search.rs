//! The part of the server list that supports the search for the successor of a silent leader.
//!
//! When the *current* server, which gets the client's requests, has been silent for as long as an election takes, the
//! client asks the other servers whether one of them leads (`machine/search.rs`). This module keeps the timer for that
//! search. It also knows which node each server is, because one node may be listed under several addresses, and must
//! not be taken for its own successor.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::pace::RetryTiming;
use super::{LinkState, SERVER_SILENCE_TIMEOUT, SERVER_SUSPECT_DURATION, ServerId, ServerList};
use crate::wire::client::ServerTiming;
use crate::wire::members::Address;

impl ServerList {
    /// Records the node id and the Raft timing from the *welcome*, a server's first message on a connection, and adapts
    /// the client's pauses to that timing.
    pub fn record_welcome(&mut self, server: ServerId, node: NodeId, timing: Option<ServerTiming>) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.node = Some(node);
            known.timing = timing;
        }

        self.retry_timing =
            RetryTiming::from_server_timings(self.list.iter().filter_map(|server| server.timing));
    }

    pub(in crate::clerk::machine) fn retry_timing(&self) -> RetryTiming {
        self.retry_timing
    }

    /// Schedules a search in case a request that was sent at `now` gets no response.
    ///
    /// A search is pointless with a single server, and also if an election takes longer than the silence timeout, after
    /// which the calls leave the server anyway.
    pub(in crate::clerk::machine) fn schedule_search_after_request(&mut self, now: Duration) {
        let Some(election_time) = self.retry_timing.search_after else { return };
        if election_time < SERVER_SILENCE_TIMEOUT && self.list.len() > 1 {
            self.schedule_leader_search(now + election_time);
        }
    }

    /// Schedules a search at time `at`, unless an earlier one is scheduled.
    pub(in crate::clerk::machine) fn schedule_leader_search(&mut self, at: Duration) {
        self.search_at = match self.search_at {
            Some(scheduled) => Some(scheduled.min(at)),
            None => Some(at),
        };
    }

    /// Returns the time of the next scheduled search, if any.
    pub(in crate::clerk::machine) fn leader_search_due_at(&self) -> Option<Duration> {
        self.search_at
    }

    /// Clears the timer if a search is due, and returns how long the current server must have been silent for the
    /// search to go ahead. Returns `None` if no search is due, or if the current server is not connected.
    pub(in crate::clerk::machine) fn take_due_search(&mut self, now: Duration) -> Option<Duration> {
        if now < self.search_at? {
            return None;
        }
        self.search_at = None;

        if self.current_is_up() { self.retry_timing.search_after } else { None }
    }

    /// Returns the time of the current server's latest response of any kind.
    pub(in crate::clerk::machine) fn current_last_response_at(&self) -> Duration {
        self.list.get(self.current).map_or(Duration::ZERO, |server| server.last_response_at)
    }

    /// Returns the time of the first request to the current server since its latest response, if there was such a
    /// request.
    pub(in crate::clerk::machine) fn current_server_unanswered_since(&self) -> Option<Duration> {
        self.list.get(self.current)?.awaited_since
    }

    /// Returns the connected servers that are a different node from the current server.
    pub(in crate::clerk::machine) fn other_connected_nodes(&self) -> Vec<ServerId> {
        let current_node = self.list.get(self.current).and_then(|server| server.node);

        let mut others = Vec::new();
        for (at, server) in self.list.iter().enumerate() {
            if server.link == LinkState::Up && server.node != current_node {
                others.push(ServerId(at));
            }
        }
        others
    }

    /// Returns whether any connected server is `node`.
    pub(in crate::clerk::machine) fn is_connected_to_node(&self, node: NodeId) -> bool {
        self.list.iter().any(|server| server.link == LinkState::Up && server.node == Some(node))
    }

    /// Returns the server at `address` if it is connected, is suspect, and has not been probed lately. The caller must
    /// then probe it.
    pub(in crate::clerk::machine) fn take_due_suspect_probe(
        &mut self,
        now: Duration,
        address: &Address,
    ) -> Option<ServerId> {
        let (at, suspect) = self.list.iter_mut().enumerate().find(|(_, server)| {
            let is_due = server.is_suspect(now) && server.next_suspect_probe_at <= now;
            is_due && server.link == LinkState::Up && server.has_address(address)
        })?;

        suspect.next_suspect_probe_at = now + SERVER_SILENCE_TIMEOUT;
        Some(ServerId(at))
    }

    /// Switches to a server that has proved that it leads. The silent server becomes *suspect*, so that redirects back
    /// to it are ignored for a while.
    pub(in crate::clerk::machine) fn switch_to_new_leader(&mut self, now: Duration, leader: ServerId) {
        if let Some(silent) = self.list.get_mut(self.current) {
            silent.suspect_until = now + SERVER_SUSPECT_DURATION;
            silent.awaited_since = None;
        }
        self.current = leader.0;
    }
}
