//! Refuses a private key that is given in place of a path, as in `RAFTMAP_IDENTITY="$(cat key.pem)"`.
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
