//! The scripts that one listener knows by their SHA-1. A client that gets `NOSCRIPT` sends its script again.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// Beyond this many scripts or `SCRIPT_CACHE_BYTES_MAX`, the least recently used one is evicted.
const CACHED_SCRIPTS_MAX: usize = 1_024;
const SCRIPT_CACHE_BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
pub(super) struct ScriptCache(Mutex<CachedScripts>);

#[derive(Default)]
struct CachedScripts {
    /// Each source, and the value of `uses` at its latest use.
    scripts: BTreeMap<String, (Bytes, u64)>,
    uses: u64,
}

impl ScriptCache {
    pub(super) fn find(&self, sha: &str) -> Option<Bytes> {
        let CachedScripts { scripts, uses } = &mut *self.lock_scripts();
        let (source, used) = scripts.get_mut(sha)?;
        *uses += 1;
        *used = *uses;
        Some(source.clone())
    }

    pub(super) fn add(&self, sha: String, source: Bytes) {
        let CachedScripts { scripts, uses } = &mut *self.lock_scripts();
        *uses += 1;
        scripts.insert(sha, (source, *uses));
        while scripts.len() > CACHED_SCRIPTS_MAX
            || scripts.values().map(|(source, _)| source.len()).sum::<usize>() > SCRIPT_CACHE_BYTES_MAX
        {
            let oldest = scripts.values().map(|(_, used)| *used).min();
            scripts.retain(|_, (_, used)| Some(*used) != oldest);
        }
    }

    pub(super) fn clear(&self) {
        self.lock_scripts().scripts.clear();
    }

    fn lock_scripts(&self) -> MutexGuard<'_, CachedScripts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// In lower-case hexadecimal.
pub(super) fn sha1(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}
