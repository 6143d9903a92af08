//! Digests of what a job reads and writes, by which it notices that a file is no longer the same.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Returns the digest of all that `content` holds, in 32 hexadecimal digits.
pub(super) fn digest_of(content: impl Read) -> io::Result<String> {
    Ok(blake3::Hasher::new().update_reader(content)?.finalize().to_hex()[..32].into())
}

pub(super) fn digest_of_file(path: &Path) -> io::Result<String> {
    digest_of(File::open(path)?)
}

/// Returns the digest of a list of texts, none of which contains a NUL byte.
pub(super) fn digest_of_list(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut hasher = blake3::Hasher::new();
    for text in texts {
        hasher.update(text.as_ref().as_bytes()).update(&[0]);
    }
    hasher.finalize().to_hex()[..32].into()
}
