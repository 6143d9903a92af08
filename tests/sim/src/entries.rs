//! Log Matching over all logs of a world, across restarts (Raft paper 5.3). An index and a term determine an entry's bytes and
//! its predecessor, and so by induction all earlier entries.

use std::collections::BTreeMap;

use raftmap::storage::types::{Entry, Index, NodeId, Position, Term};

use crate::shadow::{EntryFingerprint, ModelLog, fingerprints};

/// Every entry that was ever written: its checksum, and the term of its predecessor if known.
#[derive(Debug, Default)]
pub struct WrittenEntries(BTreeMap<(Index, Term), (u32, Option<Term>)>);

impl WrittenEntries {
    /// Forgets the entries of terms after `term`. A sole voter leads before its vote is durable, because no other node learns of
    /// it, so a crash may lose a term and its entries.
    pub fn forget_terms_above(&mut self, term: Term) {
        self.0.retain(|(_, of), _| *of <= term);
    }

    /// Forgets the entries of its own term that a sole member has taken back, which are those after `last`.
    pub fn forget_retracted(&mut self, last: Position) {
        self.0.retain(|(index, term), _| *index <= last.index || *term != last.term);
    }

    /// Checks the `entries` that a node writes against all earlier writes. `log` already contains them.
    pub fn check_log_matching(
        &mut self,
        id: NodeId,
        log: &ModelLog,
        entries: &[Entry],
    ) -> Result<(), String> {
        for (index, (term, own)) in entries.iter().flat_map(fingerprints) {
            let before = log.term_at(index.prev());
            let (crc, first) = self.0.entry((index, term)).or_insert((own, before));
            if *crc != own {
                return Err(format!(
                    "{id} writes another entry {index} of term {term} than a node before it"
                ));
            }
            match (*first, before) {
                (Some(first), Some(before)) if first != before => {
                    return Err(format!(
                        "{id} writes entry {index} of term {term} behind one of term {before}, others behind {first}"
                    ));
                }
                (None, before) => *first = before,
                (Some(_), _) => {}
            }
        }
        Ok(())
    }
}

/// Leader Completeness (Raft paper 5.4): a leader has every entry that was committed in earlier terms.
pub fn check_leader_completeness(
    id: NodeId,
    term: Term,
    log: &ModelLog,
    committed: &[EntryFingerprint],
    committed_in: &[Term],
) -> Result<(), String> {
    let from = log.base.index.0 as usize;
    for (at, (mark, when)) in committed.iter().zip(committed_in).enumerate().skip(from) {
        let index = Index(at as u64 + 1);
        if *when < term && !log.holds(index, *mark) {
            return Err(format!("{id} leads in term {term} without entry {index}, committed in term {when}"));
        }
    }
    Ok(())
}
