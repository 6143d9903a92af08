//! Decides what a restored node does about one other restored cluster: serve, wait or stop.
//!
//! Clusters that were restored from the same original are *siblings*, and only the sibling with the highest
//! [rank](super::rank::Rank) should go on. [`judge`] applies that rule with two precautions:
//!
//! - A node stops only for a working sibling that dials it. No member dials a restore that merely tests a backup,
//!   so that restore is never drawn into the real cluster.
//! - A node gives up its data only if that is known to lose nothing.
//!
//! Where the two clusters cannot settle the matter safely, the node waits for the operator.

use super::rank::RestoredNode;
use super::relation::Relation;

/// What this node does about another restored cluster. The variants are ordered from the mildest to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// This node may serve.
    Serve,
    /// This node waits, because the other cluster is expected to stop.
    AwaitOtherCluster,
    /// This node waits, because an operator must decide.
    AwaitOperator,
    /// This node stops, and the other cluster goes on.
    Stop(Stop),
}

/// What becomes of the data of a node that stops. The variants are ordered like those of [`Verdict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    /// The node keeps its data, because it was restored from a newer source than the other cluster.
    KeepNewerSource,
    /// The node keeps its data, because it has writes of its own.
    KeepWrites,
    /// The node sets its data aside, and joins the other cluster at its next start.
    GiveWay,
}

/// Whether the other cluster dials this node, which shows that its operator has listed this node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialsUs {
    /// This node knows of no call.
    Never,
    /// The calls have stopped.
    Formerly,
    /// The latest call was within the last few seconds.
    Now,
}

/// Returns what this node, `ours`, does about the cluster `other`.
pub(super) fn judge(ours: RestoredNode, other: Relation, dials_us: DialsUs) -> Verdict {
    match other {
        Relation::Sibling(theirs) if theirs.rank() < ours.rank() => {
            judge_lower_sibling(ours, theirs, dials_us)
        }
        Relation::Sibling(theirs) => judge_higher_sibling(ours, theirs, dials_us),
        // The sibling runs release 0.3.0, which reports no rank.
        Relation::LegacySibling => Verdict::AwaitOperator,
        // Clusters that were restored from different originals cannot be ranked.
        Relation::OtherParent if dials_us == DialsUs::Now && !ours.has_writes() => Verdict::AwaitOperator,
        Relation::OtherParent => Verdict::Serve,
    }
}

/// Returns what this node does about a sibling that it outranks.
fn judge_lower_sibling(ours: RestoredNode, theirs: RestoredNode, dials_us: DialsUs) -> Verdict {
    // A sibling that serves and never dials this node does not know that it is outranked, and will not stop.
    if theirs.may_have_acknowledged_writes() && dials_us == DialsUs::Never {
        return Verdict::AwaitOperator;
    }

    if ours.has_writes() { Verdict::Serve } else { Verdict::AwaitOtherCluster }
}

/// Returns what this node does about a sibling that outranks it.
fn judge_higher_sibling(ours: RestoredNode, theirs: RestoredNode, dials_us: DialsUs) -> Verdict {
    // A node that has no leader, or is a sole voter's learner, does not represent a working cluster. It may be left
    // over from an earlier restore that has lost its quorum too.
    if !theirs.info.represents_cluster {
        return if ours.has_writes() { Verdict::Serve } else { Verdict::AwaitOperator };
    }

    // This node may be a test of a backup, which must not be drawn into a cluster that does not list it.
    if dials_us != DialsUs::Now {
        return Verdict::AwaitOperator;
    }

    // The sibling goes on. This node gives way only if the sibling has all of its data.
    if ours.has_writes() {
        return Verdict::Stop(Stop::KeepWrites);
    }
    let (Some(our_source), Some(their_source)) = (ours.source_recency(), theirs.source_recency()) else {
        return Verdict::AwaitOperator;
    };
    if our_source > their_source {
        return Verdict::Stop(Stop::KeepNewerSource);
    }
    Verdict::Stop(Stop::GiveWay)
}
