//! Discards the lists in which releases up to 0.9.0 named the keys that a client kept renewing. Such a key now lasts until its TTL ends.
//!
//! A data directory had two files. A backup had *marks* among the revoked keys of its configuration.

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::{LEASED_KEYS_FILE, REMOTE_LEASED_KEYS_FILE};

use crate::raft::membership::configuration::Configuration;

/// The first bytes of a mark. No certificate has such a fingerprint.
const MAGIC: [u8; 8] = *b"RAFTLSD\x01";

/// Removes the marks from the configuration of a backup.
pub(crate) fn remove_from(configuration: &mut Configuration) {
    configuration.revoked.retain(|key| !key.starts_with(&MAGIC));
}

/// Removes the files from `dir`.
pub(super) fn remove_files(fs: &impl Fs, dir: &Path) -> io::Result<()> {
    [LEASED_KEYS_FILE, REMOTE_LEASED_KEYS_FILE].into_iter().try_for_each(|name| {
        match fs.remove(&dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    })
}
