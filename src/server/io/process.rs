//! The list of the maps that are open in this process, which [divide](crate::replica::tables::memory) its memory and
//! its file descriptors among them.
//!
//! Each map has a [`ProcessRegistration`], through which its replica reports what the map uses. After each report, and
//! when a map closes, every map's *share*, the part that it may use, is computed anew. A map whose share has changed is
//! woken up through its inbox, and learns the new share with its next report.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rustix::process::{Resource, getrlimit};

use super::inbox::InboxLane;
use crate::replica::effects::{ReplicaInput, UsageResponse};
use crate::replica::tables::memory::{
    MapUsage, MemoryShortage, MemorySource, ProcessLimits, ProcessShare, ProcessUsage,
};
use crate::server::io::memory;
use crate::server::io::node_state::{SharedNodeState, lock};

/// The pause between two checks of an open that waits for descriptors.
const DESCRIPTOR_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most such pauses, which amount to ten seconds. A merge may be long, or may never succeed.
const DESCRIPTOR_POLLS_MAX: u32 = 1_000;

/// One map's entry in the list.
struct OpenMap {
    /// Identifies the map within this process.
    number: u64,
    /// Whether the map has a memory limit of its own, or uses the memory of the process.
    source: MemorySource,
    /// Whether other processes can reach the map.
    has_socket: bool,
    /// What the map has last reported.
    usage: MapUsage,
    /// The share that the map was last told, or was woken up to ask for.
    share: ProcessShare,
    /// The node to wake up. Empty while the map is being opened.
    node: Weak<SharedNodeState>,
}

/// The list of one process's maps.
struct OpenMaps {
    /// The process that created the list. After a fork, it differs from the child's id.
    pid: u32,
    list: Mutex<Vec<OpenMap>>,
}

impl OpenMaps {
    /// Returns the list of this process, and creates it at the first call.
    ///
    /// A forked child gets a new list. The child runs none of its parent's maps, and the parent's list may be locked by
    /// a thread that does not exist in the child.
    fn of_this_process() -> Arc<Self> {
        static CURRENT: ArcSwapOption<OpenMaps> = ArcSwapOption::const_empty();
        let pid = std::process::id();
        let new = Arc::new(Self { pid, list: Mutex::default() });

        // Install the new list unless this process has one. `rcu` returns the value from before the update.
        let is_own = |maps: &Arc<Self>| maps.pid == pid;
        let before = CURRENT.rcu(|current| current.clone().filter(is_own).or_else(|| Some(new.clone())));
        before.filter(is_own).unwrap_or(new)
    }
}

/// Keeps a map in the list of its process until dropped.
pub struct ProcessRegistration {
    number: u64,
    maps: Arc<OpenMaps>,
}

impl ProcessRegistration {
    /// Adds a map to the list, with no usage yet.
    pub(crate) fn new(source: MemorySource, has_socket: bool) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let maps = OpenMaps::of_this_process();

        let usage = MapUsage::default();
        lock(&maps.list).push(OpenMap {
            number,
            source,
            has_socket,
            usage,
            share: ProcessShare::WHOLE,
            node: Weak::new(),
        });
        Self { number, maps }
    }

    /// Checks that the maps of this process fit into `memory_bytes`. See [`ProcessUsage::check_maps_fit`].
    pub(crate) fn check_maps_fit(&self, memory_bytes: u64) -> Result<(), MemoryShortage> {
        total_usage(&lock(&self.maps.list)).check_maps_fit(memory_bytes, memory::private_map_stack_bytes())
    }

    /// Sets the node that is woken up when this map's share changes.
    pub(crate) fn attach(&self, node: &Arc<SharedNodeState>) {
        if let Some(own) = lock(&self.maps.list).iter_mut().find(|map| map.number == self.number) {
            own.node = Arc::downgrade(node);
        }
    }

    /// Records what this map uses, and wakes up the other maps whose shares change as a result. Returns this map's
    /// share.
    pub(crate) fn report(&self, usage: MapUsage) -> UsageResponse {
        let mut maps = lock(&self.maps.list);
        let Some(at) = maps.iter().position(|map| map.number == self.number) else {
            return UsageResponse::ALONE;
        };

        maps[at].usage = usage;
        let (total, changed) = update_shares(&mut maps, self.number);
        let response =
            UsageResponse { share: maps[at].share, others_bytes: total.others_bytes(maps[at].source, usage) };

        drop(maps);
        wake_up(changed);
        response
    }
}

impl Drop for ProcessRegistration {
    fn drop(&mut self) {
        // In a forked child the list may be locked by a thread that does not exist there.
        if self.maps.pid != std::process::id() {
            return;
        }

        let mut maps = lock(&self.maps.list);
        maps.retain(|map| map.number != self.number);
        let (_, changed) = update_shares(&mut maps, self.number);
        drop(maps);
        wake_up(changed);
    }
}

fn total_usage(maps: &[OpenMap]) -> ProcessUsage {
    let mut total = ProcessUsage::default();
    for map in maps {
        total.add(map.source, map.usage);
        total.maps_with_sockets += u64::from(map.has_socket);
    }
    total
}

/// Recomputes the share of every map. Returns the total usage, and the nodes whose shares have changed, except for the
/// map with the number `caller`.
fn update_shares(maps: &mut [OpenMap], caller: u64) -> (ProcessUsage, Vec<Weak<SharedNodeState>>) {
    let total = total_usage(maps);

    // Only tables keep many files open, so the limit on descriptors matters only if a map has tables.
    let has_tables = maps.iter().any(|map| map.usage.has_tables);
    let open_files = if has_tables { getrlimit(Resource::Nofile).current } else { None };
    let limits = ProcessLimits { open_files, stack_bytes_per_map: memory::private_map_stack_bytes() };

    // The maps that divide the process's memory all report the same size of it, or 0 before their first report.
    let shared = maps.iter().filter(|map| map.source == MemorySource::Shared);
    let memory_bytes = shared.map(|map| map.usage.memory_bytes).max().unwrap_or(0);
    let common = total.common_share(memory_bytes, limits);

    let mut changed = Vec::new();
    for map in maps {
        let share = map.usage.share(map.source, common);
        let has_changed = map.share != share;
        map.share = share;
        if has_changed && map.number != caller {
            changed.push(map.node.clone());
        }
    }

    (total, changed)
}

/// Tells each node that its share has changed.
fn wake_up(nodes: Vec<Weak<SharedNodeState>>) {
    for node in nodes.iter().filter_map(Weak::upgrade) {
        let _stopping = node.inbox.push(InboxLane::Internal, ReplicaInput::ProcessShareChanged);
    }
}

/// Waits before an open, while the other maps hold the descriptors that it needs, and merge their tables to free them.
/// Each open lowers the shares of the others, so a program that opens many maps would otherwise outrun those merges.
pub(crate) async fn wait_for_merges_to_free_descriptors() {
    let Some(open_files) = getrlimit(Resource::Nofile).current else { return };
    let maps = OpenMaps::of_this_process();

    for _ in 0..DESCRIPTOR_POLLS_MAX {
        if !total_usage(&lock(&maps.list)).awaits_descriptors_from_merges(open_files) {
            return;
        }
        tokio::time::sleep(DESCRIPTOR_POLL_INTERVAL).await;
    }
}

/// Returns whether the process lacks the two descriptors that it takes to create a file and sync its directory. Opening
/// a pipe tests for exactly two.
pub(super) fn lacks_descriptors() -> bool {
    raftmap_process::without_forks(|| std::io::pipe().is_err())
}
