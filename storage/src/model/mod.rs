//! An in-memory disk with fault injection: it loses, keeps and tears unsynced writes, fails calls, runs full and flips bits. For
//! tests, fuzzing and the simulator; needs the feature `model`, so it is never in a release.
//!
//! A [`ModelFs`] is a handle; clones share the disk. Crashes do not modify it: [`ModelFs::fork_after_process_kill`], [`ModelFs::fork_after_power_cut`] and
//! [`ModelFs::power_cut_outcomes`] return new disks in the post-crash state, with all locks free, no faults scheduled and the call count at 0.
//! So one run can be crashed at each of its calls: see [`ModelFs::record_states`].
//!
//! Assumptions: a 512-byte sector is written atomically (unless tearing is requested) and does not affect its neighbours; a
//! completed sync is durable. Names, lengths and sectors survive or are lost independently of each other.

mod calls;
mod crash;
mod disk;
mod fault;
mod image;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use crash::PowerCutEffect;
use crash::UnsyncedItems;
pub use disk::SECTOR_BYTES;
use disk::{InodeId, ModelDisk, ModelInode};
use fault::ScheduledFsFaults;
pub use fault::{FaultEffect, FsOperation, ScheduledFsFault};

use crate::random::SplitMix64;

/// Limit on the recorded faulted calls, since a lasting fault fires indefinitely.
const RECORDED_FAULTS_MAX: usize = 64;

/// A handle on a model disk.
#[derive(Clone, Debug)]
pub struct ModelFs {
    state: Arc<Mutex<ModelFsState>>,
}

/// An open file.
#[derive(Debug)]
pub struct ModelFile {
    fs: ModelFs,
    inode: InodeId,
    path: PathBuf,
    writable: bool,
    /// Keeps the inode alive after its last name is unlinked.
    _open: Arc<()>,
}

/// A file without its final name; unlinked when dropped.
#[derive(Debug)]
pub struct ModelTempFile {
    file: ModelFile,
    persisted: bool,
}

/// A held lock; free again when dropped.
#[derive(Debug)]
pub struct ModelLock {
    fs: ModelFs,
    dir: PathBuf,
}

/// One traced call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedFsCall {
    /// The call's number, from 1.
    pub number: u64,
    /// Its kind.
    pub op: FsOperation,
    /// The file or directory.
    pub path: PathBuf,
    /// For reads and writes: where and how much.
    pub range: Option<(u64, usize)>,
    /// The fault injected into the call, if any.
    pub effect: Option<FaultEffect>,
}

#[derive(Debug)]
struct ModelFsState {
    disk: ModelDisk,
    plan: ScheduledFsFaults,
    random: SplitMix64,
    quota: Option<u64>,
    /// A write hit the quota since the last `take_quota_hit`.
    quota_hit: bool,
    locked: BTreeSet<PathBuf>,
    calls: u64,
    counts: BTreeMap<FsOperation, u64>,
    temps: u64,
    injected: Vec<(FsOperation, FaultEffect)>,
    trace: Option<Vec<TracedFsCall>>,
    states: Option<Vec<(u64, ModelDisk)>>,
    hook: Option<AfterCallHook>,
    has_page_cache: bool,
}

/// See [`ModelFs::after_each_call`].
struct AfterCallHook(Box<dyn FnMut(FsOperation) + Send>);

impl std::fmt::Debug for AfterCallHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hook")
    }
}

impl ModelFs {
    /// An empty disk. The seed decides entropy, and how far failing writes get.
    pub fn new(seed: u64) -> Self {
        Self::from_disk(ModelDisk::default(), SplitMix64(seed), None)
    }

    fn from_disk(mut disk: ModelDisk, random: SplitMix64, quota: Option<u64>) -> Self {
        // The files that are open on the disk from which this one was copied are not open here.
        for inode in disk.inodes.values_mut() {
            inode.open = Arc::default();
        }
        let state = ModelFsState {
            disk,
            plan: ScheduledFsFaults::default(),
            random,
            quota,
            quota_hit: false,
            locked: BTreeSet::new(),
            calls: 0,
            counts: BTreeMap::new(),
            temps: 0,
            injected: Vec::new(),
            trace: None,
            states: None,
            hook: None,
            has_page_cache: false,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Lets reads that must not wait find the bytes at two offsets in three, and lets reads be announced.
    #[doc(hidden)]
    pub fn enable_page_cache(&self) {
        self.state().has_page_cache = true;
    }

    fn state(&self) -> MutexGuard<'_, ModelFsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A new disk whose content is `change` applied to this disk's.
    fn fork(&self, change: impl FnOnce(&ModelDisk, &mut SplitMix64) -> ModelDisk) -> Self {
        let mut state = self.state();
        let mut random = SplitMix64(state.random.draw());
        let disk = change(&state.disk, &mut random);
        Self::from_disk(disk, random, state.quota)
    }

    /// The process is killed: the cache survives with all that was never synced, temporary files stay, locks
    /// are free.
    pub fn fork_after_process_kill(&self) -> Self {
        self.fork(|disk, _| disk.clone())
    }

    /// As [`ModelFs::fork_after_process_kill`], and the clean pages of some files are evicted from the cache: where a failed sync dropped bytes,
    /// readers now see what the disk holds.
    pub fn fork_after_kill_evicting_clean_pages(&self) -> Self {
        self.fork(|disk, random| {
            let mut disk = disk.clone();
            disk.evict_some(random);
            disk
        })
    }

    /// The power is cut.
    pub fn fork_after_power_cut(&self, cut: PowerCutEffect) -> Self {
        self.fork(|disk, _| UnsyncedItems::of(disk).disk_after_power_cut(disk, cut))
    }

    /// The outcomes of a power cut: all of them if there are at most `bound`. Otherwise `bound` outcomes: lose everything, keep
    /// everything, and a sample chosen by `seed`.
    pub fn power_cut_outcomes(&self, bound: u64, seed: u64) -> impl Iterator<Item = Self> + use<> {
        let disk = self.state().disk.clone();
        let items = UnsyncedItems::of(&disk);
        let outcomes = items.power_cut_outcome_count();
        let mut random = SplitMix64(seed);
        let this = self.clone();
        (0..outcomes.min(bound)).map(move |number| {
            let after = match number {
                number if outcomes <= bound => items.disk_for_power_cut_outcome(&disk, number),
                0 => items.disk_after_power_cut(&disk, PowerCutEffect::LoseAll),
                1 => items.disk_after_power_cut(&disk, PowerCutEffect::KeepAll),
                _ => items.disk_after_power_cut(&disk, PowerCutEffect::Some(random.draw())),
            };
            this.fork(|_, _| after)
        })
    }

    /// How many outcomes a power cut may have now; saturates.
    pub fn power_cut_outcome_count(&self) -> u64 {
        UnsyncedItems::of(&self.state().disk).power_cut_outcome_count()
    }

    /// From now on, records a copy of the disk (a "photo") after each call that changes it.
    pub fn record_states(&self) {
        let mut state = self.state();
        state.states = Some(vec![(state.calls, state.disk.clone())]);
    }

    /// Stops recording and returns the copies, oldest first, each with the number of calls made by then. The first copy is the
    /// disk at [`ModelFs::record_states`].
    pub fn take_recorded_states(&self) -> Vec<(u64, Self)> {
        let mut state = self.state();
        let quota = state.quota;
        let states = state.states.take().unwrap_or_default();
        let random = &mut state.random;
        states
            .into_iter()
            .map(|(call, disk)| (call, Self::from_disk(disk, SplitMix64(random.draw()), quota)))
            .collect()
    }

    /// From now on, runs `hook` before each call returns. It may use the disk, as another thread would between two calls of this
    /// one; its own calls do not run it.
    pub fn after_each_call(&self, hook: impl FnMut(FsOperation) + Send + 'static) {
        let _earlier = self.state().hook.replace(AfterCallHook(Box::new(hook)));
    }

    /// Schedules a fault.
    pub fn schedule_fault(&self, fault: ScheduledFsFault) {
        self.state().plan.add(fault);
    }

    /// Schedules one fault for the call that follows `after` more calls of any kind.
    pub fn fail_nth(&self, after: u64, effect: FaultEffect) {
        self.schedule_fault(ScheduledFsFault { on: None, after, effect, lasting: false });
    }

    /// Runs `work` with these faults in place of the scheduled ones, which count none of its calls.
    pub fn with_faults<T>(
        &self,
        faults: impl IntoIterator<Item = ScheduledFsFault>,
        work: impl FnOnce() -> T,
    ) -> T {
        let scheduled = std::mem::take(&mut self.state().plan);
        for fault in faults {
            self.schedule_fault(fault);
        }
        let result = work();
        self.state().plan = scheduled;
        result
    }

    /// Cancels all scheduled faults.
    pub fn heal(&self) {
        self.state().plan.clear();
    }

    /// The calls that were faulted since this was last called; only the first 64.
    pub fn take_injected_faults(&self) -> Vec<(FsOperation, FaultEffect)> {
        std::mem::take(&mut self.state().injected)
    }

    /// Limits the total size of all files; `None` for no limit.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.state().quota = bytes;
    }

    /// Whether a write hit the quota since this was last called.
    pub fn take_quota_hit(&self) -> bool {
        std::mem::take(&mut self.state().quota_hit)
    }

    /// Whether no fault is scheduled and no quota is set.
    pub fn is_fault_free(&self) -> bool {
        let state = self.state();
        state.plan.is_empty() && state.quota.is_none()
    }

    /// Calls made so far.
    pub fn total_call_count(&self) -> u64 {
        self.state().calls
    }

    /// Calls of one kind made so far.
    pub fn call_count_of(&self, op: FsOperation) -> u64 {
        self.state().counts.get(&op).copied().unwrap_or(0)
    }

    /// Bytes of all files.
    pub fn used(&self) -> u64 {
        self.state().disk.used()
    }

    /// For each file that `which` selects and that has any, the bytes that are visible but not durable: from the first such byte
    /// to the last, without the synced sectors in between.
    pub fn unsynced_bytes_per_file(&self, which: impl Fn(&Path) -> bool) -> Vec<Vec<u8>> {
        let state = self.state();
        let files = state
            .disk
            .names
            .iter()
            .filter_map(|(path, name)| Some((path, state.disk.inodes.get(&name.current?)?)));
        let dirty = files.filter(|(path, inode)| inode.has_unsynced() && which(path));
        dirty.map(|(_, inode)| inode.only_unsynced_bytes()).filter(|bytes| !bytes.is_empty()).collect()
    }

    /// From now on, records calls for [`ModelFs::trace`].
    pub fn keep_trace(&self) {
        self.state().trace = Some(Vec::new());
    }

    /// The calls since [`ModelFs::keep_trace`].
    pub fn trace(&self) -> Vec<TracedFsCall> {
        self.state().trace.clone().unwrap_or_default()
    }

    /// A hash that is equal for disks with the same content and the same possible crash outcomes.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.state().disk.fingerprint()
    }

    /// Paths of all files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        let state = self.state();
        let there = state.disk.names.iter().filter(|(_, name)| name.current.is_some());
        there.map(|(path, _)| path.clone()).collect()
    }

    /// A file's bytes as readers see them. Not counted as a call.
    pub fn peek(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        state.disk.inodes.get(&state.disk.find(path)?).map(|inode| inode.cached.to_vec())
    }

    /// Puts a file on the disk, durable at once, with its directory. Not counted as a call.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        let mut state = self.state();
        if let Some(parent) = path.parent() {
            state.disk.directories.insert(parent.to_path_buf());
        }
        state.disk.put(path, bytes);
    }

    /// Takes a file off the disk, durably. Not counted as a call.
    pub fn delete(&self, path: &Path) {
        self.state().disk.names.remove(path);
    }

    /// Flips one bit, in the cache and on the disk. Returns whether the bit exists.
    pub fn flip(&self, path: &Path, byte: usize, bit: u8) -> bool {
        self.damage(path, |bytes| {
            let byte = bytes.get_mut(byte);
            byte.map(|byte| *byte ^= 1 << (bit % 8)).is_some()
        })
    }

    /// Flips one bit on the disk only: readers see it once the page is evicted. Returns whether the bit exists.
    pub fn flip_bit_behind_cache(&self, path: &Path, byte: usize, bit: u8) -> bool {
        let mut state = self.state();
        let inode = state.disk.find(path);
        let inode = inode.and_then(|inode| state.disk.inodes.get_mut(&inode));
        inode.is_some_and(|inode| inode.flip_bit_behind_cache(byte, bit))
    }

    /// Changes a file's bytes directly, in the cache and on the disk. Returns `false` if the file does not exist.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let mut state = self.state();
        let Some(inode) = state.disk.find(path) else { return false };
        let Some(inode) = state.disk.inodes.get_mut(&inode) else { return false };
        let mut bytes = inode.cached.to_vec();
        let changed = change(&mut bytes);
        inode.replace(bytes);
        changed
    }

    /// From now on reading this sector of the file is an error.
    pub fn make_unreadable(&self, path: &Path, sector: u64) {
        let mut state = self.state();
        let inode = state.disk.find(path);
        if let Some(inode) = inode.and_then(|inode| state.disk.inodes.get_mut(&inode)) {
            inode.unreadable.insert(sector);
        }
    }

    /// Counts a call, picks the fault that is due for it, if any, and runs it.
    fn run_call_with_fault_injection<T>(
        &self,
        op: FsOperation,
        path: &Path,
        range: Option<(u64, usize)>,
        act: impl FnOnce(&mut ModelFsState, Option<FaultEffect>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state();
        state.calls += 1;
        *state.counts.entry(op).or_default() += 1;
        let effect = state.plan.next_effect(op);
        if state.injected.len() < RECORDED_FAULTS_MAX {
            state.injected.extend(effect.map(|effect| (op, effect)));
        }
        let number = state.calls;
        if let Some(trace) = &mut state.trace {
            trace.push(TracedFsCall { number, op, path: path.to_path_buf(), range, effect });
        }
        let result = act(&mut state, effect);
        let ModelFsState { disk, states, .. } = &mut *state;
        if let Some(states) = states.as_mut()
            && op.affects_crash_state()
        {
            states.push((number, disk.clone()));
        }
        if let Some(mut hook) = state.hook.take() {
            drop(state);
            hook.0(op);
            self.state().hook = Some(hook);
        }
        result
    }
}

impl ModelFsState {
    fn file(&mut self, fs: &ModelFs, inode: InodeId, path: &Path, writable: bool) -> io::Result<ModelFile> {
        let open = self.inode(inode)?.open.clone();
        Ok(ModelFile { fs: fs.clone(), inode, path: path.to_path_buf(), writable, _open: open })
    }

    fn inode(&mut self, inode: InodeId) -> io::Result<&mut ModelInode> {
        self.disk.inodes.get_mut(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// How much of a file may be written at `offset` before the quota is met.
    fn room_under_quota(&self, inode: InodeId, offset: u64) -> u64 {
        let Some(quota) = self.quota else { return u64::MAX };
        let length = self.disk.inodes.get(&inode).map_or(0, |inode| inode.cached.len() as u64);
        (length + quota.saturating_sub(self.disk.used())).saturating_sub(offset)
    }

    fn write(
        &mut self,
        inode: InodeId,
        bytes: &[u8],
        offset: u64,
        effect: Option<FaultEffect>,
    ) -> io::Result<usize> {
        let part = |length: usize, random: &mut SplitMix64| random.below(length as u64) as usize;
        let room = self.room_under_quota(inode, offset).min(bytes.len() as u64) as usize;
        self.quota_hit |= room < bytes.len();
        let (length, error) = match effect {
            Some(effect @ (FaultEffect::Eio | FaultEffect::Enospc)) => {
                (part(bytes.len(), &mut self.random), Some(effect.error()))
            }
            Some(FaultEffect::Short) => (part(bytes.len(), &mut self.random).max(1).min(room), None),
            Some(FaultEffect::SyncDropped | FaultEffect::SyncDroppedSome(_) | FaultEffect::SyncKept)
            | Some(FaultEffect::SyncLied(_) | FaultEffect::SyncStrayed(_) | FaultEffect::Misread(_))
            | None => (room, None),
        };
        self.inode(inode)?.write(bytes.get(..length).unwrap_or(bytes), offset as usize);
        match error {
            Some(error) => Err(error),
            None if length == 0 && !bytes.is_empty() => Err(FaultEffect::Enospc.error()),
            None => Ok(length),
        }
    }
}
