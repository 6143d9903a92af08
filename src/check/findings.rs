//! Violations counted by kind, with descriptions of each checker's first few.

use std::ops::AddAssign;

/// The maximum number of findings that are described.
pub const VIOLATION_EXAMPLES_MAX: usize = 20;

/// Kinds of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// An acknowledged write is missing.
    Lost,
    /// A write took effect twice.
    Doubled,
    /// The order of acknowledged writes contradicts real time.
    Reordered,
    /// A value that no client sent, or that was refused, or seen before it was sent.
    NeverSent,
    /// A read misses what had been acknowledged, or what another read had seen, before it began.
    StaleRead,
    /// A read of a value that the key never had.
    TornRead,
    /// The result of a compare or a delete contradicts the key's state.
    Miscompared,
    /// No order of a key's operations explains the responses.
    NoOrder,
}

impl ViolationKind {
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
    counts: [u64; ViolationKind::ALL.len()],
    /// Descriptions of the first findings.
    pub examples: Vec<String>,
}

impl Violations {
    /// The number of findings of this kind.
    pub fn count(&self, kind: ViolationKind) -> u64 {
        self.counts.get(kind as usize).copied().unwrap_or(0)
    }

    /// The total number of findings.
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Whether there are no findings.
    pub fn is_clean(&self) -> bool {
        self.total() == 0
    }

    /// The kinds that were found, by name, with their counts.
    pub fn counts_by_kind_name(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        ViolationKind::ALL
            .iter()
            .map(|(kind, name)| (*name, self.count(*kind)))
            .filter(|(_, count)| *count > 0)
    }

    /// Records a finding. `describe` is called only if the description is kept.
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
