//! The catalogue of faults: the kinds that `--faults` selects, and the variants ([`FaultVariant`]) of each kind.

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
    #[value(alias = "slip")]
    Operator,
    /// Bytes of a member's table are flipped; implies --large
    Damage,
}

impl FaultKind {
    /// In the order of the table in docs/internals/torture.md.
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

    /// The name in reports and tally files, which is that of release 0.3.0.
    pub(crate) fn json_name(self) -> String {
        if self == Self::Operator { "slip".into() } else { self.to_string() }
    }

    /// Whether this fault destroys a member's data directory, or may make the member give it up.
    pub(crate) fn may_lose_data_directory(self) -> bool {
        matches!(self, Self::Wipe | Self::Replace | Self::Damage)
    }

    /// Whether a fault of kind `other` must wait until one of this kind has ended. Faults of one kind never overlap, and no
    /// member loses its data while another member's disk is lost or full.
    pub(crate) fn must_not_overlap_with(self, other: Self) -> bool {
        let is_of_disks = |kind: Self| kind == Self::Disk || kind.may_lose_data_directory();
        self == other || is_of_disks(self) && is_of_disks(other)
    }
}

/// As on the command line.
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

/// A variant of a fault kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultVariant {
    KillOne,
    KillLeader,
    KillMajority,
    KillAll,
    KillInRecovery,
    StopOne,
    StopLeader,
    StopMajority,
    Isolate,
    IsolateLeader,
    Halves,
    Bridge,
    Ring,
    MuteLeader,
    DeafLeader,
    Slow,
    Lossy,
    Duplicating,
    Reordering,
    Storm,
    FullOne,
    FullLeader,
    FullMajority,
    WipeOne,
    WipeLeader,
    ReplaceOne,
    ReplaceLeader,
    DamageRunning,
    DamageLeader,
    DamageStopped,
    Operator(OperatorMistake),
}

/// An operator mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OperatorMistake {
    Unmounted,
    InitAgain,
    CopyOne,
    CopyAll,
    StrayNode,
    ForeignVolume,
    EditedCommandLines,
    MoveAll,
    TrialRestore,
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

    /// The variant's kind, and its name within that kind.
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

    /// The name in a JSON report.
    pub(crate) fn json_name(self) -> String {
        let (kind, name) = self.name();
        format!("{} {}", kind.json_name(), name.replace('_', " "))
    }

    pub(crate) fn kind(self) -> FaultKind {
        self.name().0
    }

    /// All variants of `kinds` that apply to this many nodes. A ring of three is fully connected, so it is left out.
    pub(crate) fn applicable_variants(kinds: &BTreeSet<FaultKind>, nodes: u64) -> Vec<Self> {
        let can_be =
            |variant: &Self| kinds.contains(&variant.kind()) && (*variant != Self::Ring || nodes > 3);
        Self::ALL_EXCEPT_OPERATOR_MISTAKES
            .into_iter()
            .chain(OperatorMistake::ALL.map(Self::Operator))
            .filter(can_be)
            .collect()
    }

    /// Whether this variant targets the leader.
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

    /// Whether this variant can hit its target: a fault aimed at the leader needs a leader.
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
