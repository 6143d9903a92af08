//! The rules that a world can do without, to see that the others are not enough.

/// A rule of changing members, or of starting again after a disk may have forgotten something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// While the voters change, those before them must agree too.
    OutgoingCount,
    /// An answer counts for the disk that gave it, not for every disk of its node.
    AnswersCountByDisk,
    /// A vote is given again to the disk that has it, not to every disk of its node, and not after a restart.
    VotesGoToDisks,
    /// Who has no vote does not campaign.
    VotersCampaign,
    /// Entries go to those alone whom the newest configuration names.
    NamedAreSentTo,
    /// Who has no vote is sent only what is committed.
    LearnersStayBehind,
    /// A leader changes nothing before an entry of its own term is committed.
    OwnTermFirst,
    /// A leader changes nothing before the newest configuration is committed.
    NewestCommittedFirst,
    /// The outgoing voters leave once it is committed that they are to.
    JointCommittedFirst,
    /// Voters change in two steps; without it, one at a time in a single step.
    JointSteps,
    /// A leader stays a voter in what it writes.
    NobodyRemovesItself,
    /// A configuration whose entry is cut is no longer in force.
    CutConfigurationsGo,
    /// A new disk begins with nothing and says nothing, until a leader fills it; without it, with the first
    /// entry that founders write.
    EmptyIsSilent,
    /// What fills it names disks: no late disk has a log whose configuration could mean another one by its node.
    FilledWithDisks,
    /// An emptied disk is another disk.
    EmptiedIsAnother,
    /// A disk that is no longer named never is again.
    RetiredStaysOut,
    /// A restarted node hears all voters before it takes part.
    StartupCheck,
    /// Nor does it answer a leader before.
    SilentUntilCalled,
    /// It takes the highest term that it hears of, in which it has no vote.
    HighestTermTaken,
    /// It votes for no log behind one that it heard of.
    LongestLogKept,
}
