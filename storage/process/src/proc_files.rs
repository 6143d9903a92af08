//! Reads the files in which Linux describes the process and the machine.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::ParentOnly;

/// Reads a file in `/proc` or `/sys`. Bytes that are not UTF-8, as in the name of some mount, are replaced.
///
/// # Errors
/// The file cannot be read.
pub fn read_proc_file(path: impl AsRef<Path>) -> io::Result<String> {
    // These files report no length. Without a buffer of some size, they would be read in pieces from 32 bytes up.
    let mut bytes = Vec::with_capacity(4_096);
    ParentOnly::open(|| File::open(&path))?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
