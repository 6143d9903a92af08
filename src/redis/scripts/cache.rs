//! The sources of the scripts that one listener knows, by their SHA-1.
//!
//! `EVAL` and `SCRIPT LOAD` add a script, and `EVALSHA` looks it up. The cache is neither replicated nor stored, and
//! may evict any script: a client that gets the error `NOSCRIPT` sends its script again.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The most scripts in the cache. Beyond this number, the least recently used script is evicted.
const CACHED_SCRIPTS_MAX: usize = 1_024;
/// The most bytes of source in the cache, beyond which scripts are evicted in the same way.
const SCRIPT_CACHE_BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
pub(super) struct ScriptCache(Mutex<CachedScripts>);

#[derive(Default)]
struct CachedScripts {
    /// The scripts, by their SHA-1.
    scripts: BTreeMap<String, CachedScript>,
    /// Counts all uses of the cache, and so serves as a clock for finding the least recently used script.
    uses: u64,
}

struct CachedScript {
    source: Bytes,
    /// The value of `uses` when the script was last used.
    last_use: u64,
}

impl ScriptCache {
    /// Returns the source of the script with this SHA-1, and marks the script as recently used.
    pub(super) fn find(&self, sha: &str) -> Option<Bytes> {
        let CachedScripts { scripts, uses } = &mut *self.lock_scripts();
        let script = scripts.get_mut(sha)?;
        *uses += 1;
        script.last_use = *uses;
        Some(script.source.clone())
    }

    /// Adds a script, and evicts others until the cache is within its limits.
    pub(super) fn add(&self, sha: String, source: Bytes) {
        let CachedScripts { scripts, uses } = &mut *self.lock_scripts();
        *uses += 1;
        scripts.insert(sha, CachedScript { source, last_use: *uses });

        while scripts.len() > CACHED_SCRIPTS_MAX
            || scripts.values().map(|script| script.source.len()).sum::<usize>() > SCRIPT_CACHE_BYTES_MAX
        {
            let oldest = scripts.values().map(|script| script.last_use).min();
            scripts.retain(|_, script| Some(script.last_use) != oldest);
        }
    }

    pub(super) fn clear(&self) {
        self.lock_scripts().scripts.clear();
    }

    fn lock_scripts(&self) -> MutexGuard<'_, CachedScripts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the SHA-1 of `bytes` in lower-case hexadecimal.
pub(super) fn sha1(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}
