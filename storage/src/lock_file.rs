//! The content of a data directory's `LOCK` file.
//!
//! The lock itself is an `flock`. The file's content only tells users which process holds it: a process id in decimal,
//! padded with spaces to 15 bytes, and a newline. The padding distinguishes the file from another program's lock file,
//! and the fixed length lets a single write replace the content.

/// The size of the lock file in bytes.
pub(crate) const LOCK_FILE_LEN: usize = 16;

/// Returns the content of a lock file that the process `pid` holds.
pub(crate) fn encode_lock_holder(pid: u32) -> String {
    format!("{pid:<15}\n")
}

/// What an existing lock file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockFileContent {
    /// A process id in the format of [`encode_lock_holder`], which only a node writes.
    Padded(u32),
    /// A process id without padding, as releases up to 0.3.0 and many other programs write it.
    Plain(u32),
    /// Nothing, or only zeros. A crash or a full disk can leave a new file like this.
    Blank,
    /// Any other content, which must be another program's.
    Other,
}

impl LockFileContent {
    /// Classifies a lock file by its first `LOCK_FILE_LEN + 1` bytes. The extra byte reveals a file that is too long.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes).ok().and_then(|text| text.trim_end().parse().ok()) {
            Some(pid) if bytes == encode_lock_holder(pid).as_bytes() => Self::Padded(pid),
            Some(pid) if bytes.len() < LOCK_FILE_LEN => Self::Plain(pid),
            None if bytes.len() <= LOCK_FILE_LEN && bytes.iter().all(|byte| *byte == 0) => Self::Blank,
            Some(_) | None => Self::Other,
        }
    }
}
