//! Digests of what a job reads and writes, by which it notices that a file is no longer the same.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::error::Error;
use super::program::Program;
use super::shell::ShellCommand;

/// The digests of a program's files, by name.
pub(super) type ProgramFiles = BTreeMap<String, String>;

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

/// Returns the files of the map program and those of the reduce program. A command has the files that its words name,
/// starting at `dir`. A Rust program has this process's executable, under the name of the program's type.
pub(super) fn program_files(program: &Program, dir: &Path) -> Result<[ProgramFiles; 2], Error> {
    let named_by = |command| {
        let words = ShellCommand::parse(command).map_err(Error::Refused)?.words.into_iter();
        // What `/dev/stdin` and its like stand for differs from process to process.
        let files = words.filter(|word| !word.starts_with("/dev/") && !word.starts_with("/proc/"));
        let files = files.filter(|word| dir.join(word).is_file());
        Ok::<_, Error>(
            files.filter_map(|word| Some((word.clone(), digest_of_file(&dir.join(word)).ok()?))).collect(),
        )
    };

    match program {
        Program::Commands { map, reduce } => Ok([named_by(map)?, named_by(reduce)?]),
        Program::Library(program) => {
            let digest = std::env::current_exe().and_then(|path| digest_of_file(&path)).unwrap_or_default();
            Ok([[(program.type_name().into(), digest)].into(), ProgramFiles::new()])
        }
    }
}

/// Returns the name of one of `files` that has changed.
pub(super) fn changed_file<'a>(files: &'a ProgramFiles, dir: &Path) -> Option<&'a String> {
    let has_changed = |(name, digest): &(&String, &String)| {
        digest_of_file(&dir.join(name)).is_ok_and(|now| now != **digest)
    };
    files.iter().find(has_changed).map(|(name, _)| name)
}
