//! 3A and 3B: the tests that run the shared [`Workload`] with different faults.

use super::seeds::for_each_seed;
use super::workload::{NO_FAULTS, Workload};

/// The log bound of the course's tests, which is also the smallest that raftmap accepts.
const LOG_BOUND: Option<u64> = Some(1_000);

#[test]
fn basic_3a_one_client_reads_its_own_writes() {
    for_each_seed("basic_3a_one_client_reads_its_own_writes", |seed| {
        Workload { clients: 1, ..NO_FAULTS }.run(seed)
    });
}

#[test]
fn concurrent_3a_many_clients_stay_linearizable() {
    for_each_seed("concurrent_3a_many_clients_stay_linearizable", |seed| NO_FAULTS.run(seed));
}

#[test]
fn unreliable_3a_clients_stay_linearizable_despite_message_loss() {
    for_each_seed("unreliable_3a_clients_stay_linearizable_despite_message_loss", |seed| {
        Workload { unreliable: true, ..NO_FAULTS }.run(seed)
    });
}

#[test]
fn many_partitions_one_client_3a_stays_linearizable() {
    let workload = Workload { clients: 1, partitions: true, ..NO_FAULTS };
    for_each_seed("many_partitions_one_client_3a_stays_linearizable", |seed| workload.run(seed));
}

#[test]
fn many_partitions_many_clients_3a_stay_linearizable() {
    let workload = Workload { partitions: true, ..NO_FAULTS };
    for_each_seed("many_partitions_many_clients_3a_stay_linearizable", |seed| workload.run(seed));
}

#[test]
fn persist_one_client_3a_stays_linearizable_across_restarts() {
    let workload = Workload { clients: 1, crash: true, ..NO_FAULTS };
    for_each_seed("persist_one_client_3a_stays_linearizable_across_restarts", |seed| workload.run(seed));
}

#[test]
fn persist_concurrent_3a_clients_stay_linearizable_across_restarts() {
    let workload = Workload { crash: true, ..NO_FAULTS };
    for_each_seed("persist_concurrent_3a_clients_stay_linearizable_across_restarts", |seed| {
        workload.run(seed)
    });
}

#[test]
fn persist_concurrent_unreliable_3a_clients_stay_linearizable_across_restarts_and_message_loss() {
    let workload = Workload { unreliable: true, crash: true, ..NO_FAULTS };
    for_each_seed(
        "persist_concurrent_unreliable_3a_clients_stay_linearizable_across_restarts_and_message_loss",
        |seed| workload.run(seed),
    );
}

#[test]
fn persist_partition_3a_clients_stay_linearizable_across_restarts_and_partitions() {
    let workload = Workload { crash: true, partitions: true, ..NO_FAULTS };
    for_each_seed("persist_partition_3a_clients_stay_linearizable_across_restarts_and_partitions", |seed| {
        workload.run(seed)
    });
}

#[test]
fn persist_partition_unreliable_3a_clients_stay_linearizable_across_restarts_partitions_and_loss() {
    let workload = Workload { unreliable: true, crash: true, partitions: true, ..NO_FAULTS };
    for_each_seed(
        "persist_partition_unreliable_3a_clients_stay_linearizable_across_restarts_partitions_and_loss",
        |seed| workload.run(seed),
    );
}

#[test]
fn persist_partition_unreliable_linearizable_3a_holds_for_random_keys_on_seven_servers() {
    let workload = Workload {
        clients: 15,
        servers: 7,
        unreliable: true,
        crash: true,
        partitions: true,
        random_keys: true,
        ..NO_FAULTS
    };
    for_each_seed(
        "persist_partition_unreliable_linearizable_3a_holds_for_random_keys_on_seven_servers",
        |seed| workload.run(seed),
    );
}

#[test]
fn snapshot_recover_3b_one_client_loses_no_write_across_snapshots_and_restarts() {
    let workload = Workload { clients: 1, crash: true, max_raft_state: LOG_BOUND, ..NO_FAULTS };
    for_each_seed("snapshot_recover_3b_one_client_loses_no_write_across_snapshots_and_restarts", |seed| {
        workload.run(seed)
    });
}

#[test]
fn snapshot_recover_many_clients_3b_lose_no_write_across_snapshots_and_restarts() {
    let workload = Workload { clients: 20, crash: true, max_raft_state: LOG_BOUND, ..NO_FAULTS };
    for_each_seed("snapshot_recover_many_clients_3b_lose_no_write_across_snapshots_and_restarts", |seed| {
        workload.run(seed)
    });
}

#[test]
fn snapshot_unreliable_3b_clients_stay_linearizable_with_snapshots_and_message_loss() {
    let workload = Workload { unreliable: true, max_raft_state: LOG_BOUND, ..NO_FAULTS };
    for_each_seed(
        "snapshot_unreliable_3b_clients_stay_linearizable_with_snapshots_and_message_loss",
        |seed| workload.run(seed),
    );
}

#[test]
fn snapshot_unreliable_recover_3b_clients_lose_no_write_across_snapshots_restarts_and_loss() {
    let workload = Workload { unreliable: true, crash: true, max_raft_state: LOG_BOUND, ..NO_FAULTS };
    for_each_seed(
        "snapshot_unreliable_recover_3b_clients_lose_no_write_across_snapshots_restarts_and_loss",
        |seed| workload.run(seed),
    );
}

#[test]
fn snapshot_unreliable_recover_concurrent_partition_3b_clients_lose_no_write() {
    let workload =
        Workload { unreliable: true, crash: true, partitions: true, max_raft_state: LOG_BOUND, ..NO_FAULTS };
    for_each_seed("snapshot_unreliable_recover_concurrent_partition_3b_clients_lose_no_write", |seed| {
        workload.run(seed)
    });
}

#[test]
fn snapshot_unreliable_recover_concurrent_partition_linearizable_3b_holds_on_seven_servers() {
    let workload = Workload {
        clients: 15,
        servers: 7,
        unreliable: true,
        crash: true,
        partitions: true,
        max_raft_state: LOG_BOUND,
        random_keys: true,
    };
    let name = "snapshot_unreliable_recover_concurrent_partition_linearizable_3b_holds_on_seven_servers";
    for_each_seed(name, |seed| workload.run(seed));
}
