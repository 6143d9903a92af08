//! The real-time constraint on the order of operations.
//!
//! Linearizability requires that an operation that returned before another was invoked comes first. The order and
//! witness checkers give each operation a numeric *position* in an order, such as a version or a log index. Instead of
//! comparing all pairs of operations, they look up each operation's *floor*: the highest position among the operations
//! that had returned before its invocation. A position below the floor is a violation.

/// The highest position that had been returned, as a function of time.
pub(super) struct RealTimeFloor {
    /// For each operation: its return time, and the highest position returned up to then. Sorted by time.
    steps: Vec<(u64, u64)>,
}

impl RealTimeFloor {
    /// Builds the floor from the return time and the position of each operation, in any order.
    pub(super) fn new(mut steps: Vec<(u64, u64)>) -> Self {
        steps.sort_unstable();

        // Replace each position by the running maximum.
        let mut highest = 0;
        for (_, position) in &mut steps {
            highest = highest.max(*position);
            *position = highest;
        }

        Self { steps }
    }

    /// Returns the floor for an operation that was invoked at `invoked_ns`, or 0 if no operation had returned before
    /// then.
    pub(super) fn for_invocation_at(&self, invoked_ns: u64) -> u64 {
        // An operation that returns exactly at `invoked_ns` is concurrent, and does not count.
        let count_before = self.steps.partition_point(|(returned, _)| *returned < invoked_ns);
        match self.steps[..count_before].last() {
            Some((_, highest)) => *highest,
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_real_time_floor_is_the_highest_position_that_had_returned() {
        let floor = RealTimeFloor::new(vec![(20, 3), (10, 5), (30, 7)]);
        let at: Vec<u64> =
            [0, 10, 11, 20, 21, 30, 31].into_iter().map(|invoked| floor.for_invocation_at(invoked)).collect();
        assert_eq!(
            at,
            [0, 0, 5, 5, 5, 5, 7],
            "an operation that returns as another is invoked is concurrent with it"
        );
    }
}
