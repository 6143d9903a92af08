//! Worlds of one map that processes share, or whose wall clock is wrong. These worlds have seeds of their own.

use super::*;

#[test]
fn processes_that_share_a_map_keep_its_promises_through_takeovers() {
    run_private_worlds("processes_that_share_a_map", 0..40, sharing::run_sharing_world, 8);
}

#[test]
fn a_jumping_wall_clock_gives_no_lock_of_a_shared_map_two_holders() {
    let first = sharing::FIRST_SEED_WITH_WALL_CLOCK;
    run_private_worlds("a_jumping_wall_clock", first..first + 40, sharing::run_sharing_world, 10);
}

#[test]
fn a_wall_clock_that_is_wrong_for_a_while_ends_no_ttl_early_and_stops_none() {
    let marks = wall_clocks::MARK_COUNT;
    run_private_worlds("a_wall_clock_that_is_wrong", 0..40, wall_clocks::run_wall_clock_world, marks);
}

/// Runs worlds of a private map, which have seeds of their own. The `usual` seeds together must reach `marks` different marks.
fn run_private_worlds(
    test: &str,
    usual: Range<u64>,
    run: fn(u64) -> BTreeMap<&'static str, u64>,
    marks: usize,
) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let end = number("RAFTMAP_SEEDS").map_or(usual.end, |count| usual.start + count);
    let seeds = number("RAFTMAP_SEED").map_or(usual.start..end, |seed| seed..seed + 1);

    let mut met = BTreeSet::new();
    for seed in seeds.clone() {
        let Ok(counts) = catch_unwind(|| run(seed)) else {
            panic!("replay: RAFTMAP_SEED={seed} cargo slow --test sim {test}");
        };
        met.extend(counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, _)| what));
    }
    assert!(
        seeds.count() < usual.count() || met.len() == marks,
        "only these {} were met: {met:?}",
        met.len()
    );
}
