//! The catalogue of faults: the kinds that `--faults` selects, and the variants ([`Sort`]) of each kind.

use std::collections::BTreeSet;
use std::fmt;

/// A value of `--faults`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Kind {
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

impl Kind {
    /// In the order of the table in docs/torture.md.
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
    pub(crate) fn loses_disks(self) -> bool {
        matches!(self, Self::Wipe | Self::Replace | Self::Damage)
    }

    /// Whether a fault of kind `other` must wait until one of this kind has ended. Faults of one kind never overlap, and no
    /// member loses its data while another member's disk is lost or full.
    pub(crate) fn excludes(self, other: Self) -> bool {
        let is_of_disks = |kind: Self| kind == Self::Disk || kind.loses_disks();
        self == other || is_of_disks(self) && is_of_disks(other)
    }
}

/// As on the command line.
impl fmt::Display for Kind {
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
pub(crate) enum Sort {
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
    Mute,
    Deaf,
    Slow,
    Lossy,
    Doubling,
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
    Operator(Slip),
}

/// An operator mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Slip {
    Unmounted,
    InitAgain,
    CopyOne,
    CopyAll,
    Stray,
    Foreign,
    EditedLines,
    MoveAll,
    TrialRestore,
    DisksInTurn,
}

impl Slip {
    pub(crate) const ALL: [Self; 10] = [
        Self::Unmounted,
        Self::InitAgain,
        Self::CopyOne,
        Self::CopyAll,
        Self::Stray,
        Self::Foreign,
        Self::EditedLines,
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
            Self::Stray => "stray",
            Self::Foreign => "foreign",
            Self::EditedLines => "edited_lines",
            Self::MoveAll => "move_all",
            Self::TrialRestore => "trial_restore",
            Self::DisksInTurn => "disks_in_turn",
        }
    }
}

impl Sort {
    /// All variants except slips.
    const TIMED: [Self; 30] = [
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
        Self::Mute,
        Self::Deaf,
        Self::Slow,
        Self::Lossy,
        Self::Doubling,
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
    pub(crate) fn name(self) -> (Kind, &'static str) {
        match self {
            Self::KillOne => (Kind::Kill, "one"),
            Self::KillLeader => (Kind::Kill, "leader"),
            Self::KillMajority => (Kind::Kill, "majority"),
            Self::KillAll => (Kind::Kill, "all"),
            Self::KillInRecovery => (Kind::Kill, "in_recovery"),
            Self::StopOne => (Kind::Stop, "one"),
            Self::StopLeader => (Kind::Stop, "leader"),
            Self::StopMajority => (Kind::Stop, "majority"),
            Self::Isolate => (Kind::Partition, "isolate"),
            Self::IsolateLeader => (Kind::Partition, "isolate_leader"),
            Self::Halves => (Kind::Partition, "halves"),
            Self::Bridge => (Kind::Partition, "bridge"),
            Self::Ring => (Kind::Partition, "ring"),
            Self::Mute => (Kind::Partition, "mute_leader"),
            Self::Deaf => (Kind::Partition, "deaf_leader"),
            Self::Slow => (Kind::Partition, "slow"),
            Self::Lossy => (Kind::Partition, "lossy"),
            Self::Doubling => (Kind::Partition, "doubling"),
            Self::Reordering => (Kind::Partition, "reordering"),
            Self::Storm => (Kind::Partition, "storm"),
            Self::FullOne => (Kind::Disk, "one"),
            Self::FullLeader => (Kind::Disk, "leader"),
            Self::FullMajority => (Kind::Disk, "majority"),
            Self::WipeOne => (Kind::Wipe, "one"),
            Self::WipeLeader => (Kind::Wipe, "leader"),
            Self::ReplaceOne => (Kind::Replace, "one"),
            Self::ReplaceLeader => (Kind::Replace, "leader"),
            Self::DamageRunning => (Kind::Damage, "running"),
            Self::DamageLeader => (Kind::Damage, "leader"),
            Self::DamageStopped => (Kind::Damage, "stopped"),
            Self::Operator(slip) => (Kind::Operator, slip.name()),
        }
    }

    /// The name in a JSON report.
    pub(crate) fn json_name(self) -> String {
        let (kind, name) = self.name();
        format!("{} {}", kind.json_name(), name.replace('_', " "))
    }

    pub(crate) fn kind(self) -> Kind {
        self.name().0
    }

    /// All variants of `kinds` that apply to this many nodes. A ring of three is fully connected, so it is left out.
    pub(crate) fn of(kinds: &BTreeSet<Kind>, nodes: u64) -> Vec<Self> {
        let can_be = |sort: &Self| kinds.contains(&sort.kind()) && (*sort != Self::Ring || nodes > 3);
        Self::TIMED.into_iter().chain(Slip::ALL.map(Self::Operator)).filter(can_be).collect()
    }

    /// Whether this variant targets the leader.
    pub(crate) fn is_for_leader(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::StopLeader
                | Self::FullLeader
                | Self::IsolateLeader
                | Self::Mute
                | Self::Deaf
                | Self::WipeLeader
                | Self::ReplaceLeader
                | Self::DamageLeader
        )
    }

    /// Whether this variant can hit its target: a fault aimed at the leader needs a leader.
    pub(crate) fn hits(self, leader: Option<u64>) -> bool {
        leader.is_some() || !self.is_for_leader()
    }
}

impl fmt::Display for Sort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.name();
        write!(f, "{kind} {}", name.replace('_', " "))
    }
}
