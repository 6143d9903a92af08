//! The last step of an open: builds the Raft core and the *replica*, the state machine that connects Raft with the map.
//!
//! By now the log is recovered, and the map is loaded as of the log's snapshot. These terms occur:
//!
//! - The *bootstrap entry* is the first entry of a cluster's log, with the initial voters and the limits on keys and
//!   values.
//! - *Configurations* are the log entries that define the members. Without any, the members
//!   are the *first voters*: those of the snapshot, or else those of the bootstrap entry.
//! - The *boot count* is the number of [runs](crate::replica::machine::private) from this directory.
//! - The node sends its [hello](crate::wire::hello) to each peer.
//! - A [private map](crate::Node::open) has no peers.
//!
//! Each component takes its own part of the `NodeOptions`, which the user has given: a `RaftConfig` for Raft, the
//! membership settings for `Membership` (the replica's part that bootstraps or joins a cluster), and a replica config
//! for the rest.

use std::sync::Arc;

use raftmap_storage::RecoveredLog;
use raftmap_storage::fs::Fs;
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{Index, Position, StaticMembership as Voters};

use super::{NodeOpener, OpenedNode, RecoveredDirectory};
use crate::kv::Limits;
use crate::raft::membership::configuration::Configuration;
use crate::raft::{Leadership, NodeRunId, PersistedRaftState, Raft, RaftConfig};
use crate::replica::machine::PrivateRun;
use crate::replica::machine::Replica;
use crate::replica::membership::Membership;
use crate::replica::stop::chain;
use crate::server::start::bootstrap::{bootstrap_error, bootstrap_from_options, check_limits};
use crate::server::start::recovered::{last_sealed_index, read_leaderships};
use crate::server::start::settings::{
    RunEntropy, initial_hello, membership_settings, raft_config, replica_config,
};
use crate::server::start::snapshot::LoadedSnapshot;
use crate::server::{NodeOptions, StartError};

/// The smallest disk on which a map at its default quota is sure to fit beside the log's files, in bytes.
const SUPPORTED_DISK_BYTES_MIN: u64 = 64 << 20;

impl<F: Fs> NodeOpener<'_, F> {
    /// Builds the Raft core and the replica from the recovered state.
    pub(super) fn build_node(
        &self,
        recovered: RecoveredDirectory<F>,
        tables: Arc<TableDir<F>>,
        loaded: LoadedSnapshot,
    ) -> Result<OpenedNode<F>, StartError> {
        let RecoveredDirectory { wal, mut log, configurations, files, membership: recovered_membership } =
            recovered;
        let LoadedSnapshot { configuration, map, has_built_table } = loaded;
        let first_voters = configuration.membership();
        let sizes = self.sizes;
        let options = self.options;
        let has_log = log.last != Position::ZERO || log.snapshot.is_some();

        // Check the options against the log. `logged_bootstrap` takes the voters and limits from the log, because peers
        // are told those, even if the options have changed since.
        let bootstrap = bootstrap_from_options(options, self.cluster)?;
        let mut logged_bootstrap = bootstrap.clone();
        if has_log {
            check_limits(options, map.limits())?;
            logged_bootstrap.voters = first_voters.voters.clone();
            logged_bootstrap.limits = map.limits().encode().map_err(bootstrap_error)?.into();
        }

        // Identify this run to the peers. A copy of the directory would have the same boot count, so the run also gets
        // a random `mark`, for which any bits of the seed will do.
        let entropy =
            RunEntropy::new(self.fs.entropy().map_err(|error| self.io_error(error))?, options.config.id);
        let boot_count = recovered_membership.boot.count;
        let run_id = NodeRunId { count: boot_count, mark: entropy.seed as u16 };
        let hello = initial_hello(options, &wal, boot_count, &logged_bootstrap, map.limits(), &entropy)?;
        let settings = membership_settings(options, hello.clone(), bootstrap, &entropy);

        // Build the Raft core. An empty log may catch up from a cluster with any limits.
        let limits = if has_log { map.limits() } else { &Limits::WIDEST };
        let raft_config = raft_config(options, limits, sizes, wal.disk_id(), run_id, entropy.seed);
        let leaderships = read_leaderships(&log)?;

        // The sealed segments are the log's older files, from which the replica reads entries that are not in memory.
        let sealed = std::mem::take(&mut log.sealed);
        let snapshot = log.snapshot;
        let mut raft = restore_raft(raft_config, log, first_voters, configurations, leaderships)?;

        // Build the replica around the core and the map.
        let membership = Membership::new(settings, recovered_membership, &mut raft);
        let mut replica =
            Replica::new(raft, map, membership, sealed, snapshot, replica_config(options, sizes));
        replica.set_recovered_file_bytes(wal.disk_bytes());
        let disk = tables.measure_quickly();
        replica.set_initial_table_state(disk, has_built_table);
        if let Some(size) = disk.map(|disk| disk.size)
            && size < SUPPORTED_DISK_BYTES_MIN
            && !options.is_read_only()
        {
            tracing::warn!(
                size,
                "on a disk below 64 MiB, writes may be refused within the default quota: use a larger disk"
            );
        }
        // The scrub, a background check of the tables for damage, continues where the last run has left it.
        replica.resume_scrub(|| files.read_scrub_mark());
        if let Some(summary) = files.read_changed_keys() {
            replica.resume_watches(summary);
        }
        let spares_leases = self.fs.tenure().is_some_and(|tenure| !tenure.is_settled());
        replica.keep_time(crate::migrate::clock::inherited_anchor(self.fs, &options.config.dir));
        begin_private_run(&mut replica, options, spares_leases);

        Ok(OpenedNode {
            wal,
            replica: Box::new(replica),
            hello,
            files,
            memory: sizes.memory,
            tables,
            table_sizes: sizes.tables,
            registration: None,
        })
    }
}

/// Builds the Raft core from the recovered log. `first_voters` holds the voters that apply while `configurations` is
/// empty.
fn restore_raft(
    config: RaftConfig,
    recovered: RecoveredLog,
    first_voters: Voters,
    configurations: Vec<(Index, Arc<Configuration>)>,
    leaderships: Vec<Leadership>,
) -> Result<Raft, StartError> {
    let sealed_through = last_sealed_index(&recovered);
    let restored = PersistedRaftState {
        hard_state: recovered.hard_state,
        snapshot: recovered.snapshot,
        membership: first_voters,
        configurations,
        leaderships,
        log: recovered.log,
        tail: recovered.tail,
        sealed_through,
    };
    Raft::new(config, restored).map_err(|error| StartError::Core(chain(&error)))
}

/// Tells a private map whether other processes may be its clients. `spares_leases` says that such clients may run on another mount.
fn begin_private_run(replica: &mut Replica, options: &NodeOptions, spares_leases: bool) {
    let Some(open) = options.kind.private_open() else { return };
    let mut run = PrivateRun::new();

    // A shared map also serves other processes. `keeps_clients` says that such processes may still be running from
    // before this open, so the sessions and leases in the map must stay.
    if options.kind.is_host() || open.keeps_clients {
        run.share(open.keeps_clients);
    }
    if spares_leases {
        run.spare_earlier_leases();
    }
    replica.start_as_private_map(run);
}
