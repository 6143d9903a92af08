//! The open maps of this process, which [share](crate::node::core::tables::memory) its memory and its descriptors.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwapOption;
use rustix::process::{Resource, getrlimit};

use super::inbox::InboxLane;
use crate::node::core::effects::{ReplicaInput, UsageResponse};
use crate::node::core::tables::memory::{
    MapUsage, MemoryShortage, MemorySource, ProcessLimits, ProcessShare, ProcessUsage,
};
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::node::start::memory;

struct OpenMap {
    number: u64,
    source: MemorySource,
    usage: MapUsage,
    /// What it was last told, or woken up for.
    share: ProcessShare,
    node: Weak<SharedNodeState>,
}

struct OpenMaps {
    pid: u32,
    list: Mutex<Vec<OpenMap>>,
}

impl OpenMaps {
    /// A forked child begins a list of its own. It runs none of its parent's maps, and their list may be locked for good.
    fn of_this_process() -> Arc<Self> {
        static CURRENT: ArcSwapOption<OpenMaps> = ArcSwapOption::const_empty();
        let pid = std::process::id();
        let new = Arc::new(Self { pid, list: Mutex::default() });
        let is_own = |maps: &Arc<Self>| maps.pid == pid;
        let before = CURRENT.rcu(|current| current.clone().filter(is_own).or_else(|| Some(new.clone())));
        before.filter(is_own).unwrap_or(new)
    }
}

/// A map's entry among those of its process, until this is dropped.
pub struct ProcessRegistration {
    number: u64,
    maps: Arc<OpenMaps>,
}

impl ProcessRegistration {
    pub(in crate::node) fn new(source: MemorySource) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let maps = OpenMaps::of_this_process();
        let usage = MapUsage::default();
        lock(&maps.list).push(OpenMap {
            number,
            source,
            usage,
            share: ProcessShare::WHOLE,
            node: Weak::new(),
        });
        Self { number, maps }
    }

    /// See [`ProcessUsage::check_maps_fit`].
    pub(in crate::node) fn check_maps_fit(&self, memory_bytes: u64) -> Result<(), MemoryShortage> {
        total_usage(&lock(&self.maps.list)).check_maps_fit(memory_bytes, memory::private_map_stack_bytes())
    }

    /// From now on `node` is woken up when its share changes.
    pub(in crate::node) fn attach(&self, node: &Arc<SharedNodeState>) {
        if let Some(own) = lock(&self.maps.list).iter_mut().find(|map| map.number == self.number) {
            own.node = Arc::downgrade(node);
        }
    }

    /// Records what this map takes, and wakes up the others whose shares that changes.
    pub(in crate::node) fn report(&self, usage: MapUsage) -> UsageResponse {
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
    }
    total
}

/// Returns the sums, and the nodes besides `caller` whose shares have changed.
fn update_shares(maps: &mut [OpenMap], caller: u64) -> (ProcessUsage, Vec<Weak<SharedNodeState>>) {
    let total = total_usage(maps);
    let limits = ProcessLimits {
        open_files: maps
            .iter()
            .any(|map| map.usage.has_tables)
            .then(|| getrlimit(Resource::Nofile).current)
            .flatten(),
        stack_bytes_per_map: memory::private_map_stack_bytes(),
    };
    // They all have found the same limit, but for those that have not reported yet.
    let shared = maps.iter().filter(|map| map.source == MemorySource::Shared);
    let common = total.common_share(shared.map(|map| map.usage.memory_bytes).max().unwrap_or(0), limits);
    let mut changed = Vec::new();
    for map in maps {
        let share = map.usage.share(map.source, common);
        if std::mem::replace(&mut map.share, share) != share && map.number != caller {
            changed.push(map.node.clone());
        }
    }
    (total, changed)
}

fn wake_up(nodes: Vec<Weak<SharedNodeState>>) {
    for node in nodes.iter().filter_map(Weak::upgrade) {
        let _stopping = node.inbox.push(InboxLane::Internal, ReplicaInput::ProcessShareChanged);
    }
}

/// Whether the process lacks the two descriptors with which a file is created and its directory is synced.
pub(super) fn lacks_descriptors() -> bool {
    raftmap_process::without_forks(|| std::io::pipe().is_err())
}
