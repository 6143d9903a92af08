//! An in-memory file system with fault injection, for tests, fuzzing and the simulator. It needs the feature `model`,
//! and so is never part of a release.
//!
//! [`ModelFs`] implements the same traits as the real file system, so the production code runs on it unchanged. For
//! every file and every name, it tracks what readers see in the page cache and what has reached the disk. It can lose,
//! keep and tear unsynced writes, fail calls, run full, and flip bits. All randomness comes from seeds, so every run
//! can be repeated.
//!
//! A crash does not modify a disk. Instead, it *forks* a new disk in the state after the crash, on which all locks are
//! free, no faults are scheduled, and the call count is 0. A single run can therefore be crashed at each of its calls:
//!
//! 1. Call [`ModelFs::record_states`], and run the code under test.
//! 2. Get a copy of the disk after each change from [`ModelFs::take_recorded_states`].
//! 3. Crash each copy with [`ModelFs::fork_after_process_kill`], [`ModelFs::fork_after_power_cut`] or
//!    [`ModelFs::power_cut_outcomes`].
//! 4. Run recovery on each crashed disk, and check the result.
//!
//! The model assumes that a sector of 512 bytes is written atomically (unless tearing is requested) and does not affect
//! its neighbours, and that a completed sync is durable. Unsynced names, lengths and sectors survive or are lost
//! independently of each other.

mod calls;
mod crash;
mod disk;
mod fault;
mod hidden;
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

/// The maximum number of injected faults that are recorded. A limit is needed because a lasting fault fires
/// indefinitely.
const RECORDED_FAULTS_MAX: usize = 64;

/// A handle on a model disk. Clones share the disk.
#[derive(Clone, Debug)]
pub struct ModelFs {
    state: Arc<Mutex<ModelFsState>>,
}

/// An open file on a model disk.
#[derive(Debug)]
pub struct ModelFile {
    fs: ModelFs,
    inode: InodeId,
    /// The path under which the file was opened, for the trace.
    path: PathBuf,
    writable: bool,
    /// Keeps the inode alive after its last name is unlinked.
    _open: Arc<()>,
}

/// A temporary file, which is unlinked when it is dropped without having been renamed.
#[derive(Debug)]
pub struct ModelTempFile {
    file: ModelFile,
    /// Whether the file has been renamed to its final name.
    persisted: bool,
}

/// A lock on a directory, which is released when this value is dropped.
#[derive(Debug)]
pub struct ModelLock {
    fs: ModelFs,
    dir: PathBuf,
}

/// One file system call, as recorded by [`ModelFs::keep_trace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedFsCall {
    /// The call's number, counted from 1.
    pub number: u64,
    /// The kind of call.
    pub op: FsOperation,
    /// The file or directory on which the call was made.
    pub path: PathBuf,
    /// The offset and the length of a read or a write. `None` for other calls.
    pub range: Option<(u64, usize)>,
    /// The fault injected into the call, if any.
    pub effect: Option<FaultEffect>,
}

/// The state that the clones of a [`ModelFs`] share.
#[derive(Debug)]
struct ModelFsState {
    disk: ModelDisk,
    /// The faults that are scheduled for future calls.
    plan: ScheduledFsFaults,
    /// The source of entropy, of the outcomes of failing calls, and of the seeds of forks.
    random: SplitMix64,
    /// The limit on the total size of all files, in bytes.
    quota: Option<u64>,
    /// The size that the disk reports. With `None`, that is the quota.
    size: Option<u64>,
    /// Whether a write has hit the quota since the last [`ModelFs::take_quota_hit`].
    quota_hit: bool,
    /// The directories that are locked.
    locked: BTreeSet<PathBuf>,
    /// The number of calls so far.
    calls: u64,
    /// The number of calls of each kind so far.
    counts: BTreeMap<FsOperation, u64>,
    /// The number in the name of the latest temporary file.
    temps: u64,
    /// The faults injected since the last [`ModelFs::take_injected_faults`].
    injected: Vec<(FsOperation, FaultEffect)>,
    /// The calls since [`ModelFs::keep_trace`], or `None` if tracing is off.
    trace: Option<Vec<TracedFsCall>>,
    /// The copies of the disk since [`ModelFs::record_states`], each with the number of calls made by then. `None` if
    /// recording is off.
    states: Option<Vec<(u64, ModelDisk)>>,
    hook: Option<AfterCallHook>,
    /// Whether [`ModelFs::enable_page_cache`] was called.
    has_page_cache: bool,
    /// `Some` after [`ModelFs::hide_space_as_xfs`].
    hidden: Option<hidden::HiddenSpace>,
}

/// A function that runs at the end of each call. See [`ModelFs::after_each_call`].
struct AfterCallHook(Box<dyn FnMut(FsOperation) + Send>);

impl std::fmt::Debug for AfterCallHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hook")
    }
}

impl ModelFs {
    /// Creates an empty disk. `seed` determines the entropy that it returns, and how far failing writes get.
    pub fn new(seed: u64) -> Self {
        let mut disk = ModelDisk::default();
        disk.id = seed;
        Self::from_disk(disk, SplitMix64(seed), None)
    }

    /// Wraps `disk` in a new file system that has no open files, no locks, no scheduled faults and no calls counted.
    fn from_disk(mut disk: ModelDisk, random: SplitMix64, quota: Option<u64>) -> Self {
        // `disk` may be a copy. The files that are open on the original are not open here.
        for inode in disk.inodes.values_mut() {
            inode.open = Arc::default();
        }

        let state = ModelFsState {
            disk,
            plan: ScheduledFsFaults::default(),
            random,
            quota,
            size: None,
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
            hidden: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Enables the reads that must not wait for the disk. They then find their bytes cached at two offsets in three,
    /// and reads can be announced.
    #[doc(hidden)]
    pub fn enable_page_cache(&self) {
        self.state().has_page_cache = true;
    }

    fn state(&self) -> MutexGuard<'_, ModelFsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a new file system whose disk `change` derives from this one. The fork inherits the quota and any hidden space, and draws its
    /// seed from this file system.
    fn fork(&self, change: impl FnOnce(&ModelDisk, &mut SplitMix64) -> ModelDisk) -> Self {
        let mut state = self.state();
        let mut random = SplitMix64(state.random.draw());
        let disk = change(&state.disk, &mut random);
        let fork = Self::from_disk(disk, random, state.quota);
        fork.state().size = state.size;
        fork.state().hidden = state.hidden;
        fork
    }

    /// Returns the disk as it would be after the process is killed. The page cache survives with all unsynced data,
    /// temporary files stay, and locks are free.
    pub fn fork_after_process_kill(&self) -> Self {
        self.fork(|disk, _| disk.clone())
    }

    /// Like [`ModelFs::fork_after_process_kill`], but also evicts the clean pages of some files from the cache. Where a
    /// failed sync has dropped bytes, readers then see what the disk really holds.
    pub fn fork_after_kill_evicting_clean_pages(&self) -> Self {
        self.fork(|disk, random| {
            let mut disk = disk.clone();
            disk.evict_some(random);
            disk
        })
    }

    /// Returns the disk as it would be after a power cut. `cut` decides which unsynced changes survive.
    pub fn fork_after_power_cut(&self, cut: PowerCutEffect) -> Self {
        self.fork(|disk, _| UnsyncedItems::of(disk).disk_after_power_cut(disk, cut))
    }

    /// Yields the disks that a power cut could leave, at most `bound` of them. If there are more possible outcomes,
    /// yields the one that loses everything, the one that keeps everything, and a sample chosen by `seed`.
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

    /// Returns the number of outcomes that a power cut could have now, saturating at `u64::MAX`.
    pub fn power_cut_outcome_count(&self) -> u64 {
        UnsyncedItems::of(&self.state().disk).power_cut_outcome_count()
    }

    /// Starts to record a copy of the disk after each call that may change it.
    pub fn record_states(&self) {
        let mut state = self.state();
        state.states = Some(vec![(state.calls, state.disk.clone())]);
    }

    /// Stops recording and returns the copies, oldest first, each with the number of calls made by then. The first copy
    /// shows the disk when [`ModelFs::record_states`] was called.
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

    /// Runs `hook` at the end of each later call. The hook may use the disk, as another thread could between two calls.
    /// Its own calls do not trigger it again.
    pub fn after_each_call(&self, hook: impl FnMut(FsOperation) + Send + 'static) {
        // Keep an earlier hook until the lock is released, because dropping it may use the disk.
        let _earlier = self.state().hook.replace(AfterCallHook(Box::new(hook)));
    }

    /// Schedules a fault for a future call.
    pub fn schedule_fault(&self, fault: ScheduledFsFault) {
        self.state().plan.add(fault);
    }

    /// Schedules a single fault, for the call that follows `after` more calls of any kind.
    pub fn fail_nth(&self, after: u64, effect: FaultEffect) {
        self.schedule_fault(ScheduledFsFault { on: None, after, effect, lasting: false });
    }

    /// Runs `work` with only `faults` scheduled, and then restores the earlier schedule. The calls of `work` do not
    /// count towards the earlier faults.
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

    /// Returns the faults that were injected since this method was last called, up to the first 64.
    pub fn take_injected_faults(&self) -> Vec<(FsOperation, FaultEffect)> {
        std::mem::take(&mut self.state().injected)
    }

    /// Limits the total size of all files to `bytes`. `None` removes the limit.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.state().quota = bytes;
    }

    /// Gives the disk a fixed size. A lower quota then stands for the files of other programs.
    #[doc(hidden)]
    pub fn set_size(&self, bytes: u64) {
        self.state().size = Some(bytes);
    }

    /// Returns whether a write has hit the quota since this method was last called.
    pub fn take_quota_hit(&self) -> bool {
        std::mem::take(&mut self.state().quota_hit)
    }

    /// Returns whether the disk is free of both scheduled faults and a quota.
    pub fn is_fault_free(&self) -> bool {
        let state = self.state();
        state.plan.is_empty() && state.quota.is_none()
    }

    /// Returns the number of calls made so far.
    pub fn total_call_count(&self) -> u64 {
        self.state().calls
    }

    /// Returns the number of calls of kind `op` made so far.
    pub fn call_count_of(&self, op: FsOperation) -> u64 {
        self.state().counts.get(&op).copied().unwrap_or(0)
    }

    /// Returns the total size in bytes of all files that have a name or are still open.
    pub fn used(&self) -> u64 {
        self.state().disk.used()
    }

    /// Returns the bytes that are visible but not durable, for each file that `which` selects and that has such bytes.
    /// Each result runs from the file's first such byte to its last, without the synced sectors in between.
    pub fn unsynced_bytes_per_file(&self, which: impl Fn(&Path) -> bool) -> Vec<Vec<u8>> {
        let state = self.state();
        let mut per_file = Vec::new();

        for (path, name) in &state.disk.names {
            let Some(inode) = name.current.and_then(|id| state.disk.inodes.get(&id)) else { continue };
            if inode.has_unsynced() && which(path) {
                per_file.push(inode.only_unsynced_bytes());
            }
        }

        per_file.retain(|bytes| !bytes.is_empty());
        per_file
    }

    /// Starts to record calls for [`ModelFs::trace`].
    pub fn keep_trace(&self) {
        self.state().trace = Some(Vec::new());
    }

    /// Returns the calls made since [`ModelFs::keep_trace`].
    pub fn trace(&self) -> Vec<TracedFsCall> {
        self.state().trace.clone().unwrap_or_default()
    }

    /// Returns a hash that is equal for disks with the same content and the same possible crash outcomes.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.state().disk.fingerprint()
    }

    /// Returns the paths of all files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        let state = self.state();
        let existing = state.disk.names.iter().filter(|(_, name)| name.current.is_some());
        existing.map(|(path, _)| path.clone()).collect()
    }

    /// Returns a file's bytes as readers see them, or `None` if it does not exist. Does not count as a call.
    pub fn peek(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        state.disk.inodes.get(&state.disk.find(path)?).map(|inode| inode.cached.to_vec())
    }

    /// Creates a file and its directory, both durable at once. Does not count as a call.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        let mut state = self.state();
        if let Some(parent) = path.parent() {
            state.disk.directories.insert(parent.to_path_buf());
        }
        state.disk.put(path, bytes);
    }

    /// Removes a file durably. Does not count as a call.
    pub fn delete(&self, path: &Path) {
        self.state().disk.names.remove(path);
    }

    /// Flips one bit of a file, both in the cache and on the disk. Returns whether the bit exists.
    pub fn flip(&self, path: &Path, byte: usize, bit: u8) -> bool {
        self.damage(path, |bytes| {
            let Some(byte) = bytes.get_mut(byte) else { return false };
            *byte ^= 1 << (bit % 8);
            true
        })
    }

    /// Flips one bit of a file on the disk only. Readers see the change once the page is evicted. Returns whether the
    /// bit exists.
    pub fn flip_bit_behind_cache(&self, path: &Path, byte: usize, bit: u8) -> bool {
        let mut state = self.state();
        let Some(inode) = state.disk.inode_at_mut(path) else { return false };
        inode.flip_bit_behind_cache(byte, bit)
    }

    /// Lets `change` edit a file's bytes directly, both in the cache and on the disk. Returns the result of `change`,
    /// or `false` if the file does not exist.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let mut state = self.state();
        let Some(inode) = state.disk.inode_at_mut(path) else { return false };

        let mut bytes = inode.cached.to_vec();
        let changed = change(&mut bytes);
        inode.replace(bytes);
        changed
    }

    /// Makes every later read of this sector of the file fail with an I/O error.
    pub fn make_unreadable(&self, path: &Path, sector: u64) {
        let mut state = self.state();
        if let Some(inode) = state.disk.inode_at_mut(path) {
            inode.unreadable.insert(sector);
        }
    }

    /// Runs one file system call. `act` carries out the call, and is given the fault that is due for it, if any. `op`,
    /// `path` and `range` describe the call for the counters and the trace.
    fn run_call<T>(
        &self,
        op: FsOperation,
        path: &Path,
        range: Option<(u64, usize)>,
        act: impl FnOnce(&mut ModelFsState, Option<FaultEffect>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state();
        state.calls += 1;
        *state.counts.entry(op).or_default() += 1;

        // Pick the fault, and record the call.
        let effect = state.plan.next_effect(op);
        if let Some(effect) = effect
            && state.injected.len() < RECORDED_FAULTS_MAX
        {
            state.injected.push((op, effect));
        }
        let number = state.calls;
        if let Some(trace) = &mut state.trace {
            trace.push(TracedFsCall { number, op, path: path.to_path_buf(), range, effect });
        }

        let result = act(&mut state, effect);
        state.note_released_space(op);
        let ModelFsState { disk, states, .. } = &mut *state;
        if let Some(states) = states.as_mut()
            && op.affects_crash_state()
        {
            states.push((number, disk.clone()));
        }

        // The hook may use the disk, so it runs without the lock. Taking it out keeps its own calls from running it.
        if let Some(mut hook) = state.hook.take() {
            drop(state);
            hook.0(op);
            self.state().hook = Some(hook);
        }
        result
    }
}

impl ModelFsState {
    /// Opens `inode` as a file of `fs`.
    fn file(&mut self, fs: &ModelFs, inode: InodeId, path: &Path, writable: bool) -> io::Result<ModelFile> {
        let open = self.inode(inode)?.open.clone();
        Ok(ModelFile { fs: fs.clone(), inode, path: path.to_path_buf(), writable, _open: open })
    }

    fn inode(&mut self, inode: InodeId) -> io::Result<&mut ModelInode> {
        self.disk.inodes.get_mut(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the number of bytes that can be written to `inode` at `offset` without exceeding the quota. Overwriting
    /// existing bytes needs no quota.
    fn writable_under_quota(&self, inode: InodeId, offset: u64) -> u64 {
        let Some(quota) = self.quota else { return u64::MAX };
        let length = self.disk.inodes.get(&inode).map_or(0, |inode| inode.cached.len() as u64);
        let free = quota.saturating_sub(self.disk.used());
        (length + free).saturating_sub(offset)
    }

    /// Writes as much of `bytes` at `offset` as the quota and the fault `effect` allow, and returns the number of bytes
    /// written.
    fn write(
        &mut self,
        inode: InodeId,
        bytes: &[u8],
        offset: u64,
        effect: Option<FaultEffect>,
    ) -> io::Result<usize> {
        let allowed = self.writable_under_quota(inode, offset).min(bytes.len() as u64) as usize;
        self.quota_hit |= allowed < bytes.len();

        // A write that fails or is cut short still stores a prefix of random length.
        let (length, error) = match effect {
            Some(effect @ (FaultEffect::Eio | FaultEffect::Enospc)) => {
                let prefix = self.random.below(bytes.len() as u64) as usize;
                (prefix, Some(effect.error()))
            }
            Some(FaultEffect::Short) => {
                let prefix = self.random.below(bytes.len() as u64) as usize;
                (prefix.max(1).min(allowed), None)
            }
            Some(FaultEffect::SyncDropped | FaultEffect::SyncDroppedSome(_) | FaultEffect::SyncKept)
            | Some(FaultEffect::SyncLied(_) | FaultEffect::SyncStrayed(_) | FaultEffect::Misread(_))
            | None => (allowed, None),
        };

        self.inode(inode)?.write(bytes.get(..length).unwrap_or(bytes), offset as usize);
        match error {
            Some(error) => Err(error),
            None if length == 0 && !bytes.is_empty() => Err(FaultEffect::Enospc.error()),
            None => Ok(length),
        }
    }
}
