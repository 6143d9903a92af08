//! Majority arithmetic for a single set of voters.
//!
//! Any two majorities of a set share a voter, which is what elections, commits and reads rely on. During joint
//! consensus there are two sets, and `Configuration` combines the results for both.

/// Returns the size of the smallest majority among `voters` voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns whether a majority of the answers is `true`. There must be one answer for every voter, including this node.
pub(super) fn has_majority(answers: impl Iterator<Item = bool>) -> bool {
    let mut voters: usize = 0;
    let mut yes: usize = 0;
    for answer in answers {
        voters += 1;
        yes += usize::from(answer);
    }
    yes >= majority(voters)
}

/// Returns the highest value that a majority has reached, or the default if there are no voters. There must be one
/// value for every voter, including this node.
///
/// For example, if three voters hold the log up to indexes 9, 4 and 7, a majority has reached 7.
pub(super) fn majority_value<T: Ord + Copy + Default>(mut values: Vec<T>) -> T {
    // In descending order, the first values form a majority, and the last of those is the lowest.
    values.sort_unstable_by(|a, b| b.cmp(a));
    values.get(majority(values.len()) - 1).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_is_more_than_half() {
        let check = |voters, expected| assert_eq!(majority(voters), expected, "{voters} voters");
        check(1, 1);
        check(2, 2);
        check(3, 2);
        check(4, 3);
        check(5, 3);
    }

    #[test]
    fn the_value_reached_by_a_majority_is_the_lower_median() {
        let check =
            |values: &[u64], expected| assert_eq!(majority_value(values.to_vec()), expected, "{values:?}");
        check(&[], 0);
        check(&[7], 7);
        check(&[9, 4], 4);
        check(&[9, 4, 7], 7);
        check(&[9, 4, 7, 4], 4);
        check(&[1, 5, 2, 4, 3], 3);
    }
}
