//! Refuses a private key that is given in place of a path, as in `RAFTMAP_IDENTITY="$(cat key.pem)"`.
//!
//! Hiding the key in messages would not be enough: a command may create the path, and report that as its result.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::error::ErrorKind;
use raftmap::net::identity::find_private_key;

/// Fails if any path among the arguments, or among the variables that stand for them, holds a private key.
pub(crate) fn refuse_keys_as_paths(matches: &ArgMatches) -> Result<(), clap::Error> {
    for id in matches.ids() {
        // The lookup fails for an argument of another type.
        let mut paths = matches.try_get_many::<PathBuf>(id.as_str()).ok().flatten().into_iter().flatten();
        if paths.any(|path| find_private_key(&path.to_string_lossy()).is_some()) {
            let message = format!(
                "the value of `{}` is the content of a key or a certificate, and a path is needed: write it to a file, and name \
                 the file or its directory\n",
                id.as_str().replace('_', "-")
            );
            return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
        }
    }
    matches.subcommand().map_or(Ok(()), |(_, matches)| refuse_keys_as_paths(matches))
}

/// Returns the message for a command line that was refused. It quotes no argument if one of them holds a key: the shell
/// splits an unquoted key into several arguments, and only the first can be recognized.
pub(crate) fn usage_error_without_keys(error: &clap::Error) -> String {
    let has_key = std::env::args_os().any(|word| find_private_key(&word.to_string_lossy()).is_some());
    let quotes_arguments = error.context().next().is_some();
    if has_key && quotes_arguments {
        return format!(
            "error: {}\n\nThe arguments are not shown, because one holds a private key. Options take a path, not a file's content.\n",
            error.kind()
        );
    }
    error.to_string()
}
