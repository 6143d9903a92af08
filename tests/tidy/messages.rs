//! The library's messages suit a program that embeds it, and has neither the command nor, perhaps, a cluster.

use super::rules::Source;
use super::scan::Token;

/// The table by which the command puts its flags in the place of the library's options.
pub(crate) const WORDING_FILE: &str = "src/cli/terminal/wording.rs";

const LIBRARY_DIRS: &[&str] = &["src/", "storage/process/src/", "storage/src/", "net/src/"];
/// The command, and the modules that only it uses or sets up.
const CLI_PATHS: &[&str] = &[
    "src/cli/",
    "src/lines/",
    "src/mapreduce/job.rs",
    "src/redis/session/mod.rs",
    "src/admin/cluster_status.rs",
];
/// The released field `IdentityError::Needed::command`, which no message shows.
const COMMAND_FIELD: &str = "`raftmap cert ";
const SUBCOMMANDS: &[&str] =
    &["backup", "cert", "export", "import", "init", "log", "member", "quota", "restore", "serve", "status"];

/// Where the messages come from that a private map can show, besides the client's errors.
const PRIVATE_MAP_PATHS: &[&str] = &[
    "src/blocking/",
    "src/clerk/lease/",
    "src/server/config.rs",
    "src/kv/",
    "src/server/error.rs",
    "src/server/io/jobs.rs",
    "src/server/io/log_threads.rs",
    "src/server/io/state_files.rs",
    "src/replica/log/",
    "src/node/open.rs",
    "src/server/io/address_space.rs",
    "src/server/io/memory.rs",
    "src/server/options.rs",
    "src/replica/machine/",
    "src/replica/tables/apply.rs",
    "src/server/shutdown.rs",
    "src/server/io/snapshot/",
    "src/server/start/",
    "src/replica/stop.rs",
    "storage/src/",
];

/// The string literals of a library file, up to its tests.
fn string_literals(source: &Source) -> impl Iterator<Item = &Token> {
    let is_in = |places: &[&str]| places.iter().any(|place| source.path.starts_with(place));
    let is_library = is_in(LIBRARY_DIRS) && !is_in(CLI_PATHS) && !source.path.contains("tests");
    let begins_tests = |three: &[Token]| three.iter().map(|token| &token.text).eq(["mod", "tests", "{"]);
    let end = source.tokens.windows(3).position(begins_tests).unwrap_or(source.tokens.len());
    source.tokens[..end].iter().filter(move |token| is_library && token.literal)
}

fn find_bad_literals(source: &Source, advice: &str, is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let wrong = string_literals(source).filter(|token| is_wrong(&token.text));
    wrong.map(|token| format!("{}:{}: {advice}", source.path, token.line)).collect()
}

pub(crate) fn find_cli_flags_in_library(source: &Source) -> Vec<String> {
    find_bad_literals(source, "name the Rust option or function, not a flag or a command", |text| {
        let words: Vec<&str> =
            text.split([' ', '\n', '\\', '`', '(', ',', ';']).filter(|word| !word.is_empty()).collect();
        let is_flag =
            |word: &&str| word.strip_prefix("--").is_some_and(|name| name.starts_with(char::is_lowercase));
        let is_command = |two: &[&str]| two[0] == "raftmap" && SUBCOMMANDS.contains(&two[1]);
        let is_field = source.path == "net/src/identity/mod.rs" && text.starts_with(COMMAND_FIELD);
        !is_field && (words.iter().any(is_flag) || words.windows(2).any(is_command))
    })
}

pub(crate) fn find_quorum_terms_in_private_map(source: &Source) -> Vec<String> {
    let is_private = PRIVATE_MAP_PATHS.iter().any(|place| source.path.starts_with(place));
    find_bad_literals(source, "a private map may show this, and has no majority", |text| {
        is_private && (text.contains("majority") || text.contains("quorum"))
    })
}

/// Options in messages that the command would show as they are.
pub(crate) fn find_options_without_flag(source: &Source, wording: &Source) -> Vec<String> {
    let is_option = |name: &&str| {
        ["NodeOptions::", "NodeConfig::", "ConnectOptions::"].iter().any(|of| name.starts_with(of))
    };
    let is_known = |name: &str| wording.tokens.iter().any(|token| token.text == format!("`{name}`"));
    find_bad_literals(source, &format!("add the option's flag to {WORDING_FILE}"), |text| {
        !text.split('`').skip(1).step_by(2).filter(is_option).all(is_known)
    })
}

/// The errors that no call returns. `AbortReason` is a code within `Aborted`, and released programs print it as a bare name. The
/// others are `pub` only within a hidden module, or only for tests.
const INTERNAL_ERRORS: &[&str] = &[
    "AbortReason",
    "AdminError",
    "ApplyError",
    "BootstrapError",
    "ChangeError",
    "CodecError",
    "ConfigurationError",
    "DetectedDataLoss",
    "EntryKindError",
    "EvictedReadError",
    "MalformedSpan",
    "ProposeError",
    "RaftConfigError",
    "ReadIndexError",
    "RespProtocolError",
    "SessionError",
    "SnapshotDecodeError",
    "SnapshotLoadError",
    "StreamSendError",
    "Suspicion",
    "WireError",
];

/// Public errors that derive `Debug`, and so would show no message when `main` returns them.
pub(crate) fn find_errors_that_debug_without_message(source: &Source) -> Vec<String> {
    if !LIBRARY_DIRS.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let words = Vec::from_iter(source.tokens.iter().filter(|token| !token.literal));
    let mut violations = Vec::new();
    for at in (0..words.len()).filter(|at| words[*at].text == "derive") {
        let rest = Vec::from_iter(words[at..].iter().map(|token| token.text.as_str()).take(200));
        let derived = rest.split(|word| *word == ")").next().unwrap_or_default();
        if !derived.contains(&"Debug") || !derived.contains(&"Error") {
            continue;
        }

        let item = rest.windows(3).find(|three| ["enum", "struct"].contains(&three[1]));
        if let Some(["pub", _, name]) = item
            && !INTERNAL_ERRORS.contains(name)
        {
            let line = words[at].line;
            violations.push(format!("{}:{line}: use `#[apply(debug_with_message)]` for {name}", source.path));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{assert_flagged, assert_not_flagged};

    #[test]
    fn the_debug_rule_detects_a_public_error_that_derives_debug() {
        let rule = find_errors_that_debug_without_message;
        assert_flagged(
            rule,
            "net/src/tls.rs",
            "#[derive(Debug, thiserror::Error)] #[non_exhaustive] pub enum E {}",
        );
        assert_not_flagged(rule, "net/src/tls.rs", "#[derive(Debug, thiserror::Error)] pub(crate) enum E {}");
        assert_not_flagged(rule, "net/src/tls.rs", "#[derive(thiserror::Error)] pub enum E {}");
    }

    #[test]
    fn the_message_rule_detects_planted_cli_flags_in_library_messages() {
        for code in ["\"start it with --join\"", "#[error(\"see `raftmap \\\n   restore`\")] struct E;"] {
            assert_flagged(find_cli_flags_in_library, "storage/src/error.rs", code);
            assert_not_flagged(find_cli_flags_in_library, "src/cli/exit.rs", code);
        }
        assert_not_flagged(
            find_cli_flags_in_library,
            "src/server/error.rs",
            "\"see `raftmap::restore`\" // --join",
        );
        assert_flagged(find_quorum_terms_in_private_map, "src/replica/stop.rs", "\"is a quorum up?\"");
        let wording = Source::new(WORDING_FILE, "(\"`NodeOptions::join`\", \"--join\")");
        let check =
            |code| find_options_without_flag(&Source::new("src/server/error.rs", code), &wording).len();
        assert_eq!([check("\"use `NodeOptions::join`\""), check("\"use `NodeOptions::memory`\"")], [0, 1]);
    }
}
