//! The catalogue of all faults, and their names on the command line and in reports.
//!
//! A user selects *kinds* of faults with `--faults` ([`FaultKind`]). Each kind has several *variants*
//! ([`FaultVariant`]), which differ in the nodes that they hit or in what they do to the network. For example, the kind
//! `kill` has variants for one node, the leader, a majority and all nodes.
//!
//! `plan` draws the variants of a run from this catalogue, and the report counts how often each variant took effect.

use std::collections::BTreeSet;
use std::fmt;

/// A value of `--faults`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum FaultKind {
    /// SIGKILL and restart
    Kill,
    /// SIGSTOP and SIGCONT
    Stop,
    /// Links that are cut, or that delay, drop, duplicate or reorder datagrams
    Partition,
    /// A full disk, simulated by a quota
    Disk,
    /// A member's data directory is emptied, and rebuilt from the other members
    Wipe,
    /// A member's machine is lost permanently, and replaced by a new one
    Replace,
    /// Operator mistakes with volumes, copies, addresses and command lines
    Operator,
    /// Bytes of a member's table are flipped; implies --large
    Damage,
}

impl FaultKind {
    /// All kinds, in the order of the table in docs/internals/torture.md.
    pub(crate) const ALL: [Self; 8] = [
        Self::Kill,
        Self::Stop,
        Self::Partition,
        Self::Disk,
        Self::Wipe,
        Self::Replace,
        Self::Operator,
        Self::Damage,
    ];

    /// Returns the name of this kind in JSON reports and `--tally` files, which call an operator mistake a "slip".
    pub(crate) fn json_name(self) -> String {
        if self == Self::Operator { "slip".into() } else { self.to_string() }
    }

    /// Returns whether this kind of fault destroys a member's data directory, or may make the member give up its data.
    pub(crate) fn may_lose_data_directory(self) -> bool {
        matches!(self, Self::Wipe | Self::Replace | Self::Damage)
    }

    /// Returns whether a fault of the kind `other` must wait until a fault of this kind has ended. Faults of the same
    /// kind never overlap, and no member loses its data while another member's disk is lost or full.
    pub(crate) fn must_not_overlap_with(self, other: Self) -> bool {
        self == other || (self.affects_disk() && other.affects_disk())
    }

    /// Returns whether this kind of fault fills a member's disk or may take its data.
    fn affects_disk(self) -> bool {
        self == Self::Disk || self.may_lose_data_directory()
    }
}

/// Writes the name that the kind has on the command line.
impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill",
            Self::Stop => "stop",
            Self::Partition => "partition",
            Self::Disk => "disk",
            Self::Wipe => "wipe",
            Self::Replace => "replace",
            Self::Operator => "operator",
            Self::Damage => "damage",
        })
    }
}

/// A specific fault that can be injected. A variant whose name ends in `One` hits one random node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultVariant {
    KillOne,
    KillLeader,
    KillMajority,
    KillAll,
    /// Kills one node repeatedly, each time shortly after it has started and while it recovers its log.
    KillInRecovery,
    /// Pauses one node with SIGSTOP.
    StopOne,
    StopLeader,
    StopMajority,
    /// Cuts all links between one node and the other nodes.
    Isolate,
    IsolateLeader,
    /// Splits the nodes into a minority and a majority that cannot reach each other.
    Halves,
    /// Splits the nodes into two sides, except for one node that still reaches both sides.
    Bridge,
    /// Arranges the nodes in a ring, in which each node reaches only its two neighbours.
    Ring,
    /// Drops what the leader sends to other nodes.
    MuteLeader,
    /// Drops what other nodes send to the leader.
    DeafLeader,
    /// Delays all datagrams.
    Slow,
    /// Drops some datagrams on all links.
    Lossy,
    /// Delivers some datagrams twice on all links.
    Duplicating,
    /// Lets datagrams overtake each other on all links.
    Reordering,
    /// Delays, drops, duplicates and reorders datagrams at the same time.
    Storm,
    /// Fills the disk of one node.
    FullOne,
    FullLeader,
    /// Fills the disks of a majority that does not include the leader.
    FullMajority,
    /// Restarts one node with an empty data directory.
    WipeOne,
    WipeLeader,
    /// Restarts one node with an empty data directory and at a new address.
    ReplaceOne,
    ReplaceLeader,
    /// Flips bytes in a table file of a running node.
    DamageRunning,
    DamageLeader,
    /// Kills a node, flips bytes in one of its table files, and starts the node again.
    DamageStopped,
    Operator(OperatorMistake),
}

/// A mistake that an operator might make, and that must not harm the cluster. `operator` has a script for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OperatorMistake {
    /// A majority boots without its volumes, and so with empty data directories.
    Unmounted,
    /// `raftmap init` runs again on a live cluster.
    InitAgain,
    /// A copy of one member's data directory runs at another address.
    CopyOne,
    /// Copies of all data directories run at other addresses.
    CopyAll,
    /// A new standalone node runs at the address of the member that has its id.
    StrayNode,
    /// A minority boots with the volumes of another cluster.
    ForeignVolume,
    /// The members restart with different choices among `--peers`, `--join` and neither.
    EditedCommandLines,
    /// All members move to new addresses at once, and back.
    MoveAll,
    /// A second cluster is restored from copies of the data directories, and runs elsewhere.
    TrialRestore,
    /// The disks of a majority are replaced in quick succession.
    DisksInTurn,
}

impl OperatorMistake {
    pub(crate) const ALL: [Self; 10] = [
        Self::Unmounted,
        Self::InitAgain,
        Self::CopyOne,
        Self::CopyAll,
        Self::StrayNode,
        Self::ForeignVolume,
        Self::EditedCommandLines,
        Self::MoveAll,
        Self::TrialRestore,
        Self::DisksInTurn,
    ];

    /// Returns the name of this mistake in reports.
    fn name(self) -> &'static str {
        match self {
            Self::Unmounted => "unmounted",
            Self::InitAgain => "init_again",
            Self::CopyOne => "copy_one",
            Self::CopyAll => "copy_all",
            Self::StrayNode => "stray",
            Self::ForeignVolume => "foreign",
            Self::EditedCommandLines => "edited_lines",
            Self::MoveAll => "move_all",
            Self::TrialRestore => "trial_restore",
            Self::DisksInTurn => "disks_in_turn",
        }
    }
}

impl FaultVariant {
    /// All variants except operator mistakes.
    const ALL_EXCEPT_OPERATOR_MISTAKES: [Self; 30] = [
        Self::KillOne,
        Self::KillLeader,
        Self::KillMajority,
        Self::KillAll,
        Self::KillInRecovery,
        Self::StopOne,
        Self::StopLeader,
        Self::StopMajority,
        Self::Isolate,
        Self::IsolateLeader,
        Self::Halves,
        Self::Bridge,
        Self::Ring,
        Self::MuteLeader,
        Self::DeafLeader,
        Self::Slow,
        Self::Lossy,
        Self::Duplicating,
        Self::Reordering,
        Self::Storm,
        Self::FullOne,
        Self::FullLeader,
        Self::FullMajority,
        Self::WipeOne,
        Self::WipeLeader,
        Self::ReplaceOne,
        Self::ReplaceLeader,
        Self::DamageRunning,
        Self::DamageLeader,
        Self::DamageStopped,
    ];

    /// Returns the variant's kind, and the variant's name within that kind.
    pub(crate) fn name(self) -> (FaultKind, &'static str) {
        match self {
            Self::KillOne => (FaultKind::Kill, "one"),
            Self::KillLeader => (FaultKind::Kill, "leader"),
            Self::KillMajority => (FaultKind::Kill, "majority"),
            Self::KillAll => (FaultKind::Kill, "all"),
            Self::KillInRecovery => (FaultKind::Kill, "in_recovery"),
            Self::StopOne => (FaultKind::Stop, "one"),
            Self::StopLeader => (FaultKind::Stop, "leader"),
            Self::StopMajority => (FaultKind::Stop, "majority"),
            Self::Isolate => (FaultKind::Partition, "isolate"),
            Self::IsolateLeader => (FaultKind::Partition, "isolate_leader"),
            Self::Halves => (FaultKind::Partition, "halves"),
            Self::Bridge => (FaultKind::Partition, "bridge"),
            Self::Ring => (FaultKind::Partition, "ring"),
            Self::MuteLeader => (FaultKind::Partition, "mute_leader"),
            Self::DeafLeader => (FaultKind::Partition, "deaf_leader"),
            Self::Slow => (FaultKind::Partition, "slow"),
            Self::Lossy => (FaultKind::Partition, "lossy"),
            Self::Duplicating => (FaultKind::Partition, "doubling"),
            Self::Reordering => (FaultKind::Partition, "reordering"),
            Self::Storm => (FaultKind::Partition, "storm"),
            Self::FullOne => (FaultKind::Disk, "one"),
            Self::FullLeader => (FaultKind::Disk, "leader"),
            Self::FullMajority => (FaultKind::Disk, "majority"),
            Self::WipeOne => (FaultKind::Wipe, "one"),
            Self::WipeLeader => (FaultKind::Wipe, "leader"),
            Self::ReplaceOne => (FaultKind::Replace, "one"),
            Self::ReplaceLeader => (FaultKind::Replace, "leader"),
            Self::DamageRunning => (FaultKind::Damage, "running"),
            Self::DamageLeader => (FaultKind::Damage, "leader"),
            Self::DamageStopped => (FaultKind::Damage, "stopped"),
            Self::Operator(mistake) => (FaultKind::Operator, mistake.name()),
        }
    }

    /// Returns the full name of this variant in a JSON report, such as "partition mute leader".
    pub(crate) fn json_name(self) -> String {
        let (kind, name) = self.name();
        format!("{} {}", kind.json_name(), name.replace('_', " "))
    }

    pub(crate) fn kind(self) -> FaultKind {
        self.name().0
    }

    /// Returns all variants of `kinds` that apply to a cluster of `nodes` nodes. A ring of three nodes is fully
    /// connected, so the ring needs a larger cluster.
    pub(crate) fn applicable_variants(kinds: &BTreeSet<FaultKind>, nodes: u64) -> Vec<Self> {
        let mut variants = Vec::from(Self::ALL_EXCEPT_OPERATOR_MISTAKES);
        variants.extend(OperatorMistake::ALL.map(Self::Operator));

        variants.retain(|variant| kinds.contains(&variant.kind()));
        if nodes <= 3 {
            variants.retain(|variant| *variant != Self::Ring);
        }
        variants
    }

    /// Returns whether this variant is aimed at the leader.
    pub(crate) fn targets_leader(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::StopLeader
                | Self::FullLeader
                | Self::IsolateLeader
                | Self::MuteLeader
                | Self::DeafLeader
                | Self::WipeLeader
                | Self::ReplaceLeader
                | Self::DamageLeader
        )
    }

    /// Returns whether this variant can hit its intended target, given the id of the current leader if there is one.
    /// Only a fault that is aimed at the leader needs a leader.
    pub(crate) fn is_target_available(self, leader: Option<u64>) -> bool {
        leader.is_some() || !self.targets_leader()
    }
}

impl fmt::Display for FaultVariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.name();
        write!(f, "{kind} {}", name.replace('_', " "))
    }
}
