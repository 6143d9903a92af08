//! The command's advice for a directory that it cannot use, because of what [runs there](DirectoryUse).
//!
//! A member's directory has no socket, so `--dir` cannot reach it. The user gets their own command line back, with the
//! member's addresses and identity in place of `--dir`.

use std::ffi::OsString;
use std::path::Path;

use raftmap::storage::os::Occupant;
use raftmap::{DirectoryUse, MemberNote};

use crate::cli::exit::{CliExitCode, CliFailure};
use crate::cli::invocation;

/// The longest command line that a message repeats, in bytes.
const SHOWN_COMMAND_BYTES_MAX: usize = 2_000;

/// Returns the failure of a command whose `--dir` is that of a member, or `None` if `found` shows no member.
pub(super) fn member_failure(found: &DirectoryUse, dir: &Path, exit: CliExitCode) -> Option<CliFailure> {
    let advice = match &found.member.as_ref()?.note {
        Some(note) => match command_with_servers(&invocation::command_line(), dir, note) {
            Some(arguments) => format!("run: {} {arguments}", program()),
            None => format!("replace --dir by {}", connection_flags(note)),
        },
        None => "replace --dir by --servers with the members' addresses, and give their --identity".into(),
    };
    let first = if found.is_occupied() { "" } else { "start it, and " };

    let message = format!("{} is no private map: {}", dir.display(), found.describe());
    Some(CliFailure::new(exit, message).append_message(&format!("{first}{advice}")))
}

/// Returns the failure of a command that reads the files in `dir` itself, and has found them in use. Returns `None` if
/// nothing shows who uses them.
pub(crate) fn files_in_use_failure(dir: &Path) -> Option<CliFailure> {
    let found = DirectoryUse::of(dir);
    let flags = match (&found.member, found.occupant) {
        (_, Occupant::Nobody) => return None,
        (Some(member), _) => member.note.as_ref().map(connection_flags),
        (None, Occupant::Host) => Some(format!("--dir {}", quoted(&dir.to_string_lossy()))),
        (None, _) => None,
    };

    let message = format!("{} is in use by another program: {}", dir.display(), found.describe());
    let failure = CliFailure::new(CliExitCode::Storage, message).append_message("stop that program first");
    Some(match flags {
        Some(flags) => failure.append_message(&format!(
            "to copy the map while it runs, run: {} backup --out map.backup {flags}",
            program()
        )),
        None => failure,
    })
}

/// Returns the words that start this command in a shell.
fn program() -> String {
    Vec::from_iter(invocation::launcher().iter().map(|word| quoted(&word.to_string_lossy()))).join(" ")
}

/// Returns the flags that reach the cluster of `note`.
fn connection_flags(note: &MemberNote) -> String {
    let servers = format!("--servers {}", quoted(&note.server_list()));
    match &note.identity {
        Some(identity) => format!("{servers} --identity {}", quoted(&identity.to_string_lossy())),
        None => servers,
    }
}

/// Returns the arguments of `command_line` for a shell, with the flags for the cluster of `note` in place of `--dir`.
/// Returns `None` if a message cannot show them faithfully.
fn command_with_servers(command_line: &[OsString], dir: &Path, note: &MemberNote) -> Option<String> {
    let words: Vec<&str> = command_line.iter().skip(1).map(|word| word.to_str()).collect::<Option<_>>()?;
    let flags = words.split(|word| *word == "--").next()?;

    // The user's own identity stays, since a flag may be given only once.
    let mut note = note.clone();
    if flags.iter().any(|word| *word == "--identity" || word.starts_with("--identity=")) {
        note.identity = None;
    }

    let dir = dir.to_str()?;
    let replaced = match flags.windows(2).position(|pair| pair == ["--dir", dir]) {
        Some(at) => at..at + 2,
        None => {
            flags.iter().position(|word| word.strip_prefix("--dir=") == Some(dir)).map(|at| at..at + 1)?
        }
    };
    let mut shown = Vec::from_iter(words.iter().map(|word| quoted(word)));
    shown.splice(replaced, [connection_flags(&note)]);

    let shown = shown.join(" ");
    // On its way out, a message has its control characters escaped, and names in backticks replaced.
    let would_change = shown.contains(char::is_control) || shown.contains('`');
    (shown.len() <= SHOWN_COMMAND_BYTES_MAX && !would_change).then_some(shown)
}

/// Returns `word` in the form in which a shell passes it on unchanged.
fn quoted(word: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_./:,=@+".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
