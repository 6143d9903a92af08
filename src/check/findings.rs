//! The violations of linearizability that a checker has found.
//!
//! One bug can spoil a great many operations. [`Violations`] therefore counts all violations by kind, but keeps a
//! description only of the first few.

use std::ops::AddAssign;

/// The maximum number of descriptions that one [`Violations`] keeps.
pub const VIOLATION_EXAMPLES_MAX: usize = 20;

/// The ways in which a history can fail to be linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// An acknowledged write is missing.
    Lost,
    /// A write took effect twice.
    Doubled,
    /// The order of acknowledged writes contradicts real time.
    Reordered,
    /// A read returned a value that no client sent, that was refused, or that was sent only after the read.
    NeverSent,
    /// A read misses what had been acknowledged, or what another read had seen, before it began.
    StaleRead,
    /// A read returned a value that the key never had.
    TornRead,
    /// The result of a compare or a delete contradicts the key's state.
    Miscompared,
    /// No order of a key's operations explains the responses.
    NoOrder,
}

impl ViolationKind {
    /// Every kind, with its name in reports.
    const ALL: [(Self, &'static str); 8] = [
        (Self::Lost, "lost"),
        (Self::Doubled, "doubled"),
        (Self::Reordered, "reordered"),
        (Self::NeverSent, "never sent"),
        (Self::StaleRead, "stale read"),
        (Self::TornRead, "torn read"),
        (Self::Miscompared, "miscompared"),
        (Self::NoOrder, "no order"),
    ];

    fn name(self) -> &'static str {
        Self::ALL.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }
}

/// The violations that one or more checkers found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Violations {
    /// The number of violations of each kind, indexed by the kind's discriminant.
    counts: [u64; ViolationKind::ALL.len()],
    /// The descriptions of the first violations.
    pub examples: Vec<String>,
}

impl Violations {
    /// Returns the number of violations of this kind.
    pub fn count(&self, kind: ViolationKind) -> u64 {
        self.counts.get(kind as usize).copied().unwrap_or(0)
    }

    /// Returns the total number of violations.
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns whether there are no violations.
    pub fn is_clean(&self) -> bool {
        self.total() == 0
    }

    /// Returns the name and the count of each kind that was found at least once.
    pub fn counts_by_kind_name(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        ViolationKind::ALL
            .iter()
            .map(|(kind, name)| (*name, self.count(*kind)))
            .filter(|(_, count)| *count > 0)
    }

    /// Records a violation. `describe` is called only if the description is kept.
    pub fn note(&mut self, kind: ViolationKind, describe: impl FnOnce() -> String) {
        if let Some(count) = self.counts.get_mut(kind as usize) {
            *count += 1;
        }

        if self.examples.len() < VIOLATION_EXAMPLES_MAX {
            self.examples.push(format!("{}: {}", kind.name(), describe()));
        }
    }
}

impl AddAssign for Violations {
    fn add_assign(&mut self, more: Self) {
        for (count, more) in self.counts.iter_mut().zip(more.counts) {
            *count += more;
        }

        self.examples.extend(more.examples);
        self.examples.truncate(VIOLATION_EXAMPLES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_violation_is_counted_separately() {
        for (kind, name) in ViolationKind::ALL {
            let mut findings = Violations::default();
            assert!(findings.is_clean());
            findings.note(kind, || "here".into());
            assert_eq!(findings.counts_by_kind_name().collect::<Vec<_>>(), [(name, 1)]);
            assert_eq!((findings.count(kind), findings.total(), findings.is_clean()), (1, 1, false));
            assert_eq!(findings.examples, [format!("{name}: here")]);
        }
    }

    #[test]
    fn violation_descriptions_are_capped_and_violation_counts_are_not() {
        let mut findings = Violations::default();
        for number in 0..100 {
            findings.note(ViolationKind::Lost, || number.to_string());
        }
        assert_eq!((findings.total(), findings.examples.len()), (100, VIOLATION_EXAMPLES_MAX));
        findings += findings.clone();
        assert_eq!(
            (findings.count(ViolationKind::Lost), findings.examples.len()),
            (200, VIOLATION_EXAMPLES_MAX)
        );
    }
}
