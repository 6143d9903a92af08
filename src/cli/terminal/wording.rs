//! The library's messages name its Rust options and functions. The command shows its own flags and subcommands in their place.

use std::borrow::Cow;

/// Each phrase of the library, and what the command says for it. A phrase comes before any that is a part of it.
const OPTION_NAMES_AS_FLAGS: &[(&str, &str)] = &[
    (
        raftmap::storage::ADVICE,
        "keep the directory as it is and do not empty it: start this member while a quorum of the others is running, and it is \
         rebuilt from them; without a quorum, see raftmap restore --help",
    ),
    ("give the map a third of it with `Clerk::set_quota`", "give its size as --disk-quota"),
    ("`NodeConfig::peers`", "--peers"),
    ("address with `NodeOptions::advertise`", "address with --advertise HOST:PORT"),
    ("`NodeOptions::advertise`", "--advertise"),
    ("`NodeOptions::join`", "--join"),
    ("`NodeOptions::max_protocol`", "--max-protocol"),
    ("`NodeOptions::no_lead`", "--no-lead"),
    ("`NodeOptions::replacing`", "--replace"),
    ("`NodeOptions::startup_wait`", "--startup-wait"),
    ("`NodeOptions::without_vote`", "--learner"),
    ("`ConnectOptions::identity`", "--identity DIR or RAFTMAP_IDENTITY"),
    ("the option `identity`", "--identity DIR"),
    ("`backup::check`", "raftmap backup --check"),
    ("`storage::verify`", "raftmap log verify"),
    ("`init_cluster` (or `admin::init`)", "raftmap init"),
    ("`admin::init`", "raftmap init"),
    ("see `raftmap::restore`", "see raftmap restore --help"),
    ("`raftmap::restore`", "raftmap restore"),
    ("`Clerk::allow_member` for", "raftmap member allow"),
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

/// A message in the command's words. JSON stays valid. Never for keys or values.
pub(crate) fn with_flag_names(message: &str) -> Cow<'_, str> {
    if !message.contains('`') {
        return message.into();
    }
    OPTION_NAMES_AS_FLAGS
        .iter()
        .fold(message.to_owned(), |message, (library, command)| message.replace(library, command))
        .into()
}

#[cfg(test)]
mod tests {
    use raftmap::errors::OptionsError;

    use super::*;

    #[test]
    fn option_names_in_library_messages_are_translated_to_flags() {
        assert!(with_flag_names(&OptionsError::JoinsByTwo.to_string()).ends_with("use --max-protocol 2"));
        for (library, command) in OPTION_NAMES_AS_FLAGS {
            assert_eq!(with_flag_names(library), *command);
            assert!(!command.contains(['"', '\\']), "{command}");
        }
    }
}
