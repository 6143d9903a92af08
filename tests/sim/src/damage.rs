//! Disk damage beyond crashes, and directories that are replaced by older or other ones. Each fault happens only if the fault
//! atlas permits it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::raft::EvictedReadError;
use raftmap::replica::machine::ReplicaInput;
use raftmap::server::start::open;
use raftmap::storage::boots;
use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};

use crate::atlas::{
    DiskDamage, RecoveryOutcome, check_one_copy_left, is_damage_survivable, majority_size, recovery_outcome,
    unopenable_nodes,
};
use crate::lifecycle::Crash;
use crate::node::CLUSTER;
use crate::rng::SimRng;
use crate::setup::PlantedBug;
use crate::world::{Event, World};

/// An operation on a stopped node's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectorySwap {
    /// An older copy replaces the directory.
    RolledBack,
    /// The directory is wiped.
    Emptied,
    /// A current copy replaces the directory, and the original is gone.
    Copied,
    /// A damaged directory is replaced by its copy from before the damage.
    Restored,
}

/// How often a swap that the fault atlas forbids is retried.
const SWAP_RETRIES_MAX: u32 = 20;

impl World {
    fn is_damage_allowed(&self, node_index: usize, found: &RecoveryOutcome) -> bool {
        let no_atlas = self.setup.planted_bug == Some(PlantedBug::NoAtlas);
        if no_atlas {
            return true;
        }

        // The atlas counts every node as a voter. A member that has lost data may have to be replaced, and has no vote
        // meanwhile, so only one disk at a time may lose data.
        let mut others = (0..self.nodes.len()).filter(|other| *other != node_index);
        if matches!(found, RecoveryOutcome::SilentLoss(_))
            && others.any(|at| self.is_recovering_from_loss(at))
        {
            return false;
        }
        is_damage_survivable(&self.nodes, node_index, self.checker.committed(), found)
    }

    /// Whether the node has yet to get back the data that it has lost, or its vote in the configuration of every node.
    pub fn is_recovering_from_loss(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        if node.last_index_before_loss.is_some() || node.directory_faults.is_active() {
            return true;
        }

        let own = node.incarnation();
        let newest = self.nodes.iter().filter_map(|other| other.configuration.as_ref());
        let mut configurations = newest.chain(self.checker.committed_configuration());
        configurations.any(|configuration| {
            let is_joining = configuration.is_joint() && !configuration.outgoing().any(|voter| voter == own);
            !configuration.members.is_empty()
                && (is_joining || !configuration.voters().any(|voter| node.is_incarnation(voter)))
        })
    }

    // ---- Damage that shows once the page cache is dropped ----

    /// Makes a running node's disk flip a bit, skip a sync, misdirect a write or misread a segment.
    pub fn damage_running_node(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        if self.nodes[at].process.is_none() || !matches!(self.nodes[at].damage, DiskDamage::None) {
            return;
        }
        let node = &mut self.nodes[at];
        let seed = self.rngs.fault.draw();
        let effect = match self.rngs.fault.below(4) {
            0 => return self.inject_misread(at, seed),
            1 => FaultEffect::SyncLied(seed),
            2 => FaultEffect::SyncStrayed(seed),
            _ => {
                let Some((path, byte, bit)) = draw_bit_position(&node.disk, &mut self.rngs.fault) else {
                    return;
                };
                if node.disk.flip_bit_behind_cache(&path, byte, bit) {
                    (node.damage, node.allowance.is_disk_damaged) = (DiskDamage::Latent, true);
                    self.trace.sometimes("bits rotted under a running node");
                }
                return;
            }
        };
        (node.damage, node.allowance.is_disk_damaged) = (DiskDamage::Latent, true);
        let after = self.rngs.fault.below(4);
        node.disk.schedule_fault(ScheduledFsFault {
            on: Some(FsOperation::SyncData),
            after,
            effect,
            lasting: false,
        });
    }

    /// Flips a bit in the next segment that is memory-mapped. A node that reads that entry stops, and finds it intact after a
    /// restart.
    fn inject_misread(&mut self, node_index: usize, seed: u64) {
        // The flipped bit is noticed only when the entry is read back, perhaps much later.
        self.nodes[node_index].allowance.is_disk_damaged = true;
        let misread = ScheduledFsFault {
            on: Some(FsOperation::Map),
            after: 0,
            effect: FaultEffect::Misread(seed),
            lasting: false,
        };
        self.nodes[node_index].disk.schedule_fault(misread);
    }

    /// Until the faults end, a damaged disk fails every read of entries that its snapshot covers. A single flipped bit is hit
    /// too seldom for a soak run.
    pub fn maybe_fail_evicted_read(&self, node_index: usize, input: ReplicaInput) -> ReplicaInput {
        let node = &self.nodes[node_index];
        let (ReplicaInput::EvictedRead(Ok(entries)), Some(process)) = (&input, &node.process) else {
            return input;
        };
        let snapshot = process.replica.raft().snapshot_index();
        let trails = entries.first().is_some_and(|entry| entry.position.index <= snapshot);
        match trails && node.allowance.is_disk_damaged && self.fault_schedule.is_running() {
            true => {
                ReplicaInput::EvictedRead(Err(EvictedReadError::from_store_error("a sector cannot be read")))
            }
            false => input,
        }
    }

    /// Gives the node its disk after a crash. If the fault atlas forbids the resulting loss, the page cache survives.
    pub fn adopt_crashed_disk(&mut self, node_index: usize, disk: ModelFs, whole: ModelFs, crash: Crash) {
        if matches!(self.nodes[node_index].damage, DiskDamage::Latent) && crash != Crash::Kill {
            let found = recovery_outcome(&self.nodes[node_index], &disk);
            if !self.is_damage_allowed(node_index, &found) {
                self.trace.sometimes("the fault atlas forbade damage to a disk");
                self.nodes[node_index].disk = whole;
                return;
            }
            let gone = matches!(crash, Crash::Power(_));
            return self.adopt_damaged_disk(
                node_index,
                disk,
                whole,
                found,
                if gone { DiskDamage::None } else { DiskDamage::Latent },
            );
        }
        self.nodes[node_index].disk = disk;
    }

    /// Gives the node the damaged `disk`, and records `found`, the result of recovering it. `sound` is the copy before the
    /// damage.
    pub fn adopt_damaged_disk(
        &mut self,
        node_index: usize,
        disk: ModelFs,
        sound: ModelFs,
        found: RecoveryOutcome,
        harm: DiskDamage,
    ) {
        let (node, term) = (&mut self.nodes[node_index], self.checker.max_term);
        (node.disk, node.damage) = (disk, harm);
        match found {
            RecoveryOutcome::Intact => {}
            RecoveryOutcome::SilentLoss(found) => {
                node.last_index_before_loss =
                    node.last_index_before_loss.max(Some(node.shadow.durable.last()));
                node.shadow.roll_back_to(found);
                node.data_loss_terms.push(term);
                self.trace.sometimes("a disk lost state undetected that other nodes hold");
            }
            RecoveryOutcome::Refused(_) => {
                node.damage = DiskDamage::Unopenable(sound);
                if unopenable_nodes(&self.nodes).count() >= majority_size(self.nodes.len()) {
                    self.trace.sometimes("a majority was damaged, and one good copy of each record was left");
                    self.expect_check(check_one_copy_left(&self.nodes, self.checker.committed()));
                }
            }
        }
    }

    // ---- Damage while the node is down ----

    /// Stops a node, and damages its disk.
    pub fn stop_and_damage_node(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        if !self.nodes[at].is_open_to_damage() {
            return;
        }
        let crash = self.draw_crash();
        self.crash(at, crash);
        let sound = self.nodes[at].disk.fork_after_process_kill();
        let disk = self.nodes[at].disk.fork_after_process_kill();
        if let Some(what) = damage_random_file(&disk, &mut self.rngs.fault) {
            let found = recovery_outcome(&self.nodes[at], &disk);
            // A lost sector or file may also remove the frames that prove a sync, so only bit flips are checked.
            if let RecoveryOutcome::SilentLoss(found) = &found
                && BIT_FLIP_MARKS.contains(&what)
            {
                self.nodes[at].assert_loss_is_undetectable(found);
            }
            if self.is_damage_allowed(at, &found) {
                self.trace.sometimes(what);
                self.nodes[at].allowance.is_disk_damaged = true;
                if matches!(found, RecoveryOutcome::Intact) {
                    self.trace.sometimes("disk damage lost no durable state");
                }
                self.adopt_damaged_disk(at, disk, sound, found, DiskDamage::None);
            } else {
                self.trace.sometimes("the fault atlas forbade damage to a disk");
            }
        }
        self.schedule_after(Duration::from_millis(50), Event::Start(at));
    }

    /// Checks that a node that refused to start has named the damaged file and changed no file. Then schedules a repair.
    pub fn check_refused_start(&mut self, node_index: usize, before: &[(PathBuf, Vec<u8>)], error: &str) {
        assert!(
            error.contains("/disk/"),
            "node {} does not say which file is damaged: {error}",
            node_index + 1
        );
        assert!(
            log_and_snapshot_files(&self.nodes[node_index].disk) == before,
            "node {} refuses, and has touched its files",
            node_index + 1
        );
        self.trace.sometimes("a damaged node refused to start and named the file");
        if unopenable_nodes(&self.nodes).count() == self.nodes.len() {
            return; // after total damage, no node has an intact copy
        }
        let repairs: &[DirectorySwap] = if self.fault_schedule.has_ended() {
            &[DirectorySwap::Restored] // the damage was injected earlier, and is detected only now
        } else {
            &[DirectorySwap::Restored, DirectorySwap::Emptied]
        };
        let what = self.rngs.follow_up.pick(repairs);
        let time = self.rngs.follow_up.duration_between(Duration::from_millis(100), Duration::from_secs(4));
        self.nodes[node_index].is_held_down = true;
        self.schedule_after(time, Event::SwapDirectory(node_index, what, 0));
    }

    // ---- Directories ----

    /// Stops a random node, and replaces its directory.
    pub fn swap_random_directory(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        if !self.nodes[at].is_open_to_damage() {
            return;
        }
        // A cluster of one or two nodes cannot survive the loss of what an older directory lacks.
        let what = match self.nodes.len() {
            1 | 2 => DirectorySwap::Copied,
            _ => {
                let all = [
                    DirectorySwap::RolledBack,
                    DirectorySwap::RolledBack,
                    DirectorySwap::Emptied,
                    DirectorySwap::Copied,
                ];
                self.rngs.fault.pick(&all)
            }
        };
        self.stop_for_directory_swap(at, what);
    }

    /// Stops the node, and swaps its directory as soon as the fault atlas permits.
    pub fn stop_for_directory_swap(&mut self, node_index: usize, swap: DirectorySwap) {
        let crash = self.draw_crash();
        self.crash(node_index, crash);
        self.nodes[node_index].is_held_down = true;
        self.schedule_after(Duration::from_millis(50), Event::SwapDirectory(node_index, swap, 0));
    }

    pub fn try_directory_swap(&mut self, node_index: usize, swap: DirectorySwap, tries: u32) {
        if !self.nodes[node_index].is_held_down {
            return;
        }
        let done = self.replace_directory(node_index, swap);
        let may_retry = tries < SWAP_RETRIES_MAX && self.fault_schedule.is_running();
        if !done && may_retry {
            // The swap waits until the other nodes hold what would be lost.
            return self.schedule_after(
                Duration::from_millis(100),
                Event::SwapDirectory(node_index, swap, tries + 1),
            );
        }
        self.nodes[node_index].is_held_down = false;
        self.schedule_after(Duration::from_millis(10), Event::Start(node_index));
    }

    fn replace_directory(&mut self, node_index: usize, swap: DirectorySwap) -> bool {
        let seed = self.rngs.disk.draw();
        let node = &mut self.nodes[node_index];
        let disk = match (swap, &node.damage) {
            (DirectorySwap::Restored, DiskDamage::Unopenable(sound)) => copy_disk_without_trace(sound, seed),
            (DirectorySwap::Restored, DiskDamage::None | DiskDamage::Latent) => return true,
            (DirectorySwap::RolledBack, _) => match node.directory_copies.first() {
                Some(backup) => copy_disk_without_trace(backup, seed),
                None => return true,
            },
            (DirectorySwap::Emptied, _) => ModelFs::new(seed),
            (DirectorySwap::Copied, _) => copy_disk_without_trace(&node.disk, seed),
        };
        let found = recovery_outcome(node, &disk);
        if matches!(found, RecoveryOutcome::Refused(_)) || !self.is_damage_allowed(node_index, &found) {
            return false;
        }

        // A copy that lacks nothing counts as no failure, so it must not make its node suspect by a forgotten start.
        let node = &self.nodes[node_index];
        let count = node
            .disk
            .peek(&node.dir().join(boots::FILE_NAME))
            .and_then(|bytes| Some(u64::from_le_bytes(*bytes.first_chunk()?)));
        if let (RecoveryOutcome::Intact, Some(count)) = (&found, count)
            && disk.peek(&node.dir().join("NODE")).is_some()
        {
            disk.put(&node.dir().join(boots::FILE_NAME), boots::encode(count, false, None));
        }
        self.nodes[node_index].directory_copies.clear();
        self.trace.record_event(self.now, node_index, "directory", swap as u64, 0);
        self.trace.sometimes(match swap {
            DirectorySwap::RolledBack => "a directory was rolled back",
            DirectorySwap::Emptied => "a directory was emptied",
            DirectorySwap::Copied => "a node restarted on a copy of its directory",
            DirectorySwap::Restored => "a damaged directory was replaced by its intact copy",
        });
        if swap == DirectorySwap::Emptied {
            self.wipe_disk(node_index);
            self.nodes[node_index].allowance.is_disk_damaged = false;
            return true;
        }

        // A copy has its original's damage, detected or not.
        let sound = disk.fork_after_process_kill();
        self.adopt_damaged_disk(node_index, disk, sound, found, DiskDamage::None);
        true
    }

    /// Starts a second process on a running node's directory, and another node on a copy of it. Both must be refused.
    pub fn check_foreign_opens_are_refused(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        let node = &self.nodes[at];
        if node.process.is_none() {
            return;
        }
        // On a disk with injected faults, the second open may fail with an I/O error instead.
        let refuses = |message: &Result<(), String>, why| {
            message.as_ref().is_err_and(|message| node.allowance.allows_failure() || message.contains(why))
        };
        let message = node.open_on_disk(&node.disk).map(|_| ()).map_err(|error| error.to_string());
        assert!(refuses(&message, "in use"), "a second process: {message:?}");
        let other = (at + 1) % self.nodes.len();
        if other != at {
            let copy = node.disk.fork_after_process_kill();
            let config = &self.nodes[other].config;
            let opened =
                open::open_node_with_sizes(&copy, &config.clone().into(), CLUSTER, &node.sizes).map(|_| ());
            let message = opened.map_err(|error| error.to_string());
            assert!(refuses(&message, "belongs to node"), "a foreign copy: {message:?}");
            self.trace.sometimes("a copied directory was opened under another node id");
        }
        self.trace.sometimes("a second process was started on a directory");
    }
}

/// Copies every file to a new disk, as readers see it through the page cache.
pub fn copy_disk(disk: &ModelFs, seed: u64) -> ModelFs {
    let copy = ModelFs::new(seed);
    for path in disk.files() {
        if let Some(bytes) = disk.peek(&path) {
            copy.put(&path, bytes);
        }
    }
    copy
}

/// Like [`copy_disk`], onto a file system that records no times of creation. The node would otherwise wait for all voters, which
/// only an operator's world allows for.
pub fn copy_disk_without_trace(disk: &ModelFs, seed: u64) -> ModelFs {
    let copy = copy_disk(disk, seed);
    for path in disk.files().into_iter().filter(|path| path.ends_with(boots::FILE_NAME)) {
        if let Some(count) = path.parent().and_then(|dir| boots::read_current_boot_count(&copy, dir)) {
            copy.put(&path, boots::encode(count, false, None));
        }
    }
    copy
}

/// The paths and contents of the segments, the snapshot files and `NODE`.
pub fn log_and_snapshot_files(disk: &ModelFs) -> Vec<(PathBuf, Vec<u8>)> {
    let counts = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.starts_with("seg-") || name.starts_with("snap-") || name == "NODE"
    };
    disk.files()
        .into_iter()
        .filter(counts)
        .map(|path| (path.clone(), disk.peek(&path).unwrap_or_default()))
        .collect()
}

/// A bit in a segment, snapshot or NODE file, usually before its trailing zeros.
fn draw_bit_position(disk: &ModelFs, rng: &mut SimRng) -> Option<(PathBuf, usize, u8)> {
    let files = log_and_snapshot_files(disk);
    let (path, bytes) = files.get(rng.index_below(files.len()))?;
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let end = if rng.below(8) == 0 { bytes.len() } else { end };
    Some((path.clone(), rng.index_below(end.max(1)), rng.below(8) as u8))
}

/// Applies one kind of damage to one file. Returns its coverage mark, if there was a file to damage.
pub fn damage_random_file(disk: &ModelFs, rng: &mut SimRng) -> Option<&'static str> {
    let (path, byte, bit) = draw_bit_position(disk, rng)?;
    let kind = bit_flip_mark(disk, &path);
    match rng.below(8) {
        0 => {
            disk.make_unreadable(&path, byte as u64 / 512);
            Some("a sector became unreadable")
        }
        1 => {
            disk.delete(&path);
            Some("a file vanished")
        }
        2 => disk
            .damage(&path, |bytes| {
                bytes.truncate(byte);
                true
            })
            .then_some("a file was cut short"),
        3 => disk
            .damage(&path, |bytes| {
                let sector = byte / 512 * 512;
                let end = bytes.len().min(sector + 512);
                bytes[sector..end].fill(0);
                true
            })
            .then_some("a sector was zeroed"),
        _ => disk.flip(&path, byte, bit).then_some(kind),
    }
}

/// The coverage marks of a flipped bit, by the kind of file.
const BIT_FLIP_MARKS: [&str; 4] = [
    "bits rotted in a snapshot",
    "bits rotted in NODE",
    "bits rotted in a sealed segment",
    "bits rotted in the last segment",
];

fn bit_flip_mark(disk: &ModelFs, path: &Path) -> &'static str {
    let [snapshot, node, sealed, last] = BIT_FLIP_MARKS;
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if name.starts_with("snap-") {
        return snapshot;
    }
    if name == "NODE" {
        return node;
    }
    let begun =
        |path: &PathBuf| disk.peek(path).is_some_and(|bytes| bytes.get(4_096).is_some_and(|byte| *byte != 0));
    let later =
        disk.files().into_iter().any(|other| other.as_path() > path && is_segment(&other) && begun(&other));
    if later { sealed } else { last }
}

pub fn is_segment(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("seg-"))
}
