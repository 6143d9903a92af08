//! The real-time constraint on the order of operations.

/// The lowest place in the order that an operation may have: the highest among operations that returned before its invocation.
pub(super) struct RealTimeFloor {
    /// (return time, highest place so far), sorted by time.
    steps: Vec<(u64, u64)>,
}

impl RealTimeFloor {
    /// From (returned, place) of operations, in any order.
    pub(super) fn new(mut steps: Vec<(u64, u64)>) -> Self {
        steps.sort_unstable();
        let mut highest = 0;
        for (_, position) in &mut steps {
            highest = highest.max(*position);
            *position = highest;
        }
        Self { steps }
    }

    /// The floor for an operation invoked at `invoked_ns`; 0 if no operation had returned by then.
    pub(super) fn for_invocation_at(&self, invoked_ns: u64) -> u64 {
        let before = self.steps.partition_point(|(returned, _)| *returned < invoked_ns);
        before.checked_sub(1).and_then(|step| self.steps.get(step)).map_or(0, |(_, position)| *position)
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
