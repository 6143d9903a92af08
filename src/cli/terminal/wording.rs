//! Adapts the library's messages to the command line.
//!
//! The library's messages advise in terms of Rust, as in "use `NodeOptions::join`". A user of the command needs a flag
//! or a subcommand instead, here `--join`. Error messages and log events therefore pass through [`with_flag_names`].

use std::borrow::Cow;

/// Pairs of a phrase in the library's messages and the text that the command shows in its place.
///
/// The replacements are made in order, so a phrase must come before any shorter phrase that it contains. A replacement
/// must have no `"` and no backslash, so that a message in JSON stays valid. Nor may it contain a phrase, because a
/// message can pass through this table twice.
const OPTION_NAMES_AS_FLAGS: &[(&str, &str)] = &[
    (
        raftmap::storage::ADVICE,
        "keep the directory as it is and do not empty it: start this member while a quorum of the others is running, and it is \
         rebuilt from them; for a private map or without a quorum, see raftmap restore --help",
    ),
    ("give the map a third of it with `Clerk::set_quota`", "give its size as --disk-quota"),
    (
        "with `raftmap::restore`, from that directory and any backup",
        "with raftmap restore --from DIR [--from BACKUP] --dir NEW --accept-lost-writes",
    ),
    ("`Job::resume`", "--resume"),
    ("`NodeConfig::peers`", "--peers"),
    ("address with `NodeOptions::advertise`", "address with --advertise HOST:PORT"),
    ("`NodeOptions::advertise`", "--advertise"),
    ("`NodeOptions::allow_ephemeral_storage`", "--allow-ephemeral-storage"),
    ("`NodeOptions::join`", "--join"),
    ("`Options::replace_prefixes`", "--redis-replace-prefixes"),
    (
        "`NodeOptions::listen`, and keep that address as the one that others call",
        "--listen, and give that address to --advertise",
    ),
    ("`NodeOptions::listen`", "--listen"),
    ("`NodeOptions::shared`", "the library's NodeOptions::shared"),
    ("`NodeOptions::no_lead`", "--no-lead"),
    ("`NodeOptions::replacing`", "--replace"),
    ("`NodeOptions::startup_wait`", "--startup-wait"),
    ("`NodeOptions::without_vote`", "--learner"),
    ("`ConnectOptions::identity`", "--identity DIR or RAFTMAP_IDENTITY"),
    ("the option `identity`", "--identity DIR"),
    ("the option `join`", "--join"),
    ("`max_raft_state`", "--max-raft-state"),
    ("`backup::check`", "raftmap backup --check"),
    ("`storage::verify`", "raftmap log verify"),
    ("`init_cluster` (or `admin::init`)", "raftmap init"),
    ("`admin::init`", "raftmap init"),
    ("see `raftmap::restore`", "see raftmap restore --help"),
    ("`raftmap::restore`", "raftmap restore"),
    ("`Clerk::allow_member` for", "raftmap member allow"),
    ("`Clerk::remove_member` for", "raftmap member remove"),
    ("`Node::wait_ready` on a member", "raftmap status"),
    ("`Clerk::cluster_id`", "`raftmap status`"),
    ("`Clerk::set_quota`", "raftmap quota"),
    ("`set_quota`", "`raftmap quota`"),
    ("`cluster::authority_for`, with the name", "raftmap cert new-cluster --name"),
    (
        "`cluster::authority_for` and a data directory",
        "raftmap cert new-cluster --for-dir DATA_DIR --out DIR",
    ),
    ("`identity::new_cluster`", "`raftmap cert new-cluster --out DIR`"),
    ("`identity::issue_node`", "`raftmap cert node --id ID --cluster DIR --out DIR`"),
    ("`identity::issue_client`", "`raftmap cert client --name NAME --cluster DIR --out DIR`"),
    ("`identity::new_authority`", "raftmap cert new-authority"),
    ("`identity::drop_authority`", "raftmap cert drop-authority"),
    ("`net::identity`", "raftmap cert"),
];

/// The options for which the command has no flag, as a user of the Python package knows them.
const OPTION_NAMES_IN_PYTHON: &[(&str, &str)] = &[
    ("`OpenOptions::shared`", "`raftmap.open`"),
    ("`NodeOptions::shared`", "`raftmap.start`"),
    (", or use `OpenOptions::guest`", ""),
];

/// Returns `message` with the library's option and function names replaced by the command's flags and subcommands.
/// Never apply this to a user's keys or values.
pub(crate) fn with_flag_names(message: &str) -> Cow<'_, str> {
    // Every phrase contains a backtick, so most messages need no search.
    if !message.contains('`') {
        return message.into();
    }

    let mut message = message.to_owned();
    let in_python = if crate::cli::invocation::is_within_python() { OPTION_NAMES_IN_PYTHON } else { &[] };
    for (library, command) in in_python.iter().chain(OPTION_NAMES_AS_FLAGS) {
        message = message.replace(library, command);
    }
    message.into()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn option_names_in_library_messages_are_translated_to_flags() {
        for (library, command) in OPTION_NAMES_AS_FLAGS {
            assert_eq!(with_flag_names(library), *command);
            assert_eq!(with_flag_names(command), *command);
            assert!(!command.contains(['"', '\\']), "{command}");
        }
    }
}
