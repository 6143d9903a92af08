//! The fault atlas: which damage to one disk a cluster can survive. Damage that a node detects may leave a single good copy of
//! an acknowledged record, because the damaged nodes halt. Anything lost undetected must be on a majority without this node,
//! and no vote may be lost that could elect a second leader. No cluster survives more, so no fault exceeds these bounds unless
//! a test asks for it.

use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, Term};

use crate::node::SimNode;
use crate::shadow::{EntryFingerprint, ModelLog};

/// Damage to a node's disk beyond crashes.
#[derive(Debug, Default)]
pub enum DiskDamage {
    #[default]
    None,
    /// The disk holds less than the page cache shows. The damage appears when the cache is dropped.
    Latent,
    /// The directory no longer opens. The variant holds a copy from before the damage.
    Unopenable(ModelFs),
}

/// The result of recovering a disk.
#[derive(Debug)]
pub enum RecoveryOutcome {
    /// Recovery finds everything that was durable.
    Intact,
    /// Durable state is missing, and recovery does not detect that.
    SilentLoss(ModelLog),
    /// Recovery refuses the disk, with this message.
    Refused(String),
}

pub fn majority_size(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// The result of recovering `disk` as this node.
pub fn recovery_outcome(node: &SimNode, disk: &ModelFs) -> RecoveryOutcome {
    let found = node.recover_copy(disk).and_then(|recovered| ModelLog::from_recovered(&recovered));
    match found {
        Err(message) => RecoveryOutcome::Refused(message),
        Ok(found) if node.shadow.check_durable_state_kept(&found).is_ok() => RecoveryOutcome::Intact,
        Ok(found) => RecoveryOutcome::SilentLoss(found),
    }
}

/// Whether the cluster survives this node continuing with this recovery result.
pub fn is_damage_survivable(
    nodes: &[SimNode],
    node_index: usize,
    committed: &[EntryFingerprint],
    verdict: &RecoveryOutcome,
) -> bool {
    match verdict {
        RecoveryOutcome::Intact => true,
        RecoveryOutcome::SilentLoss(found) => others_cover_loss(nodes, node_index, committed, found),
        RecoveryOutcome::Refused(_) => {
            let others = undamaged_other_nodes(nodes, node_index);
            let held =
                |(index, mark)| others.iter().any(|node| node.shadow.durable.holds(Index(index), mark));
            !others.is_empty() && (1..).zip(committed.iter().copied()).all(held)
        }
    }
}

/// The indexes of the nodes whose directories do not open.
pub fn unopenable_nodes(nodes: &[SimNode]) -> impl Iterator<Item = usize> {
    nodes
        .iter()
        .enumerate()
        .filter(|(_, node)| matches!(node.damage, DiskDamage::Unopenable(_)))
        .map(|(at, _)| at)
}

/// Checks that the remaining disks can be recovered, and that each committed entry is on at least one of them.
pub fn check_one_copy_left(nodes: &[SimNode], committed: &[EntryFingerprint]) -> Result<(), String> {
    let sound = nodes.iter().filter(|node| opens(node));
    let found = sound
        .map(|node| ModelLog::from_recovered(&node.recover_copy(&node.disk)?))
        .collect::<Result<Vec<_>, _>>()?;
    let lost = (1..).zip(committed).find(|(at, mark)| !found.iter().any(|log| log.holds(Index(*at), **mark)));
    lost.map_or(Ok(()), |(at, _)| Err(format!("no disk that is left has entry {at}")))
}

/// Whether the node's directory is neither damaged beyond opening, nor known to be stale.
fn opens(node: &SimNode) -> bool {
    !matches!(node.damage, DiskDamage::Unopenable(_)) && !node.directory_faults.is_active()
}

/// The other nodes, except those whose directories do not open.
fn undamaged_other_nodes(nodes: &[SimNode], node_index: usize) -> Vec<&SimNode> {
    let sound = |other: &usize| *other != node_index && opens(&nodes[*other]);
    (0..nodes.len()).filter(sound).map(|other| &nodes[other]).collect()
}

/// Whether the other nodes cover everything that this node would lose if it held only `found`.
fn others_cover_loss(
    nodes: &[SimNode],
    node_index: usize,
    committed: &[EntryFingerprint],
    found: &ModelLog,
) -> bool {
    let others = undamaged_other_nodes(nodes, node_index);
    let majority = majority_size(nodes.len());
    others_cover_lost_vote(&others, &nodes[node_index], nodes.len(), found)
        && others_cover_lost_entries(&others, &nodes[node_index], committed, found, majority)
}

/// Whether the node may lose its hard state. A lost term must not give a leader of an older term a majority, and a lost vote must
/// not give another candidate one.
fn others_cover_lost_vote(others: &[&SimNode], node: &SimNode, nodes: usize, found: &ModelLog) -> bool {
    let (had, has) = (node.shadow.durable.hard_state, found.hard_state);
    let beyond =
        |term: Term| others.iter().filter(|other| other.shadow.durable.hard_state.term >= term).count();
    if has.term < had.term && beyond(had.term) < majority_size(nodes) {
        return false;
    }
    let Some(vote) =
        node.shadow.vote_in(had.term).filter(|vote| has.term < had.term || has.vote != Some(*vote))
    else {
        return true;
    };
    let bound = others.iter().filter(|other| {
        let state = other.shadow.durable.hard_state;
        state.term > had.term || (state.term == had.term && state.vote == Some(vote))
    });
    // The nodes that could still vote for another candidate, this one included, must not be a majority.
    nodes - bound.count() < majority_size(nodes)
}

/// Whether each lost entry is either on a majority without this node, or on no other node (not even in flight to a disk) and so
/// was never counted.
fn others_cover_lost_entries(
    others: &[&SimNode],
    node: &SimNode,
    committed: &[EntryFingerprint],
    found: &ModelLog,
    majority: usize,
) -> bool {
    let durable = &node.shadow.durable;
    let below = (found.base.index.0..durable.base.index.0)
        .map(|at| (Index(at + 1), committed.get(at as usize).copied()));
    let above = durable.entries.iter_from(Index(0)).map(|(index, mark)| (index, Some(mark)));
    below.chain(above).all(|(index, mark)| {
        let Some(mark) = mark else { return false };
        if found.holds(index, mark) {
            return true;
        }
        let holders = others.iter().filter(|other| other.shadow.durable.holds(index, mark)).count();
        let known = others.iter().any(|other| other.shadow.log.holds(index, mark));
        holders >= majority || (holders == 0 && !known && index.0 as usize > committed.len())
    })
}
