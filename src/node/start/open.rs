//! From a data directory to a replica: opens the log, writes the bootstrap entry if there is none, checks that this node belongs
//! here, and recovers the Raft core and the map.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::FENCED;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{
    Batch, ClusterId, DiskId, Entry, EntryMeta, Index, Membership as Voters, NodeId, Position,
};
use raftmap_storage::{Identity, OpenError, Options, Recovered, Wal, boots};

use super::snapshot::{self, Loaded};
use super::{directory, memory, repair, restored};
use crate::config::{TICK, ticks};
use crate::kv::{Limits, ReadSnapshotLimits, StateMachine};
use crate::node::StartError;
use crate::node::format;
use crate::node::io::state_files::{self, StateFiles};
use crate::node::membership::files::{NotStored, StateFile};
use crate::node::membership::{Found, Membership, Own, Settings};
use crate::node::options::{NodeOptions, Repair};
use crate::node::replica::{BOOTSTRAP_HARD_STATE, LogGrowth, Replica, ReplicaConfig};
use crate::node::stop::chain;
use crate::node::tables::sizes::TableSizes;
use crate::raft::Version;
use crate::raft::entry::{self, Bootstrap, CONFIGURATION, LIMITS_BYTES_MAX, VOTERS_MAX};
use crate::raft::membership::configuration::{CONFIGURATION_BYTES_MAX, ClusterUuid, Configuration};
use crate::raft::{Config, Raft, Restored, Start};
use crate::wire::cluster::CommitMark;
use crate::wire::handshake::Process;
use crate::wire::hello::Hello;
use crate::wire::peer::ENTRIES_MAX;

/// Sizes that are not settings, because they suit every node in production. The simulator picks smaller ones.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// The log's segments, spares and writes.
    pub log: Options,
    /// The size of the first segment, if segments grow from that to their size in `log`.
    pub first_segment_bytes: Option<u64>,
    /// Bytes by which the map must shrink, and by half, before that alone starts a compaction.
    pub shrunk_bytes: u64,
    /// Maximum payload bytes of the log's tail that stay in memory, in addition to unsealed entries.
    pub tail_bytes: usize,
    /// Payload bytes in one append.
    pub append_bytes: usize,
    /// Entries in one append.
    pub append_entries: usize,
    /// Appends in flight to one follower.
    pub inflight_appends: usize,
    /// Payload bytes in flight to one follower.
    pub inflight_bytes: usize,
    /// Payload bytes proposed and not committed, or not on the leader's disk.
    pub uncommitted_bytes: u64,
    /// Maximum of pending writes, and of pending reads.
    pub waiting: usize,
    /// Pending writes from which on further ones wait for the next replication round.
    pub round_writes: usize,
    /// Bytes of recent changes that are kept for watches.
    pub history_bytes: usize,
    /// The bounds of the read snapshots that are held for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The bounds of a map that outgrows memory.
    pub tables: TableSizes,
    /// The usable memory for which the queues were sized.
    pub memory: Option<u64>,
}

impl Sizes {
    /// What production uses for a log bounded at `max_raft_state` bytes with payloads of at most `payload_max`.
    pub fn new(max_raft_state: Option<u64>, payload_max: u32) -> Self {
        let log = Options::new(max_raft_state, payload_max);
        Self {
            log,
            first_segment_bytes: None,
            // A compaction costs up to two new segments.
            shrunk_bytes: 2 * log.segment_bytes,
            // A follower that lags by more gets a snapshot. The tail is at most this multiple of the log's bound.
            tail_bytes: max_raft_state
                .map_or(TAIL_BYTES, |bound| bound.saturating_mul(64).min(TAIL_BYTES as u64) as usize),
            append_bytes: 1 << 20,
            append_entries: ENTRIES_MAX,
            inflight_appends: 64,
            inflight_bytes: 8 << 20,
            uncommitted_bytes: 64 << 20,
            waiting: 65_536,
            round_writes: 16,
            history_bytes: 16 << 20,
            read_snapshots: ReadSnapshotLimits::default(),
            tables: TableSizes::for_memory(None),
            memory: None,
        }
    }

    /// These sizes, with files that start small. A member's do not: they reserve disk space for its leader's entries.
    fn growing(self) -> Self {
        let shrunk_bytes = self.log.segment_bytes / 4;
        Self { first_segment_bytes: Some(FIRST_SEGMENT_BYTES), shrunk_bytes, ..self }
    }

    /// These sizes, with shorter queues and smaller segments if memory is short: entries stay in memory until their segment is sealed.
    fn within(self, memory: Option<u64>) -> Self {
        // The segments of a log with this bound are a quarter of it.
        let short = Options::new(memory.map(|memory| memory / 8), self.log.payload_max);
        let segment_bytes = self.log.segment_bytes.min(short.segment_bytes);
        let tables = TableSizes::for_memory(memory);
        let uncommitted = usize::try_from(self.uncommitted_bytes).unwrap_or(usize::MAX);
        Self {
            log: Options { segment_bytes, ..self.log },
            shrunk_bytes: 2 * segment_bytes,
            tail_bytes: memory::queue_bytes(self.tail_bytes, memory),
            inflight_bytes: memory::queue_bytes(self.inflight_bytes, memory),
            uncommitted_bytes: memory::queue_bytes(uncommitted, memory) as u64,
            history_bytes: memory::queue_bytes(self.history_bytes, memory),
            read_snapshots: ReadSnapshotLimits {
                bytes: memory::queue_bytes(self.read_snapshots.bytes, memory),
                ..self.read_snapshots
            },
            // Each thread would take address space that the quota has promised to keys.
            tables: TableSizes {
                readers: if memory::counts_threads() { 2 } else { tables.readers },
                ..tables
            },
            memory,
            ..self
        }
    }
}

/// The first segment of a private map. Every open writes what is left of the active segment.
const FIRST_SEGMENT_BYTES: u64 = 32 << 10;

/// The upper limit of [`Sizes::tail_bytes`].
const TAIL_BYTES: usize = 8 << 20;

/// Room for a bootstrap entry with the maximum number of members.
const BOOTSTRAP_BYTES: usize = 8 * VOTERS_MAX + LIMITS_BYTES_MAX + 64;

/// Segments that the frames on disk may fill beyond twice the log's bound before they trigger a snapshot. A purge leaves this
/// much, because it deletes only whole segments.
const SLACK_SEGMENTS: u64 = 4;

/// A node's parts, ready to run.
pub struct Opened<F: Fs> {
    /// The log, locked.
    pub wal: Wal<F>,
    /// Core and map.
    pub replica: Replica,
    /// The hello that this node sends to peers.
    pub hello: Hello,
    /// The small files beside the log.
    pub files: StateFiles<F>,
    /// The memory that the node may use, if a limit was found.
    pub memory: Option<u64>,
    /// The directory's tables.
    pub tables: Arc<TableDir<F>>,
    /// Their bounds at the start.
    pub table_sizes: TableSizes,
}

/// Opens or creates the data directory of a node whose certificate is of `cluster`. Blocks on the disk.
///
/// The development identity only proves that all nodes run on this machine, and may be regenerated at any time. With it, the log
/// determines the cluster, and members of different clusters refuse each other's hello.
///
/// # Errors
/// See [`StartError`]. Nothing acknowledged is touched.
pub fn open<F: Fs>(fs: &F, options: &NodeOptions, cluster: ClusterId) -> Result<Opened<F>, StartError> {
    directory::check(fs, options)?;
    let for_reading = options.is_read_only().then(|| directory::for_reading(fs, options));
    let options = for_reading.as_ref().unwrap_or(options);
    let config = &options.config;
    let payload_max = u32::try_from(payload_max(&config.limits)).unwrap_or(u32::MAX);
    let sizes = Sizes::new(config.max_raft_state, payload_max).within(memory::usable(options.memory));
    let sizes = if options.private.is_some() { sizes.growing() } else { sizes };
    let tables = match options.is_read_only() {
        true => sizes.tables.read_only(),
        // Tables need snapshots, which a log without a bound does not have.
        false if config.max_raft_state.is_none() => sizes.tables.staying_in_memory(),
        false => sizes.tables,
    };
    let sizes = Sizes { tables, ..sizes };
    // Without the stored name, every reopening of a private map would take two attempts.
    let stored = options.private.as_ref().and_then(|_| raftmap_storage::identity_of(fs, &config.dir).ok());
    let opened = open_sized(fs, options, stored.map_or(cluster, |stored| stored.cluster), &sizes);
    let Err(StartError::Storage(OpenError::WrongIdentity { found_cluster, found_node, .. })) = &opened else {
        return opened;
    };
    match &config.identity {
        _ if found_node.0 != config.id => opened,
        None => open_sized(fs, options, *found_cluster, &sizes),
        Some(identity) => Err(StartError::OtherCluster {
            identity: identity.clone(),
            certified: cluster,
            dir: config.dir.clone(),
            log: *found_cluster,
        }),
    }
}

/// As [`open`], with other sizes than production's.
///
/// # Errors
/// As [`open`].
pub fn open_sized<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &Sizes,
) -> Result<Opened<F>, StartError> {
    loop {
        match open_unless_given_way(fs, options, cluster, sizes)? {
            Some(opened) => return Ok(opened),
            None => raftmap_storage::set_aside(fs, &options.config.dir)?,
        }
    }
}

/// `None`: the directory holds a restored copy that has given way to a sibling, and still has no writes.
fn open_unless_given_way<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &Sizes,
) -> Result<Option<Opened<F>>, StartError> {
    let config = &options.config;
    let io = |source| StartError::Io { path: config.dir.clone(), source };
    if let Some(why) = state_files::fenced(fs, &config.dir).map_err(io)? {
        return Err(StartError::Fenced { path: config.dir.join(FENCED), why });
    }
    let asked = bootstrap(options, cluster)?;
    let identity = Identity { cluster, node: NodeId(config.id) };
    let first = sizes.first_segment_bytes.map_or(sizes.log, |bytes| sizes.log.starting_at(bytes));
    let (mut wal, mut recovered, kept) =
        raftmap_storage::open_keeping(fs.clone(), &config.dir, identity, first, CONFIGURATION)?;
    if sizes.first_segment_bytes.is_some() {
        wal.grow_to(sizes.log)?;
    }
    wal.allow_spans(entry::span);
    wal.require_formats(format::announced_by);
    // The log never frees more than twice its bound at once, and a bound that follows the map has no fixed size.
    let log_bytes_max = config.max_raft_state.map_or(0, |bound| bound.saturating_mul(2));
    wal.recycle_segments(if options.log_growth == LogGrowth::Fixed { log_bytes_max } else { u64::MAX });
    if options.private.is_some() {
        make_room_for_election(&mut wal)?;
    }
    let mut configurations = configurations(&kept)?;
    if recovered.fresh {
        tell_of_new_log(options);
    }
    let unknown = if recovered.fresh { 1 } else { boots::LOST };
    // Only peers tell runs apart by the count, and none meets a private map.
    let uncounted = options.private.as_ref().and_then(|_| boots::current(fs, &config.dir));
    let boot = uncounted.map_or_else(|| boots::count_from(fs, &config.dir, unknown), Ok).map_err(io)?;
    let files = StateFiles::new(fs.clone(), &config.dir, wal.disk_id(), wal.guard());
    let mut found = found(fs, &config.dir, &files, &recovered, configurations.len()).map_err(io)?;
    let is_empty = recovered.last == Position::ZERO && recovered.snapshot.is_none();
    let awaits_leader = is_empty && (found.record.is_some() || found.quarantine.is_some());
    let waits = awaits_leader || is_empty && asks_others(options);
    if is_empty && !waits {
        write_bootstrap(&mut wal, &mut recovered, asked.entry().map_err(no_bootstrap)?)?;
        found.bootstrapped_alone = asked.voters.len() == 1;
    }
    let tables =
        TableDir::new(fs.clone(), &config.dir, wal.disk_id(), BlockCache::new(sizes.tables.cache_bytes));
    let tables = Arc::new(tables.guarded(wal.guard()).with_block_bytes(sizes.tables.block_bytes));
    let Loaded { configuration: first_configuration, mut map, has_built_table } = match &recovered.snapshot {
        Some(recorded) => {
            snapshot::load((fs, &tables), options, (recorded, cluster), sizes.tables.map_bytes)?
        }
        None => {
            if !recovered.fresh {
                tables
                    .recover(0)
                    .map_err(|error| OpenError::of_snapshot(error, &config.dir, Position::ZERO))?;
            }
            let (voters, limits) =
                if waits { (BTreeSet::new(), config.limits) } else { bootstrapped(&recovered)? };
            let (configuration, map) = (Configuration::first(&voters).into(), StateMachine::new(limits));
            Loaded { configuration, map, has_built_table: false }
        }
    };
    files.recall_leased(&mut map);
    let membership = first_configuration.membership();
    if let Some(snapshot) =
        recovered.snapshot.filter(|_| first_configuration.cluster_version.has_dynamic_membership())
    {
        configurations.insert(0, (snapshot.position.index, first_configuration));
    }
    if let Some((_, newest)) = configurations.last() {
        format::require(Some(&wal.guard()), newest).map_err(|error| io(io::Error::other(error)))?;
    }
    if let Some((_, newest)) = configurations.last().filter(|(_, it)| it.era > 0 && options.private.is_none())
    {
        let stored = state_files::lineage_of(fs, &config.dir, wal.disk_id()).map_err(io)?;
        found.lineage =
            restored::lineage(stored, (identity.node, wal.disk_id()), (&recovered, newest), map.limits());
        if let Some(lineage) = &mut found.lineage {
            let can_join =
                found.quarantine.is_none() && (!options.join.is_empty() || options.members().len() > 1);
            if std::mem::take(&mut lineage.gives_way) && lineage.unwritten_through.is_some() && can_join {
                tracing::warn!(
                    dir = %config.dir.display(),
                    "another restored node goes on: this copy has no writes of its own, and stays in `damaged` until this node has \
                     joined that cluster"
                );
                return Ok(None);
            }
            if stored != Some(*lineage)
                && let Err(NotStored::Failed(why)) = files.store(&StateFile::Lineage(*lineage))
            {
                return Err(io(io::Error::other(why)));
            }
        }
    }
    // The handshake reports the log's bootstrap settings, even if the command line has changed since.
    let mut begun = asked.clone();
    if !waits {
        // Once configurations have disk ids, the log alone defines the membership.
        let initial_members = configurations.is_empty().then_some(&membership.voters);
        belongs(options, initial_members, map.limits())?;
        (begun.voters, begun.limits) =
            (membership.voters.clone(), map.limits().encode().map_err(no_bootstrap)?.into());
    }
    let options = &at_level(options, &configurations, awaits_leader);
    let Drawn { seed, process, cluster_id } = Drawn::new(fs.entropy().map_err(io)?, config.id);
    let start = Start { count: boot, mark: seed as u16 }; // any part of it will do
    let mut hello =
        hello(options, &wal, boot, &begun, map.limits())?.marked(start.mark).with_no_lead(options.no_lead);
    if waits && options.initial_members().is_none() {
        // Protocol 1 cannot add this node, and no initial member may count it as one of them.
        hello.protocol_min = Version::V2;
    }
    let process = Process { id: process, address: options.address() };
    let settings = Settings {
        own: Own { hello: hello.clone(), process, peers: options.members(), join: options.join.clone() },
        listen: options.private.is_none().then_some(config.listen),
        dir: config.dir.display().to_string(),
        wanted_role: options.wanted_role,
        bootstrap: asked,
        wait_unit_ticks: options.wait_unit_ticks(),
        drawn_id: cluster_id,
        startup_wait_ticks: ticks(options.startup_wait.max(config.timing.election_max.saturating_mul(2))),
    };
    // An empty log may catch up from a cluster with any limits.
    let limits = if waits { &Limits::WIDEST } else { map.limits() };
    let raft_config = raft_config(options, limits, sizes, (wal.disk_id(), start), seed);
    let (sealed, snapshot) = (std::mem::take(&mut recovered.sealed), recovered.snapshot);
    let mut raft = raft(raft_config, recovered, membership, configurations)?;
    let membership = Membership::new(settings, found, &mut raft, &map);
    let mut replica = Replica::new(raft, map, membership, sealed, snapshot, replica_config(options, sizes));
    replica.set_disk_bytes(wal.disk_bytes());
    replica.found_tables(tables.room(), has_built_table);
    if replica.map().has_tables() {
        replica.resume_scrub(files.scrub_mark());
    }
    if let Some(private) = &options.private {
        let status = replica.raft().status();
        let wall_clock =
            private.wall_clock_ttls.then(|| files.wall_clock(status.last.term, status.term.next()));
        replica.begin_private_run(wall_clock.transpose().map_err(|why| io(io::Error::other(why)))?);
    }
    Ok(Some(Opened { wal, replica, hello, files, memory: sizes.memory, tables, table_sizes: sizes.tables }))
}

/// Reads the state files beside a log that has `configurations` configuration entries.
fn found<F: Fs>(
    fs: &F,
    dir: &Path,
    files: &StateFiles<F>,
    log: &Recovered,
    configurations: usize,
) -> io::Result<Found> {
    let record = files.cluster()?;
    let marks = [files.commit()?, record.as_ref().and_then(|record| record.id_entry)];
    let is_in_log = |mark: &CommitMark| {
        entry_at(log, mark.position.index).is_ok_and(|entry| CommitMark::of(&entry) == *mark)
    };
    // No-ops are one byte. A write needs a session, so it takes two commands; the id entry is one.
    let others = configurations + usize::from(log.snapshot.is_none());
    let commands =
        log.log.iter().filter(|entry| entry.payload_len > 1).take(others + 2).count().saturating_sub(others);
    Ok(Found {
        record,
        commit_mark: marks.into_iter().flatten().find(is_in_log),
        last_starts: files.peers()?,
        quarantine: repair::quarantine(fs, dir)?,
        has_writes: commands > 1,
        bootstrapped_alone: false,
        lineage: None,
    })
}

fn replica_config(options: &NodeOptions, sizes: &Sizes) -> ReplicaConfig {
    let max_raft_state = options.config.max_raft_state;
    let frames = max_raft_state.unwrap_or(0).saturating_mul(2);
    ReplicaConfig {
        max_raft_state,
        log_growth: options.log_growth,
        log_bytes_max: frames.saturating_add(SLACK_SEGMENTS * sizes.log.segment_bytes),
        // The snapshot of a read-only map would stay in memory.
        shrunk_bytes: if options.is_read_only() { u64::MAX } else { sizes.shrunk_bytes },
        first_segment_bytes: sizes.first_segment_bytes,
        addresses: addresses(options),
        waiting_max: sizes.waiting,
        round_writes: sizes.round_writes,
        history_bytes: sizes.history_bytes,
        read_snapshots: match options.private {
            Some(_) => sizes.read_snapshots.without_expiry(),
            None => sizes.read_snapshots,
        },
        tables: sizes.tables,
        no_lead: options.no_lead,
        scrub_period: Some(options.scrub_period).filter(|_| !options.is_read_only()),
        repairs: options.repair == Repair::Auto,
    }
}

/// Raises the protocol version to what the log needs, whatever the option says: only protocol 2 can share a log whose
/// configurations have disk ids, or send a snapshot to a log that `awaits_leader`.
fn at_level(
    options: &NodeOptions,
    configurations: &[(Index, Arc<Configuration>)],
    awaits_leader: bool,
) -> NodeOptions {
    let least = if awaits_leader { Version::V2 } else { Version::V1 };
    let cluster_version =
        configurations.last().map_or(least, |(_, configuration)| configuration.cluster_version);
    if options.max_protocol < cluster_version {
        tracing::warn!(
            "`NodeOptions::max_protocol` {} has no effect: this data directory needs protocol {cluster_version}, and the way back \
             to an older release is an export into a new cluster",
            options.max_protocol
        );
    }
    options.clone().max_protocol(options.max_protocol.max(cluster_version).0)
}

/// Whether an empty log waits for its peers' handshakes. Under protocol 1 initial members bootstrap without waiting.
fn asks_others(options: &NodeOptions) -> bool {
    options.initial_members().is_none_or(|initial_members| {
        options.max_protocol.has_dynamic_membership()
            && (initial_members.len() > 1 || options.is_open_to_others())
    })
}

/// The members that have IP addresses rather than host names.
fn addresses(options: &NodeOptions) -> BTreeMap<NodeId, SocketAddr> {
    options.members().into_iter().filter_map(|(id, address)| Some((id, address.socket()?))).collect()
}

/// Logs that the directory is new: nothing else reveals an unmounted volume, or a relative path that now resolves elsewhere.
fn tell_of_new_log(options: &NodeOptions) {
    let config = &options.config;
    let dir = std::path::absolute(&config.dir).unwrap_or_else(|_| config.dir.clone());
    let (node, dir) = (config.id, dir.display());
    if asks_others(options) {
        tracing::warn!(
            node,
            %dir,
            "this directory is empty: the node catches up from the other members if they have a log; if this member has run \
             before, its volume is not where it was"
        );
    } else if options.members().len() > 1 {
        tracing::warn!(
            node,
            %dir,
            "a new log begins in this directory; if this member has run before, stop it: its volume is not where it was"
        );
    } else {
        tracing::info!(node, %dir, "a new log begins in this directory");
    }
}

/// Bytes of the largest entry: its kind and a proposal, the bootstrap entry, or a configuration.
pub fn payload_max(limits: &Limits) -> usize {
    limits.proposal_bytes().max(BOOTSTRAP_BYTES).max(CONFIGURATION_BYTES_MAX) + 1
}

/// The first entry of the log, equal on every member.
fn bootstrap(options: &NodeOptions, cluster: ClusterId) -> Result<Bootstrap, StartError> {
    let voters: BTreeSet<NodeId> = options.members().into_keys().collect();
    let limits = options.config.limits.encode().map_err(no_bootstrap)?.into();
    Ok(Bootstrap { cluster, voters, limits })
}

/// Makes the bootstrap entry durable before the node sends any message.
fn write_bootstrap<F: Fs>(
    wal: &mut Wal<F>,
    recovered: &mut Recovered,
    entry: Entry,
) -> Result<(), StartError> {
    let hard_state = BOOTSTRAP_HARD_STATE;
    let (hard_state, new) = match recovered.hard_state.term < hard_state.term {
        true => (hard_state, Some(hard_state)),
        false => (recovered.hard_state, None),
    };
    wal.push(0, Batch { hard_state: new, entries: vec![entry.clone()], ..Batch::default() })?;
    settle(wal)?;
    recovered.hard_state = hard_state;
    recovered.last = entry.position;
    let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
    recovered.log.push(EntryMeta { term: entry.position.term, payload_len });
    recovered.tail.push(entry);
    Ok(())
}

/// The open of a private map waits for its election, and so must fail if that would wait for disk space.
fn make_room_for_election<F: Fs>(wal: &mut Wal<F>) -> Result<(), StartError> {
    while !wal.has_room_for_election()
        && let Some(chore) = wal.next_chore()
    {
        wal.chore_done(chore.run()?)?;
    }
    match wal.no_space() && !wal.has_room_for_election() {
        true => Err(OpenError::NoSpace { path: wal.dir().to_owned() }.into()),
        false => Ok(()),
    }
}

/// Makes all queued batches durable, and runs the chores that make room for them.
///
/// # Errors
/// The disk is full or fails.
pub fn settle<F: Fs>(wal: &mut Wal<F>) -> Result<(), StartError> {
    while wal.queued() {
        let waits = wal.sync()?.waiting_for_spare;
        if waits && wal.no_space() {
            return Err(OpenError::NoSpace { path: wal.dir().to_owned() }.into());
        }
        if waits && let Some(chore) = wal.next_chore() {
            wal.chore_done(chore.run()?)?;
        }
    }
    Ok(())
}

/// The voters and the limits in the bootstrap entry.
fn bootstrapped(recovered: &Recovered) -> Result<(BTreeSet<NodeId>, Limits), StartError> {
    let bootstrap = Bootstrap::decode(&entry_at(recovered, Index(1)).map_err(StartError::Bootstrap)?.payload)
        .map_err(no_bootstrap)?;
    let limits = Limits::decode(&bootstrap.limits).map_err(no_bootstrap)?;
    Ok((bootstrap.voters, limits))
}

/// Decodes configuration entries, each with its index.
fn configurations(entries: &[Entry]) -> Result<Vec<(Index, Arc<Configuration>)>, StartError> {
    let read = |entry: &Entry| {
        let broken =
            |error| StartError::Core(format!("the configuration in entry {}: {error}", entry.position));
        Ok((entry.position.index, Arc::new(Configuration::decode(&entry.payload).map_err(broken)?)))
    };
    entries.iter().map(read).collect()
}

fn no_bootstrap(error: impl std::error::Error) -> StartError {
    StartError::Bootstrap(chain(&error))
}

/// An entry above the log's snapshot; otherwise why there is none.
pub(super) fn entry_at(recovered: &Recovered, index: Index) -> Result<Entry, String> {
    if let Some(entry) = recovered.tail.iter().find(|entry| entry.position.index == index) {
        return Ok(entry.clone());
    }
    let base = recovered.snapshot.map_or(Index(0), |snapshot| snapshot.position.index);
    let is_live = base < index && index <= sealed_through(recovered);
    let segment = recovered.sealed.iter().rev().find(|segment| is_live && segment.holds(index));
    segment
        .ok_or("the log has neither that entry nor a snapshot")?
        .entry(index)
        .map_err(|error| chain(&error))
}

/// Checks the node's initial members and limits against those in its log. A joining node specifies neither, and with dynamic
/// membership the limits need not be repeated.
fn belongs(
    options: &NodeOptions,
    initial_members: Option<&BTreeSet<NodeId>>,
    limits: &Limits,
) -> Result<(), StartError> {
    let Some(asked) = options.initial_members() else { return Ok(()) };
    let asked_limits = &options.config.limits;
    let unsaid = initial_members.is_none() && *asked_limits == Limits::default();
    let initial_members = initial_members.unwrap_or(&asked);
    if asked != *initial_members || asked_limits != limits && !unsaid {
        return Err(StartError::OtherTerms {
            ours: terms(initial_members, limits),
            asked: terms(&asked, asked_limits),
        });
    }
    Ok(())
}

fn terms(voters: &BTreeSet<NodeId>, limits: &Limits) -> String {
    let ids: Vec<String> = voters.iter().map(ToString::to_string).collect();
    format!(
        "nodes {}, keys to {} bytes, values to {} bytes, {} sessions for {} ms, window {}",
        ids.join(" "),
        limits.key_bytes,
        limits.value_bytes,
        limits.sessions,
        limits.session_ttl_ms,
        limits.window
    )
}

fn hello<F: Fs>(
    options: &NodeOptions,
    wal: &Wal<F>,
    boot: u64,
    begun: &Bootstrap,
    limits: &Limits,
) -> Result<Hello, StartError> {
    Ok(Hello {
        protocol_min: Version::V1,
        protocol_max: options.max_protocol,
        features: 0,
        cluster: begun.cluster,
        node: NodeId(options.config.id),
        disk: wal.disk_id(),
        boot,
        group: 0,
        bootstrap: *blake3::hash(&begun.entry().map_err(no_bootstrap)?.payload).as_bytes(),
        terms: terms(&begun.voters, limits),
    })
}

fn raft_config(
    options: &NodeOptions,
    limits: &Limits,
    sizes: &Sizes,
    (disk, start): (DiskId, Start),
    seed: u64,
) -> Config {
    let config = &options.config;
    let (heartbeat_ticks, election_min, election_max) = config.timing.ticks();
    Config {
        id: NodeId(config.id),
        disk,
        start,
        max_protocol: options.max_protocol, // at most the newest
        addresses: options.members(),
        tick_ms: TICK.as_millis() as u64,
        election_ticks: (election_min, election_max),
        startup_wait_ticks: ticks(options.startup_wait),
        wait_unit_ticks: options.wait_unit_ticks(),
        heartbeat_ticks,
        append_bytes_max: sizes.append_bytes,
        append_entries_max: sizes.append_entries,
        inflight_appends_max: sizes.inflight_appends,
        inflight_bytes_max: sizes.inflight_bytes,
        uncommitted_bytes_max: sizes.uncommitted_bytes,
        log_bytes_max: config.max_raft_state.map(|bound| bound.saturating_mul(2)),
        payload_max: payload_max(limits),
        tail_bytes: sizes.tail_bytes,
        seed,
    }
}

fn raft(
    config: Config,
    recovered: Recovered,
    membership: Voters,
    configurations: Vec<(Index, Arc<Configuration>)>,
) -> Result<Raft, StartError> {
    let sealed_through = sealed_through(&recovered);
    let restored = Restored {
        hard_state: recovered.hard_state,
        snapshot: recovered.snapshot,
        membership,
        configurations,
        log: recovered.log,
        tail: recovered.tail,
        sealed_through,
    };
    Raft::new(config, restored).map_err(|error| StartError::Core(chain(&error)))
}

/// The last index that is only in sealed segments: the one before the in-memory tail.
fn sealed_through(recovered: &Recovered) -> Index {
    recovered.tail.first().map_or(recovered.last.index, |first| entry::first_index(first).prev())
}

/// The random numbers of one run.
struct Drawn {
    /// For election timeouts.
    seed: u64,
    process: u64,
    cluster_id: ClusterUuid,
}

impl Drawn {
    fn new(entropy: [u8; 16], id: u64) -> Self {
        let digest = *blake3::Hasher::new().update(&entropy).update(&id.to_le_bytes()).finalize().as_bytes();
        let number =
            |from| digest.iter().skip(from).take(8).fold(0, |number, byte| number << 8 | u64::from(*byte));
        Self {
            seed: number(0),
            process: number(8),
            cluster_id: ClusterUuid::from_bytes(std::array::from_fn(|at| digest[16 + at])),
        }
    }
}
