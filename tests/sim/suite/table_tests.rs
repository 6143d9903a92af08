//! Random worlds whose maps outgrow memory and move to tables, on ample, tight and crowded disks.

use super::*;

/// The number of worlds with tables.
const TABLE_WORLDS: u64 = 12;
/// The number of worlds with resident copies.
const RESIDENT_COPY_WORLDS: u64 = 10;
const TAKEN_DISK_WORLDS: u64 = 4;

/// The nth world from the seed `first` on that has tables and no operator.
fn nth_table_world(first: u64, nth: u64) -> Setup {
    Setup::draw(nth_seed(first, nth, |features| {
        features.has(Feature::Tables) && !features.has(Feature::Operator)
    }))
}

/// Maps outgrow memory, on some members or on all, the jobs on their tables end late or fail, and tables are damaged.
#[test]
fn worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory() {
    let tally =
        run_seeds("worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory", TABLE_WORLDS, |nth| {
            nth_table_world(0, nth)
        });
    tally.print();
    let usual = [
        "a batch of entries failed to read a table",
        "a batch of entries was applied by a background job",
        "a cold read waited for a reader thread",
        "a damaged table was replaced",
        "a job on the tables outlasted an election timeout",
        "a job on the tables overtook another",
        "a map moved to tables",
        "a node died in a merge or a sweep",
        "a node started on its tables",
        "a cold read started on a reader thread",
        "a scan jumped over removed pairs",
        "a scrub found damage",
        "a snapshot for a member was written from tables",
        "a snapshot was loaded into a table",
        "a table was unlinked",
        "a whole map arrived as a stream",
        "entries waited for a table to be written",
        "tables were merged",
        "tables were read as a power cut would leave them",
        "an incremental snapshot arrived as a stream",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < TABLE_WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// Nobody repairs the node. It refuses the calls that need a damaged block, and takes back only the entries that met one first.
#[test]
fn a_sole_member_with_damaged_tables_loses_no_acknowledged_write() {
    const WORLDS: u64 = 16;
    let setup = |nth: u64| {
        let seeds = (Feature::DamagedAlone.first_seed()..).filter(|seed| Feature::DamagedAlone.is_in(*seed));
        let stays_alone = |setup: &Setup| setup.nodes == 1 && !setup.faults.membership_changes;
        let suits = |setup: &Setup| stays_alone(setup) && setup.damages_sole_members();
        seeds.map(Setup::draw).filter(suits).nth(nth as usize).unwrap()
    };
    let tally = run_seeds("a_sole_member_with_damaged_tables_loses_no_acknowledged_write", WORLDS, setup);
    tally.print();
    let usual = ["a cold read hit a damaged table", "a sole member took back entries beside a flipped bit"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// Copies are loaded beside writes, flushes and merges, and are dropped when their maps grow. Clients pack their gets.
#[test]
fn a_resident_copy_always_equals_its_tables_and_packed_gets_are_linearizable() {
    let first = Feature::ResidentCopies.first_seed();
    let setup =
        |nth: u64| (first..).map(Setup::draw).filter(Setup::keeps_resident_copies).nth(nth as usize).unwrap();
    let tally = run_seeds(
        "a_resident_copy_always_equals_its_tables_and_packed_gets_are_linearizable",
        RESIDENT_COPY_WORLDS,
        setup,
    );
    tally.print();
    let usual = [
        "a map moved to tables and kept a resident copy",
        "a map outgrew its resident copy",
        "a resident copy caught up from tables",
        "a resident copy was loaded",
        "several gets shared a request",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < RESIDENT_COPY_WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// The map is near its quota, members stay away for many overwrites, and memories differ.
#[test]
fn on_tight_disks_every_member_catches_up_and_deletes_commit() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 24 } else { 16 };
    let setup = |nth| nth_world_with(Feature::TightDisks, Feature::TightDisks.first_seed(), nth);
    let tally = run_seeds("on_tight_disks_every_member_catches_up_and_deletes_commit", count, setup);
    tally.print();
    let usual = [
        "a full member dropped its tables for the whole map",
        "a member asked for the whole map in place of changes",
        "a member caught up beside writes",
        "a write was refused because too many members lacked space",
        "deletes committed beside a follower without room",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

/// Each share of tombstones meets values that pack well and badly, within the default quota and beyond it.
#[test]
fn on_crowded_disks_no_job_repeats_and_deletes_commit_at_every_free_space() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 64 } else { 8 };
    let first = Feature::CrowdedDisks.first_seed().next_multiple_of(64 * CROWDED_SEED_STEP);
    let setup = |nth| Setup::draw(nth_seed(first, nth, |features| features.has(Feature::CrowdedDisks)));
    let tally =
        run_seeds("on_crowded_disks_no_job_repeats_and_deletes_commit_at_every_free_space", count, setup);
    tally.print();
    let usual = [
        "a flush merged all tables",
        "a write was refused because too many members lacked space",
        "the free space was swept on crowded disks",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn whatever_other_programs_take_writes_commit_while_a_quorum_has_room() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 64 } else { TAKEN_DISK_WORLDS };
    let setup = |nth| nth_world_with(Feature::TakenDisks, Feature::TakenDisks.first_seed(), nth);
    let tally = run_seeds("whatever_other_programs_take_writes_commit_while_a_quorum_has_room", count, setup);
    tally.print();
    let usual = [
        "a leader that was short of disk space began a leadership transfer",
        "writes committed beside a disk that was taken",
        "writes were refused while no quorum had room",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn disks_that_hide_free_space_refuse_no_write_within_the_quota() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 32 } else { 2 };
    let setup = |nth| nth_world_with(Feature::HiddenSpace, Feature::HiddenSpace.first_seed(), nth);
    run_seeds("disks_that_hide_free_space_refuse_no_write_within_the_quota", count, setup).print();
}

/// TTLs lie in the tables, and blocks are packed.
#[test]
fn worlds_with_ttls_in_tables_keep_all_invariants_with_ample_and_with_tight_disks() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 16 } else { 10 };
    let setup = |nth: u64| match nth % 2 {
        0 => nth_table_world(8_001_600, nth / 2),
        _ => nth_world_with(Feature::TightDisks, 8_012_000, nth / 2),
    };
    assert!(Feature::TtlsInTables.is_in(setup(0).seed) && Feature::TtlsInTables.is_in(setup(1).seed));
    let name = "worlds_with_ttls_in_tables_keep_all_invariants_with_ample_and_with_tight_disks";
    let tally = run_seeds(name, count, setup);
    tally.print();
    let usual = [
        "a TTL of a snapshot was loaded into a table",
        "a TTL was found below the newest layer",
        "a packed block was read",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn worlds_with_a_page_cache_keep_all_invariants() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 12 } else { 8 };
    let setup = |nth: u64| nth_table_world(9_601_600, nth);
    let tally = run_seeds("worlds_with_a_page_cache_keep_all_invariants", count, setup);
    tally.print();
    let usual =
        ["a block was announced", "a block was read from the page cache in place", "cold reads shared a job"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn worlds_with_tables_keep_all_invariants_beside_no_lead_members_and_wrong_addresses() {
    let kinds: [fn(&Setup) -> bool; 2] = [
        |setup| setup.no_lead_bits > 0 && setup.damages_tables(),
        |setup| setup.features().has(Feature::WrongAddresses),
    ];
    let setup = |nth: u64| {
        let seeds = Feature::MixedTables.first_seed() - 1 + 1_000 * (nth + 1)..;
        seeds.map(Setup::draw).find(|setup| setup.tables.is_some() && kinds[nth as usize % 2](setup)).unwrap()
    };
    run_seeds("worlds_with_tables_keep_all_invariants_beside_no_lead_members_and_wrong_addresses", 2, setup)
        .print();
}
