//! Removes the oldest entries of a cache, in constant memory and without reading values. `_eviction.py` decides how many.
//!
//! An entry's age is its version, and the first byte of its value tells its *kind*. The first pass over the entries adds up
//! each kind by age. The second pass removes what is older than the age at which that sum meets the goal.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::prelude::*;
use raftmap::results::Scan;
use raftmap::{Clerk, Condition, Error, Outline, Transacted, Transaction};

use crate::arguments::Key;
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::Handle;

/// The most ages that are told apart.
const AGES_MAX: usize = 4_096;
/// The entries that one transaction removes. With the longest keys, it has half a mebibyte.
const ENTRIES_PER_REMOVAL: usize = 64;

/// A number of entries, and the bytes that the quota counts for them.
type Amount = (u64, u64);

/// The entries of one kind by their *age*: the version without its `shift` lowest bits.
#[derive(Default)]
struct Ages {
    shift: u32,
    amounts: BTreeMap<u64, Amount>,
}

impl Ages {
    fn add(&mut self, age: u64, (count, bytes): Amount) {
        let sum = self.amounts.entry(age).or_default();
        sum.0 += count;
        sum.1 += bytes;
    }

    fn note(&mut self, entry: &Outline) {
        self.add(entry.version >> self.shift, (1, entry.footprint));
        while self.amounts.len() > AGES_MAX {
            self.shift += 1;
            for (age, amount) in std::mem::take(&mut self.amounts) {
                self.add(age >> 1, amount);
            }
        }
    }

    /// Returns where the oldest entries end that make up both figures of `goal`, or `None` if that takes no entry.
    fn cut_for(&self, goal: Amount) -> Option<Cut> {
        let mut cut = None;
        let mut rest = goal;
        for (&age, &amount) in &self.amounts {
            if rest == (0, 0) {
                break;
            }
            cut = Some(Cut { shift: self.shift, age, rest });
            rest = less(rest, amount);
        }
        cut
    }
}

fn less(amount: Amount, taken: Amount) -> Amount {
    (amount.0.saturating_sub(taken.0), amount.1.saturating_sub(taken.1))
}

/// All entries before `age` are to go, and of that very age the amount `rest`.
struct Cut {
    shift: u32,
    age: u64,
    rest: Amount,
}

impl Cut {
    fn takes(&mut self, entry: &Outline) -> bool {
        let age = entry.version >> self.shift;
        let is_of_rest = age == self.age && self.rest != (0, 0);
        if is_of_rest {
            self.rest = less(self.rest, (1, entry.footprint));
        }
        is_of_rest || age < self.age
    }
}

/// The result of the first pass.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Survey {
    handle: Handle,
    scan: Scan,
    kinds: Arc<Kinds>,
    ages: Vec<Ages>,
}

/// The first bytes of the values of each kind.
struct Kinds(Vec<Vec<u8>>);

impl Kinds {
    fn of(&self, entry: &Outline) -> Option<usize> {
        self.0.iter().position(|bytes| entry.first_byte.is_some_and(|first| bytes.contains(&first)))
    }
}

impl Survey {
    pub(crate) async fn take(handle: Handle, prefix: Key, kinds: Vec<Vec<u8>>) -> Result<Self, Failure> {
        let scan = Scan::prefix(handle.stored(prefix));
        let mut ages = Vec::from_iter(kinds.iter().map(|_| Ages::default()));
        let kinds = Arc::new(Kinds(kinds));

        let mut rest = Some(scan.clone());
        while let Some(scan) = rest {
            let (page, next) = handle.clerk().outlines(scan).await?;
            for entry in &page {
                if let Some(kind) = kinds.of(entry) {
                    ages[kind].note(entry);
                }
            }
            rest = next;
        }
        Ok(Self { handle, scan, kinds, ages })
    }
}

#[pymethods]
impl Survey {
    /// Returns the amount of each kind.
    fn totals(&self) -> Vec<Amount> {
        let add = |sum: Amount, amount: &Amount| (sum.0 + amount.0, sum.1 + amount.1);
        self.ages.iter().map(|ages| ages.amounts.values().fold((0, 0), add)).collect()
    }

    /// Removes the oldest entries of each kind, up to its goal. The call returns how many of each kind it has removed.
    fn remove_oldest(&self, goals: Vec<Amount>) -> Call {
        let mut cuts = Vec::from_iter(self.ages.iter().zip(goals).map(|(ages, goal)| ages.cut_for(goal)));
        let kinds = self.kinds.clone();
        let mut rest = cuts.iter().any(Option::is_some).then(|| self.scan.clone());

        self.handle.call(Length::Long, async move |handle| {
            let mut counts = vec![0_usize; cuts.len()];
            let mut victims = Vec::new();
            while let Some(scan) = rest {
                let (page, next) = handle.clerk().outlines(scan).await?;
                for entry in page {
                    if let Some(kind) = kinds.of(&entry)
                        && let Some(Some(cut)) = cuts.get_mut(kind)
                        && cut.takes(&entry)
                    {
                        counts[kind] += 1;
                        victims.push(entry);
                    }
                    if victims.len() == ENTRIES_PER_REMOVAL {
                        remove_unchanged(handle.clerk(), std::mem::take(&mut victims)).await?;
                    }
                }
                rest = next;
            }
            remove_unchanged(handle.clerk(), victims).await?;
            Ok(counts)
        })
    }
}

/// Removes those of `entries` that nobody has written meanwhile. One that was written is young, and may be of another kind.
async fn remove_unchanged(clerk: &Clerk, mut entries: Vec<Outline>) -> Result<(), Error> {
    while !entries.is_empty() {
        let add = |all: Transaction, entry: &Outline| {
            all.when(Condition::at(&entry.key, entry.version)).delete(&entry.key)
        };
        match clerk.commit(entries.iter().fold(Transaction::new(), add)).await? {
            Transacted::Unmet { condition, .. } if condition < entries.len() => {
                entries.swap_remove(condition);
            }
            Transacted::Done { .. } | Transacted::Unmet { .. } => break,
        }
    }
    Ok(())
}
