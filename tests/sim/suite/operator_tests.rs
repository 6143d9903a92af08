//! Random worlds with an operator who makes mistakes with volumes, addresses, `init` and `restore`.

use raftmap_sim::operator::Mistake;

use super::*;

/// The number of worlds with an operator.
const OPERATOR_WORLDS: u64 = 80;
/// The number of worlds with restores on every machine, and trials.
const RESTORE_WORLDS: u64 = 16;
/// The number of worlds in which the operator only moves machines.
const MOVE_WORLDS: u64 = 24;

/// The nth world whose operator makes other mistakes than wrong addresses.
fn nth_operator_world(nth: u64) -> Setup {
    Setup::draw(nth_seed(0, nth, |features| {
        features.has(Feature::Operator) && !features.has(Feature::WrongAddresses)
    }))
}

/// The worlds of the three tests of an operator's mistakes, each with tables and with damaged ones.
#[test]
fn operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes() {
    let setup = |nth: u64| {
        let world = nth / 2;
        let setup = match world {
            ..RESTORE_WORLDS => Setup::with_restores(world),
            _ if world < RESTORE_WORLDS + OPERATOR_WORLDS => nth_operator_world(world - RESTORE_WORLDS),
            _ => nth_world_with(Feature::WrongAddresses, 0, world - RESTORE_WORLDS - OPERATOR_WORLDS),
        };
        if nth.is_multiple_of(2) {
            setup.with_tables_for_operator()
        } else {
            setup.with_damaged_tables_for_operator()
        }
    };
    let all = 2 * (RESTORE_WORLDS + OPERATOR_WORLDS + OPERATOR_WORLDS / 2);
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { all } else { 4 * RESTORE_WORLDS };
    let tally =
        run_seeds("operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes", count, setup);
    tally.print();
    let usual =
        ["a directory with tables was restored", "bits rotted in a table", "a damaged table was replaced"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

/// Volumes are lost, rolled back, cloned and mixed up, and `init` and `restore` are run at the wrong time.
#[test]
fn operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back() {
    let tally = run_seeds(
        "operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back",
        OPERATOR_WORLDS,
        nth_operator_world,
    );
    tally.print();
    if tally.worlds >= OPERATOR_WORLDS {
        let usual = [
            "a client was told that its cluster has changed",
            "a cluster created by init acknowledged a write",
            "a cluster served after the operator's mistakes",
            "a voter connected to the original refused its copy",
            "a node was fenced by a handshake",
            "a script replaced a disk once tolerates allowed it",
            "restore refused its sources",
        ];
        let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
        assert!(missed.is_empty(), "never met: {missed:?}");
    }
}

/// Members that have all moved know only old addresses of each other. Among other mistakes, that case is rare.
#[test]
fn members_find_each_other_when_the_operator_only_moves_machines() {
    let setup = |seed| {
        let mut setup = Setup::with_operator(seed);
        let operator = setup.operator.as_mut().expect("the world has an operator");
        operator.mistakes = vec![Mistake::Move];
        // `init` gives up on machines that move while it waits for a late one.
        operator.late_from = setup.nodes;
        // Most faults of a disk would hit a machine that was left, and so make the world vacuous.
        setup.faults.slow_disk = false;
        setup.faults.failing_disk_calls = false;
        setup
    };
    run_seeds("members_find_each_other_when_the_operator_only_moves_machines", MOVE_WORLDS, setup).print();
}

/// `--advertise` is copied, swapped or mistyped: before `init`, for a member that joins, and at a restart.
#[test]
fn address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong() {
    run_seeds(
        "address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong",
        OPERATOR_WORLDS / 2,
        |nth| nth_world_with(Feature::WrongAddresses, 0, nth),
    )
    .print();
}

/// Every machine is restored, and trials run with a member's flags, amid other mistakes and faults.
#[test]
fn worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup() {
    let tally = run_seeds(
        "worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup",
        RESTORE_WORLDS,
        Setup::with_restores,
    );
    tally.print();
    let usual = [
        "a trial restore started with a member's flags",
        "a trial restore started at a stopped member's address",
        "init refused to found a restored cluster",
        "a restored copy was set aside for init",
        "a cluster served after a restore on every machine with full lists",
    ];
    assert!(tally.worlds < RESTORE_WORLDS || tally.unreached_marks(usual.into_iter()).next().is_none());
}
