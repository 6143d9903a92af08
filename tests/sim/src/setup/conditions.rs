//! The conditions under which a cluster runs: the clients' load, the kinds of fault, and the quality of the network.
//!
//! Each `draw` function takes its values from the generator in the order in which the fields are written. That order
//! must stay, or every seed gets another world.

use std::time::Duration;

use super::millis;
use crate::rng::SimRng;

/// The clients' workload.
#[derive(Clone, Debug)]
pub struct Load {
    pub clients: usize,
    /// The number of concurrent calls of each client.
    pub pipeline: usize,
    /// Whether clients call on a timer, regardless of earlier calls. Otherwise each call waits for the end of another.
    pub is_open_loop: bool,
    /// The maximum of a client's writes that have a sequence number and no response yet.
    pub window: u64,
    /// The number of keys that clients overwrite, and also of the keys to which they append at any one time.
    pub keys: u64,
    /// The maximum padding of a put's value, in bytes.
    pub filler_bytes_max: u64,
    /// The share of calls that are reads, in thousandths.
    pub reads_per_mille: u64,
    /// Clients with an odd index pause this many times as long, and so return to a server that the other clients have left.
    pub slow_client_factor: u32,
    /// The longest pause between two calls.
    pub think_time_max: Duration,
    /// How long a client tries to get the answer to a call.
    pub deadline: Duration,
    /// The share of calls with unknown outcome that are abandoned instead of retried, in thousandths.
    pub abandon_per_mille: u64,
    /// Whether clients refresh the member list, and forget servers that have left.
    pub refreshes_members: bool,
}

impl Load {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        Self {
            clients: rng.between(1, 5) as usize,
            pipeline: rng.pick(&[1, 1, 2, 8]),
            is_open_loop: false,
            window: rng.pick(&[1, 2, 16, 1_024]),
            keys: rng.between(1, 5),
            filler_bytes_max: rng.pick(&[0, 0, 100, 4_000]),
            reads_per_mille: rng.pick(&[100, 300, 500]),
            slow_client_factor: rng.pick(&[1, 20]),
            think_time_max: rng.duration_between(millis(5), millis(80)),
            deadline: millis(rng.between(200, 5_000)),
            abandon_per_mille: rng.pick(&[0, 0, 200]),
            refreshes_members: false,
        }
    }
}

/// The kinds of fault that a world injects.
#[derive(Clone, Debug)]
pub struct EnabledFaults {
    /// The longest time between two scheduled faults; `None`: no faults.
    pub interval_max: Option<Duration>,
    /// Processes are killed. What they have written stays with the operating system.
    pub kill: bool,
    /// Machines lose power, and with it writes that were not synced.
    pub power_cut: bool,
    /// A power cut may also tear the sectors that were being written.
    pub torn_writes: bool,
    /// The share of recoveries that a crash interrupts, in thousandths.
    pub recovery_crash_per_mille: u64,
    /// Processes stand still for a while.
    pub pause: bool,
    pub partition: bool,
    pub slow_disk: bool,
    /// Single calls to a disk return errors.
    pub failing_disk_calls: bool,
    pub full_disk: bool,
    /// One direction of one link becomes slow, and may lose or duplicate messages.
    pub bad_link: bool,
    /// A node crashes several times in a row, each time soon after its start.
    pub crash_loop: bool,
    /// Clocks jump forward or freeze.
    pub clock_jump: bool,
    /// Disks flip bits, skip syncs and misdirect writes, as far as the cluster can survive it (see `atlas`).
    pub disk_damage: bool,
    /// Data directories are rolled back, wiped or copied.
    pub directory_swap: bool,
    /// Clients crash, and abandon their sessions.
    pub client_crash: bool,
    /// A minority of the nodes stays broken after the faults end.
    pub broken_minority: bool,
    /// The world ends with damage to every copy of one log record.
    pub total_damage: bool,
    /// Nodes shut down gracefully, and a leader transfers leadership first.
    pub graceful_stop: bool,
    /// Members are added, replaced and removed.
    pub membership_changes: bool,
    /// Some new members are learners, and some were removed before and are allowed back.
    pub learners_and_rejoins: bool,
    /// An operator loses, clones and mixes up disks, and edits command lines (see `operator`).
    pub operator_mistakes: bool,
}

impl EnabledFaults {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        let interval_ms = rng.pick(&[300, 500, 1_000, 2_000]);

        // The kinds that are `false` here depend on other parameters, and are decided by the caller.
        let mut coin = || rng.below(2) == 0;
        Self {
            interval_max: Some(millis(interval_ms)),
            kill: coin(),
            power_cut: coin(),
            torn_writes: coin(),
            recovery_crash_per_mille: if coin() { 400 } else { 0 },
            pause: coin(),
            partition: coin(),
            slow_disk: coin(),
            failing_disk_calls: coin(),
            full_disk: coin(),
            bad_link: coin(),
            crash_loop: coin() && coin(),
            clock_jump: coin(),
            disk_damage: coin(),
            directory_swap: coin(),
            client_crash: false,
            broken_minority: coin(),
            total_damage: false,
            graceful_stop: false,
            membership_changes: false,
            learners_and_rejoins: false,
            operator_mistakes: false,
        }
    }

    /// Returns the faults of a world in which nothing fails.
    pub fn none() -> Self {
        Self {
            interval_max: None,
            kill: false,
            power_cut: false,
            torn_writes: false,
            recovery_crash_per_mille: 0,
            pause: false,
            partition: false,
            slow_disk: false,
            failing_disk_calls: false,
            full_disk: false,
            bad_link: false,
            crash_loop: false,
            clock_jump: false,
            disk_damage: false,
            directory_swap: false,
            client_crash: false,
            broken_minority: false,
            total_damage: false,
            graceful_stop: false,
            membership_changes: false,
            learners_and_rejoins: false,
            operator_mistakes: false,
        }
    }
}

/// The behaviour of links that are not partitioned.
#[derive(Clone, Debug)]
pub struct NetworkConditions {
    /// The base delay of a message, in one direction.
    pub delay: Duration,
    /// The maximum random delay on top of `delay`. Jitter reorders messages.
    pub jitter: Duration,
    /// The share of messages that are lost, in thousandths.
    pub loss: u64,
    /// The share of messages that are duplicated, in thousandths.
    pub duplicated: u64,
    /// The share of messages that are late by up to two seconds, in thousandths.
    pub late: u64,
    /// The share of client requests and responses that are lost with their connection, in thousandths.
    pub broken: u64,
    /// Whether each direction of each link has its own delay, loss and duplication rates, around the values above.
    pub uneven: bool,
}

impl NetworkConditions {
    /// Returns the conditions of links that lose nothing.
    pub fn reliable(delay: Duration) -> Self {
        Self { delay, jitter: delay, loss: 0, duplicated: 0, late: 0, broken: 0, uneven: false }
    }

    pub(super) fn draw(rng: &mut SimRng) -> Self {
        Self {
            delay: rng.duration_between(millis(1) / 20, millis(5)),
            jitter: rng.duration_between(millis(1) / 20, millis(20)),
            loss: rng.pick(&[0, 0, 5, 50, 150]),
            duplicated: rng.pick(&[0, 0, 10, 100]),
            late: rng.pick(&[0, 0, 0, 20]),
            broken: 0,
            uneven: false,
        }
    }
}
