//! Remembers the results of probes, and limits how often an address is probed.
//!
//! To *probe* an address is to dial it only to see which node answers. The parent module chooses the addresses, and the
//! network dials them. The [`ProbeTable`] between the two lets each address be probed once in 10 s. One lost probe
//! proves little, so the first failure is retried after 1 s.
//!
//! Times are *ticks* of 10 ms since the node started.

use std::collections::BTreeMap;

use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, ClusterUuid, MEMBERS_MAX};

/// The ticks until a probe may be repeated (10 s).
const PROBE_INTERVAL_TICKS: u64 = 1_000;

/// The ticks until a probe whose result is in doubt may be repeated (1 s).
const PROBE_RETRY_TICKS: u64 = 100;

/// The maximum number of addresses whose probes are remembered. At the limit, the probe that is due first is forgotten.
const REMEMBERED_ADDRESS_PROBES_MAX: usize = 8 * MEMBERS_MAX;

/// The result of a probe: the node that has answered, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressProbeResult {
    /// A node has answered, and accepts this node's certificate.
    Node {
        /// The node's id, and the id of its data directory.
        incarnation: Incarnation,
        /// The node's cluster id, if the node has one and reports it.
        cluster_id: Option<ClusterUuid>,
    },
    /// No node has answered, for this reason.
    Unreachable(String),
}

/// The probes of one address.
#[derive(Debug, Default)]
struct AddressProbeState {
    /// The result of the latest probe, or `None` until the first probe has ended.
    result: Option<AddressProbeResult>,
    /// The number of consecutive probes without an answer.
    failures: u32,
    /// The tick from which the probe may be repeated.
    due_tick: u64,
}

/// The state of each address that has been probed.
#[derive(Debug, Default)]
pub(super) struct ProbeTable(BTreeMap<Address, AddressProbeState>);

impl ProbeTable {
    /// Returns the result of the latest probe of `address`, or `None` if no probe has ended yet.
    pub(super) fn result(&self, address: &Address) -> Option<&AddressProbeResult> {
        self.0.get(address)?.result.as_ref()
    }

    /// Returns how many consecutive probes of `address` have had no answer.
    pub(super) fn failures(&self, address: &Address) -> u32 {
        self.0.get(address).map_or(0, |probe| probe.failures)
    }

    /// Starts a probe of each of `addresses` that is due, and returns the addresses that the caller must dial.
    pub(super) fn start_due(&mut self, addresses: Vec<Address>, now: u64) -> Vec<Address> {
        let mut started = Vec::new();
        for address in addresses {
            let probe = self.get_or_insert(address.clone());
            if probe.due_tick <= now {
                probe.due_tick = now + PROBE_INTERVAL_TICKS;
                started.push(address);
            }
        }
        started
    }

    /// Records the result of a probe, and sets the time of the next probe.
    pub(super) fn record(&mut self, address: Address, result: AddressProbeResult, now: u64) {
        let probe = self.get_or_insert(address);
        probe.failures = match result {
            AddressProbeResult::Unreachable(_) => probe.failures.saturating_add(1),
            AddressProbeResult::Node { .. } => 0,
        };
        probe.result = Some(result);

        let pause = if probe.failures == 1 { PROBE_RETRY_TICKS } else { PROBE_INTERVAL_TICKS };
        probe.due_tick = now + pause;
    }

    /// Makes every probe due after [`PROBE_RETRY_TICKS`] at the latest.
    pub(super) fn repeat_all_soon(&mut self, now: u64) {
        for probe in self.0.values_mut() {
            probe.due_tick = probe.due_tick.min(now + PROBE_RETRY_TICKS);
        }
    }

    /// Forgets the probes of `address`, which is then due at once.
    pub(super) fn forget(&mut self, address: &Address) {
        self.0.remove(address);
    }

    /// Forgets each address that is due again, unless it is among those `claimed` for some node.
    pub(super) fn forget_unclaimed(&mut self, claimed: &[Address], now: u64) {
        self.0.retain(|address, probe| now < probe.due_tick || claimed.contains(address));
    }

    /// Returns the state of an address, and adds it if the address is new. A full table first forgets another
    /// address.
    fn get_or_insert(&mut self, address: Address) -> &mut AddressProbeState {
        let is_full = self.0.len() >= REMEMBERED_ADDRESS_PROBES_MAX;
        if is_full
            && !self.0.contains_key(&address)
            && let Some((due_first, _)) = self.0.iter().min_by_key(|(_, probe)| probe.due_tick)
        {
            let due_first = due_first.clone();
            self.0.remove(&due_first);
        }

        self.0.entry(address).or_default()
    }
}
