//! Refuses a private key that is given in place of a path, as in `RAFTMAP_IDENTITY="$(cat key.pem)"`, and recognizes
//! one that is given as a file to import.
//!
//! Hiding the key in error messages would not be enough, because a command may create a file with that path and report
//! the path as its result.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::error::ErrorKind;
use raftmap::net::identity::find_private_key;

/// Fails if any path argument of the command or its subcommand contains a private key. This includes paths that come
/// from environment variables.
pub(crate) fn refuse_keys_as_paths(matches: &ArgMatches) -> Result<(), clap::Error> {
    for id in matches.ids() {
        // The lookup fails for an argument that is not a path, which leaves nothing to check.
        let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(id.as_str()) else { continue };
        if paths.any(|path| find_private_key(&path.to_string_lossy()).is_some()) {
            let message = format!(
                "the value of `{}` is the content of a key or a certificate, and a path is needed: write it to a file, and name \
                 the file or its directory\n",
                id.as_str().replace('_', "-")
            );
            return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
        }
    }

    match matches.subcommand() {
        Some((_, subcommand_matches)) => refuse_keys_as_paths(subcommand_matches),
        None => Ok(()),
    }
}

/// Returns the message for an invalid command line. If any argument contains a private key, the message quotes no
/// argument at all: the shell splits an unquoted key into several arguments, and only the first of them can be
/// recognized.
pub(crate) fn usage_error_without_keys(error: &clap::Error) -> String {
    let has_key = crate::cli::invocation::command_line()
        .iter()
        .any(|word| find_private_key(&word.to_string_lossy()).is_some());
    let quotes_arguments = error.context().next().is_some();
    if has_key && quotes_arguments {
        return format!(
            "error: {}\n\nThe arguments are not shown, because one holds a private key. Options take a path, not a file's content.\n",
            error.kind()
        );
    }

    error.to_string()
}

/// Returns whether the file that starts with `head` is a private key, as opposed to a file of pairs in which some value
/// is one. The readers of `import` would take the lines of a key for names, and reveal them in their errors.
pub(crate) fn is_key_file(head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start_matches(|next: char| next.is_whitespace() || "\"'".contains(next));
    let Some(start) = find_private_key(text) else { return false };

    // The key is either in PEM, or bare base64 at the very start.
    text.starts_with("-----BEGIN") || (start == 0 && !is_assignment(text))
}

/// Returns whether the first word of `text` has a value after an equals sign. That tells an assignment from base64,
/// which has equals signs only at its end.
fn is_assignment(text: &str) -> bool {
    let first_word = text.split([' ', '\r', '\n', '\\']).next().unwrap_or_default();
    first_word.trim_end_matches(['=', '"', '\'']).contains('=')
}
