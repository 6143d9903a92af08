//! The content of `LOCK`: a process id in decimal, padded with spaces to 15 bytes, and a newline. The padding tells the file from
//! another program's, and lets one write replace it.

pub(crate) const LOCK_FILE_LEN: usize = 16;

pub(crate) fn encode_lock_holder(pid: u32) -> String {
    format!("{pid:<15}\n")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockFileContent {
    Padded(u32),
    /// A process id as 0.3.0 and earlier wrote it, and as many other programs do.
    Plain(u32),
    /// Empty, or zeros: what a crash or a full disk leaves of a new file.
    Blank,
    Other,
}

impl LockFileContent {
    /// `bytes` are the file's first `LEN + 1`.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes).ok().and_then(|text| text.trim_end().parse().ok()) {
            Some(pid) if bytes == encode_lock_holder(pid).as_bytes() => Self::Padded(pid),
            Some(pid) if bytes.len() < LOCK_FILE_LEN => Self::Plain(pid),
            None if bytes.len() <= LOCK_FILE_LEN && bytes.iter().all(|byte| *byte == 0) => Self::Blank,
            Some(_) | None => Self::Other,
        }
    }
}
