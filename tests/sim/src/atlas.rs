//! The fault atlas: which damage to one disk a cluster can survive. Damage that a node detects may leave a single good copy of
//! an acknowledged record, because the damaged nodes halt. Anything lost undetected must be on a majority without this node,
//! and no vote may be lost that could elect a second leader. No cluster survives more, so no fault exceeds these bounds unless
//! a test asks for it.

use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, Term};

use crate::node::Node;
use crate::shadow::{Log, Mark};

/// Damage to a node's disk beyond crashes.
#[derive(Debug, Default)]
pub enum Harm {
    #[default]
    None,
    /// The disk holds less than the page cache shows. The effect appears when the cache is dropped.
    Latent,
    /// The directory does not open any more. A copy from before the damage is kept.
    Spoiled(ModelFs),
}

/// The result of recovering a disk.
#[derive(Debug)]
pub enum Verdict {
    /// Everything that was durable.
    Whole,
    /// Durable state is missing, and recovery does not detect that.
    Less(Log),
    /// Recovery refuses the disk, with this message.
    Refused(String),
}

pub fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// The result of recovering `disk` as this node.
pub fn verdict(node: &Node, disk: &ModelFs) -> Verdict {
    let found = node.look(disk).and_then(|recovered| Log::of(&recovered));
    match found {
        Err(words) => Verdict::Refused(words),
        Ok(found) if node.shadow.keeps(&found).is_ok() => Verdict::Whole,
        Ok(found) => Verdict::Less(found),
    }
}

/// Whether the cluster survives this node continuing with this recovery result.
pub fn permits(nodes: &[Node], at: usize, committed: &[Mark], verdict: &Verdict) -> bool {
    match verdict {
        Verdict::Whole => true,
        Verdict::Less(found) => spares(nodes, at, committed, found),
        Verdict::Refused(_) => {
            let others = sound_others(nodes, at);
            let held =
                |(index, mark)| others.iter().any(|node| node.shadow.durable.holds(Index(index), mark));
            !others.is_empty() && (1..).zip(committed.iter().copied()).all(held)
        }
    }
}

/// Nodes whose directories do not open.
pub fn spoiled(nodes: &[Node]) -> impl Iterator<Item = usize> {
    nodes.iter().enumerate().filter(|(_, node)| matches!(node.harm, Harm::Spoiled(_))).map(|(at, _)| at)
}

/// The disks that are left can be read, and hold each committed entry between them.
pub fn copies_left(nodes: &[Node], committed: &[Mark]) -> Result<(), String> {
    let sound = nodes.iter().filter(|node| !matches!(node.harm, Harm::Spoiled(_)));
    let found = sound.map(|node| Log::of(&node.look(&node.disk)?)).collect::<Result<Vec<_>, _>>()?;
    let lost = (1..).zip(committed).find(|(at, mark)| !found.iter().any(|log| log.holds(Index(*at), **mark)));
    lost.map_or(Ok(()), |(at, _)| Err(format!("no disk that is left has entry {at}")))
}

/// The others, but for those whose directories do not open.
fn sound_others(nodes: &[Node], at: usize) -> Vec<&Node> {
    let sound = |other: &usize| *other != at && !matches!(nodes[*other].harm, Harm::Spoiled(_));
    (0..nodes.len()).filter(sound).map(|other| &nodes[other]).collect()
}

/// Whether the other nodes cover everything that this node would lose if it held only `found`.
fn spares(nodes: &[Node], at: usize, committed: &[Mark], found: &Log) -> bool {
    let others = sound_others(nodes, at);
    let majority = majority(nodes.len());
    promises(&others, &nodes[at], nodes.len(), found)
        && entries(&others, &nodes[at], committed, found, majority)
}

/// Losing its term must not give a leader of an older term a majority, and losing its vote must not give another candidate one.
fn promises(others: &[&Node], node: &Node, nodes: usize, found: &Log) -> bool {
    let (had, has) = (node.shadow.durable.hard_state, found.hard_state);
    let beyond =
        |term: Term| others.iter().filter(|other| other.shadow.durable.hard_state.term >= term).count();
    if has.term < had.term && beyond(had.term) < majority(nodes) {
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
    // Those not bound, with this node's second vote, must be too few.
    nodes - bound.count() < majority(nodes)
}

/// Each lost entry is either on a majority without this node, or on no other node (not even in flight to a disk) and so
/// uncounted.
fn entries(others: &[&Node], node: &Node, committed: &[Mark], found: &Log, majority: usize) -> bool {
    let durable = &node.shadow.durable;
    let below = (found.base.index.0..durable.base.index.0)
        .map(|at| (Index(at + 1), committed.get(at as usize).copied()));
    let above = durable.entries.from(Index(0)).map(|(index, mark)| (index, Some(mark)));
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
