//! What a [private map](crate::Node::open) needs from its machine: the clocks, and the state file `LEASES`.
//!
//! A *leased* key, such as a lock, has a TTL that its client keeps renewing. A private map cleans up the leased keys of
//! earlier runs, whose clients are gone. A snapshot does not tell leased keys from other keys with a TTL, so `LEASES`
//! lists them beside the snapshot. If that file is missing or corrupt, those keys live until their TTLs end, and
//! nothing else is lost. `storage/FORMAT.md` has the file's layout.

use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::{LEASED_KEYS_FILE, REMOTE_LEASED_KEYS_FILE};
use raftmap_storage::types::{DiskId, Index};

use super::state_files::{StateFiles, read_up_to};
use crate::clerk::clock::time_since_boot;
use crate::kv::{LeaseKind, LeasedKeyExpiry, LogTime, SnapshotImage, StateMachine};
use crate::replica::machine::{BootId, ClockReading};
use crate::replica::membership::files::{append_hash, strip_magic_and_hash};

/// The magic and format version of `LEASES`.
const LEASES_FILE_MAGIC: &[u8] = b"RAFTLEAS\x01\0\0\0";
/// The maximum number of bytes that are read from `LEASES`.
const LEASES_FILE_BYTES_MAX: usize = 1 << 30;

/// Returns the wall clock in milliseconds since 1970, or 0 if it shows an earlier time.
pub(crate) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the id of the machine's current boot, if it is known, and a reading of the wall clock and the uptime.
pub(crate) fn read_machine_clocks() -> (Option<BootId>, ClockReading) {
    let boot =
        describe_boot().and_then(|text| blake3::hash(text.as_bytes()).as_bytes().first_chunk().copied());
    (boot.map(BootId), ClockReading::new(wall_clock_ms(), time_since_boot()))
}

/// Returns a text that two processes have in common only if their uptimes can be compared. It includes the offsets of
/// the time namespace, which shift the uptime.
#[cfg(not(target_os = "macos"))]
fn describe_boot() -> Option<String> {
    let read = |path: &str| raftmap_process::without_forks(|| std::fs::read_to_string(path)).ok();
    let id = read("/proc/sys/kernel/random/boot_id").filter(|id| !id.trim().is_empty())?;
    Some(id + &read("/proc/self/timens_offsets").unwrap_or_default())
}

/// Returns a text that two processes have in common only if their uptimes can be compared.
#[cfg(target_os = "macos")]
fn describe_boot() -> Option<String> {
    use sysctl::Sysctl;
    sysctl::Ctl::new("kern.bootsessionuuid").ok()?.value_string().ok()
}

impl<F: Fs> StateFiles<F> {
    /// Writes the leased keys of `image` to the file of their kind, if there are any. The caller writes the image's
    /// snapshot next, which syncs the directory for all these files.
    pub fn store_leased_keys(&self, image: &SnapshotImage) {
        for kind in LeaseKind::BOTH {
            self.store_leased_keys_at(kind, image.applied().index, image.keys_held_by_leases(kind));
        }
    }

    /// Does the same for the `leased` keys of the snapshot at `index`.
    pub(crate) fn store_leased_keys_at(
        &self,
        kind: LeaseKind,
        index: Index,
        leased: impl Iterator<Item = LeasedKeyExpiry>,
    ) {
        let mut leased = leased.peekable();
        if leased.peek().is_some() {
            self.replace_or_warn(leases_file(kind), &encode_leases_file(self.disk_id(), index, leased));
        }
    }

    /// Marks the leased keys in a map that was just loaded from its snapshot.
    ///
    /// A file from an earlier snapshot is ignored. A file from a later snapshot, which a crash kept the log from
    /// recording, is used: replaying the log corrects the keys that changed in between.
    pub(crate) fn load_leased_keys(&self, map: &mut StateMachine) {
        if map.keys_with_ttl_count() == 0 {
            return;
        }

        for kind in LeaseKind::BOTH {
            let found = self.read_optional(leases_file(kind), LEASES_FILE_BYTES_MAX, decode_leases_file);
            let Some((_, leased)) = found.filter(|(index, _)| *index >= map.applied_index()) else {
                continue;
            };
            for key in &leased {
                map.restore_leased_key(kind, key);
            }
        }
    }
}

fn leases_file(kind: LeaseKind) -> &'static str {
    match kind {
        LeaseKind::Private => LEASED_KEYS_FILE,
        LeaseKind::Remote => REMOTE_LEASED_KEYS_FILE,
    }
}

/// Returns the leased keys of the snapshot at `snapshot` in a stopped node's directory, by the rules of
/// [`StateFiles::load_leased_keys`]. Returns `None` without a usable file.
pub(crate) fn read_leased_keys(
    fs: &impl Fs,
    dir: &Path,
    disk: DiskId,
    snapshot: Index,
) -> Option<Vec<LeasedKeyExpiry>> {
    let bytes = read_up_to(fs, dir, LEASED_KEYS_FILE, LEASES_FILE_BYTES_MAX).ok()??;
    let (owner, (index, leased)) = decode_leases_file(&bytes)?;
    (owner == disk && index >= snapshot).then_some(leased)
}

/// Encodes the magic, the disk id and the snapshot's log index, then each key's expiry time, length and bytes, and last
/// a hash.
fn encode_leases_file(disk: DiskId, index: Index, leased: impl Iterator<Item = LeasedKeyExpiry>) -> Vec<u8> {
    let mut bytes = [LEASES_FILE_MAGIC, &disk.0, &index.0.to_le_bytes()].concat();
    for (key, expiry) in leased {
        bytes.extend_from_slice(&expiry.0.to_le_bytes());
        bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&key);
    }
    append_hash(bytes)
}

/// Returns the disk id, the snapshot's log index and the leased keys, or `None` if the file is corrupt.
fn decode_leases_file(bytes: &[u8]) -> Option<(DiskId, (Index, Vec<LeasedKeyExpiry>))> {
    let (disk, rest) = strip_magic_and_hash(bytes, LEASES_FILE_MAGIC)?.split_first_chunk()?;
    let (index, mut rest) = rest.split_first_chunk()?;

    let mut leased = Vec::new();
    while !rest.is_empty() {
        let (expiry, after) = rest.split_first_chunk()?;
        let (length, after) = after.split_first_chunk()?;
        let (key, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        leased.push((Bytes::copy_from_slice(key), LogTime(u64::from_le_bytes(*expiry))));
        rest = after;
    }

    Some((DiskId(*disk), (Index(u64::from_le_bytes(*index)), leased)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};

    #[test]
    fn the_leases_file_has_its_golden_bytes() {
        let leased = vec![(Bytes::from("a"), LogTime(7)), (Bytes::from("bc"), LogTime(256))];
        let body = "0900000000000000070000000000000001000000610001000000000000020000006263";
        let golden = format!("524146544c45415301000000{}{body}", "d1".repeat(16));
        let bytes = encode_leases_file(SAMPLE_DISK_ID, Index(9), leased.iter().cloned());
        check_golden_file(&bytes, &golden, decode_leases_file, (SAMPLE_DISK_ID, (Index(9), leased)));
    }
}
