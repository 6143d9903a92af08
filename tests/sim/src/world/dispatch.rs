//! Passes each event to the module that handles it.
//!
//! An event for a node first meets the state of that node. A node that is down drops the event. A paused process
//! collects its events, which are queued again when the process resumes.

use std::time::Duration;

use super::report::ANSWERED_CALLS_MIN;
use super::{Event, World};
use crate::faults;
use crate::net::LinkEnd;

/// The fault phase may last this many times as long as the setup plans.
pub(super) const FAULT_PHASE_STRETCH_MAX: u32 = 3;

impl World {
    /// Calls the handler of `event`.
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            // Events for a node, which a pause defers.
            Event::Node(at, process_number, inner) => {
                let event = Event::Node(at, process_number, inner);
                if self.nodes[at].process_number == process_number && self.nodes[at].process.is_some() {
                    self.run_or_defer_if_paused(at, event, |world| world.handle_node_event(at, inner));
                }
            }
            Event::Peer { from, process_number, .. }
                if process_number < self.nodes[from].directory_faults.first_valid_process => {}
            Event::Peer { from, process_number, disk, to, bytes } => {
                let event = Event::Peer { from, process_number, disk, to, bytes: bytes.clone() };
                self.run_or_defer_if_paused(to, event, |world| {
                    world.deliver_peer_message(from, process_number, disk, to, &bytes)
                });
            }
            Event::DialFinished { from, process_number, .. }
                if self.nodes[from].process_number != process_number => {}
            Event::DialFinished { from, process_number, dial, is_answered } => {
                let event = Event::DialFinished { from, process_number, dial: dial.clone(), is_answered };
                self.run_or_defer_if_paused(from, event, |world| {
                    world.on_dial_finished(from, dial, is_answered)
                });
            }
            Event::Note { to, from, number } => {
                self.run_or_defer_if_paused(to, Event::Note { to, from, number }, |world| {
                    world.deliver_note(to, from, number)
                });
            }

            // The cluster's users. Of these events, only a request arrives at a node.
            Event::Operator(step) => self.operator_step(step),
            Event::AdminRequest(number) => self.retry_admin_request(number),
            Event::Request { connection, bytes } => {
                let Some(found) = self.connections.open.get(&connection).copied() else { return };
                if self.nodes[found.node].process_number == found.process_number {
                    let event = Event::Request { connection, bytes: bytes.clone() };
                    self.run_or_defer_if_paused(found.node, event, |world| {
                        world.deliver_client_frame(connection, found.node, &bytes)
                    });
                }
            }
            Event::Pack { client, connection } => self.send_pack(client, connection),
            Event::Response { connection, response, info } => {
                self.record_response_delivery(connection, &response);
                self.on_client_response(connection, *response, info);
            }
            Event::Connected { client, process_number, server, node, ok } => {
                self.on_client_connect_result(client, process_number, server, node, ok);
            }
            Event::Disconnect { connection } => self.on_client_disconnect(connection),
            Event::SnapshotChunk(number) => self.advance_snapshot_transfer(number),
            Event::Recipe(client, process_number, recipe) => {
                self.issue_recipe_call(client, process_number, recipe)
            }
            Event::IssueCall(client) => self.issue_random_call(client),
            Event::ClientTick(client) => self.client_tick(client),

            // Faults, and the recovery from them.
            Event::Start(at) => self.start_node(at),
            Event::Resume(at, process_number) => self.resume_node(at, process_number),
            Event::Fault => self.inject_next_fault(),
            Event::CrashLoopCrash(at, process_number) => self.on_crash_loop_crash(at, process_number),
            Event::InterruptRaise(at) => self.interrupt_raise(at),
            Event::UnfreezeClock(at, process_number) => self.unfreeze_clock(at, process_number),
            Event::SwapDirectory(at, what, tries) => self.try_directory_swap(at, what, tries),
            Event::HealLinks => self.links.heal_partitions(),
            Event::RestoreLink(from, to) => self.links.restore_link(LinkEnd::Node(from), LinkEnd::Node(to)),
            Event::HealDisk(at) => self.heal_disk(at),
            Event::EndFailureAllowance(at) => self.maybe_end_failure_allowance(at),

            // The end of the world.
            Event::EndFaults if self.needs_longer_fault_phase() => {
                self.schedule_after(Duration::from_secs(1), Event::EndFaults)
            }
            Event::EndFaults => self.end_faults(),
            Event::StopClients => self.clients.iter_mut().for_each(|client| client.stopped = true),
            Event::PollConvergence => self.poll_convergence(),
            Event::CheckAllHalted(before) => self.check_all_nodes_halted(before),
        }
    }

    /// Returns whether the fault phase must go on, because the world would be vacuous if the phase ended now. The phase
    /// lasts until each enabled kind of fault has taken effect and clients have been served, within a limit.
    fn needs_longer_fault_phase(&self) -> bool {
        // A world that shrinking has cut short must end where it was cut.
        let is_cut_short = self.setup.reduction.until_ms.is_some();
        if is_cut_short || self.now >= self.setup.fault_duration * FAULT_PHASE_STRETCH_MAX {
            return false;
        }

        if self.lacks_answers() {
            return true;
        }

        // Some kinds take effect only when the phase ends, so waiting for them would be in vain.
        self.faults_by_kind()
            .iter()
            .any(|(kind, count)| *count == 0 && !faults::FINAL_PHASE_FAULTS.contains(&kind.as_str()))
    }

    /// Returns whether too few calls were answered so far. An operator's mistakes may rightly keep the cluster from serving.
    pub(crate) fn lacks_answers(&self) -> bool {
        self.answered_calls < ANSWERED_CALLS_MIN && !self.has_operator()
    }

    /// Handles `event` by calling `act`, or keeps the event for later if the node's process is paused. A node that is down
    /// drops the event.
    fn run_or_defer_if_paused(&mut self, node_index: usize, event: Event, act: impl FnOnce(&mut Self)) {
        let Some(process) = &mut self.nodes[node_index].process else { return };
        match &mut process.paused {
            Some(deferred) => deferred.push(event),
            None => act(self),
        }
    }

    /// Ends the pause of a process, and queues the events that the process has missed.
    fn resume_node(&mut self, node_index: usize, process_number: u64) {
        if self.nodes[node_index].process_number != process_number || self.ending.is_broken(node_index) {
            return;
        }
        let Some(process) = &mut self.nodes[node_index].process else { return };
        self.checker.election_budget += 1;
        let mut missed = process.paused.take().unwrap_or_default();

        // A socket's buffer may have overflowed during the pause.
        if self.rngs.follow_up.below(2) == 0 {
            missed.retain(|event| !matches!(event, Event::Peer { .. }));
        }

        self.trace.record_event(self.now, node_index, "goes on", missed.len() as u64, 0);
        for event in missed {
            self.schedule_at(self.now, event);
        }
    }
}
