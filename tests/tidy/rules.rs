//! The rules: each takes a file and says what is wrong in it. `planted.rs` sees each of them red.

use std::sync::LazyLock;

use super::scan::{self, Path, Token};

/// A source file, read.
pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) tokens: Vec<Token>,
    pub(crate) paths: Vec<Path>,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        let tokens = scan::tokens(text);
        let root = ["storage/process/src", "storage/src", "net/src", "python/src", "src"]
            .into_iter()
            .find(|root| is_within(path, root));
        let paths = scan::paths(&tokens, &scan::module_path_of(path, root.unwrap_or_default()));
        Self { path: path.into(), tokens, paths }
    }

    pub(crate) fn violation_at(&self, line: usize, description: &str) -> String {
        format!("{}:{line}: {description}", self.path)
    }

    /// Whether the tokens from `at` on are these.
    pub(crate) fn has_tokens_at(&self, at: usize, words: &[&str]) -> bool {
        words.iter().enumerate().all(|(ahead, word)| {
            self.tokens.get(at + ahead).is_some_and(|token| !token.literal && token.text == *word)
        })
    }

    pub(crate) fn line_of_tokens(&self, words: &[&str]) -> Option<usize> {
        (0..self.tokens.len()).find(|at| self.has_tokens_at(*at, words)).map(|at| self.tokens[at].line)
    }
}

/// Whether `path` is `place` or lies below it.
pub(crate) fn is_within(path: &str, place: &str) -> bool {
    path.strip_prefix(place).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn is_within_any(path: &str, places: &[&str]) -> bool {
    places.iter().any(|place| is_within(path, place))
}

/// In [`ALLOWED_IMPORTS`]: the items that `src/lib.rs` re-exports and does not hide, by their names at the crate's root or in `results`
/// and its siblings. A module that has its own file is not included.
const PUBLIC_API: &str = "the public API";

/// In [`ALLOWED_IMPORTS`]: the [`FOUNDATIONS`], which every layer of a node may import.
const BELOW_THE_NODE: &str = "the foundations";
const FOUNDATIONS: &[&str] =
    &["crate::codec", "crate::kv", "crate::raft", "crate::wire", "raftmap_net", "raftmap_storage"];

/// The project's modules that each path may import. The first entry that contains a file applies. A crate's own name is
/// `crate`.
pub(crate) const ALLOWED_IMPORTS: &[(&str, &[&str])] = &[
    ("src/codec.rs", &["crate::codec"]),
    ("src/codec", &["crate::codec"]),
    ("src/check/tests", &["crate::check", "raftmap_storage::random"]),
    ("src/check", &["crate::check"]),
    ("src/lines", &["crate::lines", "crate::check"]),
    // Its tests write tables to the model disk.
    ("src/kv/tests", &["crate::kv", "crate::codec", "raftmap_storage"]),
    (
        "src/kv",
        &[
            "crate::kv",
            "crate::codec",
            "raftmap_storage::random",
            "raftmap_storage::table",
            "raftmap_storage::types",
            "raftmap_storage::view",
        ],
    ),
    ("src/raft", &["crate::raft", "raftmap_storage::random", "raftmap_storage::types"]),
    (
        "src/wire",
        &[
            "crate::wire",
            "crate::kv",
            "crate::raft",
            "crate::codec",
            "raftmap_storage::types",
            "raftmap_storage::view::VIEW_LAYOUT",
        ],
    ),
    (
        "src/server/config.rs",
        &[
            "crate::server::config",
            "crate::kv::Limits",
            "crate::raft::entry",
            "crate::replica::ticks",
            "raftmap_storage::types",
        ],
    ),
    // Its tests format every error of the project.
    ("src/clerk/error", &["crate", "raftmap_net", "raftmap_storage"]),
    (
        "src/clerk",
        &[
            "crate::clerk",
            "crate::kv",
            "crate::wire",
            "raftmap_net",
            "raftmap_storage::os::SharedDir",
            "raftmap_storage::os::Tenure",
            "raftmap_storage::random",
            "raftmap_storage::table::PageCacheBan",
            "raftmap_storage::table::TableError",
            "raftmap_storage::types",
            "raftmap_storage::view::View",
        ],
    ),
    // The four layers of a node, from the bottom up. The replica's tests also run it with the server's inbox and jobs.
    ("src/replica/tests", &["crate", "raftmap_net", "raftmap_storage"]),
    ("src/replica", &["crate::replica", BELOW_THE_NODE]),
    ("src/migrate", &["crate::migrate", "crate::replica", BELOW_THE_NODE]),
    (
        "src/server",
        &[
            "crate::server",
            "crate::migrate",
            "crate::replica",
            "crate::admin::AdminConnection",
            "crate::clerk",
            BELOW_THE_NODE,
        ],
    ),
    (
        "src/hosting",
        &[
            "crate::hosting",
            "crate::server",
            "crate::replica",
            "crate::admin::AdminConnection",
            "crate::clerk",
            BELOW_THE_NODE,
        ],
    ),
    (
        "src/node/local.rs",
        &[
            "crate::admin::InitError",
            "crate::admin::init_plan",
            "crate::node",
            "crate::replica::stop",
            "crate::server",
            "crate::wire::client",
            "crate::wire::cluster",
        ],
    ),
    ("src/node/member.rs", &["crate::node::member", "crate::admin", PUBLIC_API, "raftmap_net::listen"]),
    (
        "src/node",
        &["crate::node", "crate::hosting", "crate::server", "crate::replica", "crate::clerk", BELOW_THE_NODE],
    ),
    ("src/admin/printable.rs", &["crate::admin::printable"]),
    ("src/admin/cluster_status.rs", &["crate::wire", "raftmap_net"]),
    ("src/admin", &["crate::admin", "crate::clerk", "crate::wire", "raftmap_net", "raftmap_storage::types"]),
    (
        "src/backup",
        &[
            "crate::admin",
            "crate::backup",
            "crate::clerk",
            "crate::kv",
            "crate::raft::membership::configuration",
            "crate::restore::progress",
            "crate::migrate::backup_age",
            "crate::replica::machine::time::anchors",
            "crate::restore::image_of_live_map",
            "crate::restore::input",
            "crate::server::io::snapshot::fields",
            "crate::wire",
            "raftmap_net",
            "raftmap_storage",
            PUBLIC_API,
        ],
    ),
    ("src/restore/progress.rs", &["crate::restore::progress"]),
    ("src/restore/input.rs", &["crate::restore::input", "crate::restore::progress", "raftmap_storage"]),
    (
        "src/restore",
        &[
            "crate::restore",
            "crate::kv",
            "crate::migrate",
            "crate::raft",
            "crate::replica",
            "crate::server",
            "raftmap_storage",
            "crate::wire::cluster",
        ],
    ),
    // Applications of the map: they stand on the public API, and no other module imports them.
    ("src/mapreduce", &["crate::mapreduce", PUBLIC_API]),
    (
        "src/redis",
        &[
            "crate::redis",
            PUBLIC_API,
            "crate::InternalSpace",
            "crate::Turn",
            "crate::storage::os::ephemeral_storage",
            "raftmap_net",
        ],
    ),
    ("src/typed", &["crate::typed", PUBLIC_API]),
    ("src/blocking", &["crate"]),
    (
        "src/http",
        &[
            "crate::http",
            PUBLIC_API,
            "crate::admin",
            "crate::chain",
            "crate::replica::effects::LatencyKind",
            "raftmap_net::listen",
        ],
    ),
    ("src/signposts.rs", &["crate"]),
    ("src/conversions.rs", &["crate", "raftmap_net"]),
    ("src/lib.rs", &["crate", "raftmap_net", "raftmap_storage"]),
    ("src/main.rs", &["crate::cli"]),
    ("src/cli", &["crate::cli", "raftmap"]),
    // Every package may import it, except in pure code.
    ("storage/process/src", &["crate"]),
    ("storage/src", &["crate"]),
    ("storage/tests", &["crate", "raftmap_storage"]),
    ("storage/benches", &["crate", "raftmap_storage"]),
    ("net/src", &["crate"]),
    ("python/src", &["crate", "raftmap"]),
    ("examples", &["crate", "raftmap"]),
    ("benches", &["crate", "raftmap", "raftmap_storage"]),
    ("tests", &["crate", "raftmap", "raftmap_net", "raftmap_storage"]),
    ("fuzz", &["crate", "raftmap", "raftmap_net", "raftmap_storage"]),
];

/// Public for tests and fuzzing alone: the command, the Python package and the examples do without.
const HIDDEN_MODULES: &[&str] = &[
    "raftmap::clerk",
    "raftmap::codec",
    "raftmap::hosting",
    "raftmap::kv",
    "raftmap::migrate",
    "raftmap::node",
    "raftmap::raft",
    "raftmap::replica",
    "raftmap::server",
    "raftmap::wire",
];
const PUBLIC_API_ONLY: &[&str] = &["src/cli", "src/main.rs", "python/src", "examples"];

/// The paths that [`PUBLIC_API`] stands for, given the text of `src/lib.rs`.
pub(crate) fn public_api(text: &str) -> Vec<String> {
    let lib = Source::new("src/lib.rs", text);
    let (mut exported, mut hidden) = (Vec::new(), false);
    for at in 0..lib.tokens.len() {
        let next =
            |word| (at..lib.tokens.len()).find(|at| lib.has_tokens_at(*at, &[word])).expect("valid Rust");
        if lib.has_tokens_at(at, &["pub", "mod"]) && lib.has_tokens_at(at + 3, &["{"]) {
            assert!(!hidden, "a hidden module in src/lib.rs needs a file of its own");
            exported.push(format!("crate::{}", lib.tokens[at + 2].text));
        } else if lib.has_tokens_at(at, &["pub", "use", "crate"]) && !hidden {
            let names = (at..next(";"))
                .filter(|at| [",", "}", ";"].iter().any(|end| lib.has_tokens_at(at + 1, &[end])));
            let names =
                names.map(|at| &lib.tokens[at].text).filter(|name| name.starts_with(char::is_alphabetic));
            exported.extend(names.map(|name| format!("crate::{name}")));
        }
        hidden = lib.has_tokens_at(at, &["doc", "(", "hidden"]) || hidden && !lib.has_tokens_at(at, &[";"]);
    }
    exported
}

/// Imports of ours against [`ALLOWED_IMPORTS`].
pub(crate) fn find_forbidden_imports(source: &Source) -> Vec<String> {
    let Some((_, allowed)) = ALLOWED_IMPORTS.iter().find(|(place, _)| is_within(&source.path, place)) else {
        return vec![
            source.violation_at(1, "no arrows are drawn for this file: give it a line in ALLOWED_IMPORTS"),
        ];
    };
    static EXPORTED: LazyLock<Vec<String>> = LazyLock::new(|| public_api(include_str!("../../src/lib.rs")));
    let permits = |path: &Path, allowed: &str| match allowed {
        PUBLIC_API => EXPORTED.iter().any(|exported| path.is_below(exported)),
        BELOW_THE_NODE => FOUNDATIONS.iter().any(|foundation| path.is_below(foundation)),
        _ => path.is_below(allowed),
    };
    let ours = ["crate", "raftmap", "raftmap_net", "raftmap_storage"];
    let face_only = is_within_any(&source.path, PUBLIC_API_ONLY);
    let wrong = |path: &&Path| {
        let hidden = face_only && HIDDEN_MODULES.iter().any(|hidden| path.is_below(hidden));
        hidden
            || ours.contains(&path.first_segment()) && !allowed.iter().any(|allowed| permits(path, allowed))
    };
    source
        .paths
        .iter()
        .filter(wrong)
        .map(|path| source.violation_at(path.line, &format!("may not import {}", path.name)))
        .collect()
}

/// Code without clock, file, thread, socket, randomness and async of its own.
const PURE_PATHS: &[&str] = &[
    "src/raft",
    "src/check",
    "src/kv",
    "src/wire",
    "src/codec.rs",
    "src/codec",
    "src/admin/init_addresses.rs",
    "src/admin/init_plan.rs",
    "src/clerk/machine.rs",
    "src/clerk/machine",
    "src/clerk/watch/cursor.rs",
    "src/clerk/lease/queue.rs",
    "src/replica",
    "src/hosting/sharing/holdings.rs",
    "src/hosting/sharing/succession.rs",
    "storage/src/random.rs",
    "storage/src/types.rs",
];
/// Within those: tests that read scripts, the environment or a model disk, the paths in the errors of tables, and the state of
/// a stream, which its job shares.
const IMPURE_PATHS: &[&str] = &[
    "src/raft/tests",
    "src/kv/tests",
    "src/wire/golden.rs",
    "src/replica/tests.rs",
    "src/replica/tests",
    "src/replica/log/evicted/tests.rs",
    "src/replica/log/writer/tests.rs",
    "src/replica/tables/tests.rs",
    "src/replica/tables/tests",
    "src/replica/tables/damage.rs",
    "src/replica/transfers/stream.rs",
];

/// The external items that pure code may use.
const PURE_ALLOWED: &[&str] = &[
    "std::hint::black_box",
    "std::any::Any",
    "std::array",
    "std::borrow",
    "std::cmp",
    "std::collections::BTreeMap",
    "std::collections::BTreeSet",
    "std::collections::VecDeque",
    "std::convert",
    "std::error::Error",
    "std::fmt",
    "std::iter",
    "std::marker",
    "std::mem",
    "std::net::IpAddr",
    "std::net::SocketAddr",
    "std::num",
    "std::ops",
    "std::panic::RefUnwindSafe",
    "std::panic::UnwindSafe",
    "std::slice",
    "std::str",
    "std::sync::Arc",
    "std::sync::Weak",
    "std::time::Duration",
    "std::vec",
    "bincode",
    "blake3",
    "bytes",
    "crc32fast",
    "imbl::OrdMap",
    "imbl::OrdSet",
    "imbl::ordmap",
    "imbl::shared_ptr",
    "raftmap_process::error",
    "raftmap_process::heap::SharedBytes",
    "serde",
    "smallvec",
    "thiserror",
    "tracing",
];
const PURE_FORBIDDEN_WORDS: &[&str] = &[
    "async",
    "await",
    "HashMap",
    "HashSet",
    "Instant",
    "RandomState",
    "SystemTime",
    "eprintln",
    "print",
    "println",
    "thread_local",
    "unsafe",
];

/// `packages` are the names by which code can reach another package.
pub(crate) fn find_impurities(source: &Source, packages: &[String]) -> Vec<String> {
    if !is_within_any(&source.path, PURE_PATHS) || is_within_any(&source.path, IMPURE_PATHS) {
        return Vec::new();
    }
    let foreign = |path: &&Path| {
        let first = path.first_segment();
        ["std", "core", "alloc", "raftmap_process"].contains(&first)
            || packages.iter().any(|package| package == first) && !first.starts_with("raftmap")
    };
    let allowed = |path: &Path| PURE_ALLOWED.iter().any(|allowed| path.is_below(allowed));
    let wrong = source.paths.iter().filter(foreign).filter(|path| !allowed(path));
    let mut found: Vec<String> = wrong
        .map(|path| source.violation_at(path.line, &format!("pure code may not use {}", path.name)))
        .collect();
    for token in source.tokens.iter().filter(|token| !token.literal) {
        if PURE_FORBIDDEN_WORDS.contains(&token.text.as_str()) {
            found.push(source.violation_at(token.line, &format!("`{}` in pure code", token.text)));
        }
    }
    found
}

/// Modules that also deny the lists of `clippy.toml`, which see through types.
pub(crate) const DENY_LISTED: &[&str] = &["src/check/mod.rs", "src/raft/mod.rs", "src/kv/mod.rs"];

pub(crate) fn find_missing_clippy_deny(source: &Source) -> Vec<String> {
    let wanted = ["#", "!", "[", "deny", "(", "clippy", "::", "disallowed_methods"];
    match DENY_LISTED.contains(&source.path.as_str()) && source.line_of_tokens(&wanted).is_none() {
        true => vec![source.violation_at(1, "must begin with deny(clippy::disallowed_methods)")],
        false => Vec::new(),
    }
}

/// Packages that one place alone may touch.
const RESTRICTED_PACKAGES: &[(&[&str], &[&str])] = &[
    (&["bincode"], &["src/codec.rs"]),
    (
        &["quinn", "quinn_proto", "rustls", "tokio_rustls", "rcgen", "x509_parser", "socket2", "webpki"],
        &[
            "net",
            "tests/wire",
            "tests/timed",
            "tests/fuzz",
            "tests/slow/ended_access.rs",
            "tests/slow/redis/access.rs",
        ],
    ),
];

pub(crate) fn find_restricted_package_uses(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    // The tables above name in strings what they fence in.
    if is_within(&source.path, "tests/tidy") {
        return found;
    }
    for path in &source.paths {
        let fence = RESTRICTED_PACKAGES.iter().find(|(packages, _)| packages.contains(&path.first_segment()));
        if fence.is_some_and(|(_, places)| !is_within_any(&source.path, places)) {
            found.push(source.violation_at(path.line, &format!("{} is fenced in elsewhere", path.name)));
        }
        // std has methods of the same names: only a full path says which is meant.
        if path.first_segment() == "fs2" && path.imported {
            found.push(source.violation_at(path.line, "fs2 is called by its full path, not imported"));
        }
    }
    found
}

/// The only file that persists temporary files, because that needs a sync before and after.
const TEMP_FILE_PERSIST_FILE: &str = "storage/src/os/mod.rs";

pub(crate) fn find_temp_file_persists(source: &Source) -> Vec<String> {
    let names_tempfile = source.paths.iter().any(|path| path.first_segment() == "tempfile");
    let mut found = Vec::new();
    for (at, token) in source.tokens.iter().enumerate().filter(|(_, token)| !token.literal) {
        let before = |word| at > 0 && source.has_tokens_at(at - 1, &[word]);
        // Ours takes the temporary file and a name; tempfile's, as a method, takes a name.
        let theirs = match token.text.as_str() {
            "persist" | "persist_noclobber" if before(".") => argument_count(source, at + 1) == 1,
            "persist" | "persist_noclobber" => names_tempfile && before("::"),
            _ => false,
        };
        if theirs && source.path != TEMP_FILE_PERSIST_FILE {
            found.push(source.violation_at(
                token.line,
                &format!("`{}` of a temporary file outside {TEMP_FILE_PERSIST_FILE}", token.text),
            ));
        }
    }
    found
}

/// How many arguments the call has whose bracket opens at `open`; 0 if none does.
fn argument_count(source: &Source, open: usize) -> usize {
    if !source.has_tokens_at(open, &["("]) {
        return 0;
    }
    let (mut depth, mut count, mut empty) = (0_usize, 0, true);
    for token in source.tokens.iter().skip(open) {
        match token.text.as_str() {
            "(" | "[" | "{" if !token.literal => depth += 1,
            ")" | "]" | "}" if !token.literal => depth = depth.saturating_sub(1),
            "," if !token.literal && depth == 1 => {
                count += usize::from(!empty);
                empty = true;
                continue;
            }
            _ => {}
        }
        match depth {
            0 => return count + usize::from(!empty),
            _ => empty = depth == 1 && token.text == "(" && !token.literal && count == 0 && empty,
        }
    }
    count
}

/// A benchmark calls the C API of this rival.
const LMDB_BENCH_FILE: &str = "benches/others/private-load/src/lmdb.rs";

/// The files of the product with unsafe code.
const UNSAFE_FILES: &[&str] = &[
    "storage/process/src/fork.rs",
    "storage/process/src/heap.rs",
    "storage/process/src/peer.rs",
    "storage/process/src/shared_memory.rs",
    "storage/process/src/threads.rs",
    "storage/src/os/map.rs",
];

/// Keywords that mark unfinished, unsafe or disabled code.
pub(crate) fn find_forbidden_keywords(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    for (at, token) in source.tokens.iter().enumerate().filter(|(_, token)| !token.literal) {
        let unfinished =
            ["todo", "unimplemented"].contains(&token.text.as_str()) && source.has_tokens_at(at + 1, &["!"]);
        let ignored = token.text == "ignore" && in_attribute(source, at);
        let unsafe_code = token.text == "unsafe"
            && !UNSAFE_FILES.contains(&&*source.path)
            && source.path != LMDB_BENCH_FILE;
        // They would bring code in past the module that these rules take a file for.
        let smuggled = token.text == "include" && source.has_tokens_at(at + 1, &["!"])
            || source.has_tokens_at(at, &["path", "="])
                && in_attribute(source, at)
                && !is_within_any(&source.path, &["tests", "src/cli"])
                && !is_command_in_python(source, at);
        if unfinished || ignored || unsafe_code || smuggled {
            found.push(source.violation_at(token.line, &format!("`{}`", token.text)));
        }
    }
    found
}

/// Whether the attribute `path` at `at` makes the command a module of the Python package, under the name that it has.
fn is_command_in_python(source: &Source, at: usize) -> bool {
    let names_command = source.tokens.get(at + 2).is_some_and(|path| path.text == "../../src/cli/mod.rs");
    source.path == "python/src/lib.rs" && names_command
}

/// Whether the token lies in `#[…]` or `#![…]`.
fn in_attribute(source: &Source, at: usize) -> bool {
    let mut depth = 0_usize;
    for back in (0..at).rev() {
        let token = &source.tokens[back];
        match token.text.as_str() {
            "]" | ")" if !token.literal => depth += 1,
            "[" | "(" if !token.literal && depth > 0 => depth -= 1,
            "[" if !token.literal => {
                let before =
                    |words: &[&str]| back >= words.len() && source.has_tokens_at(back - words.len(), words);
                return before(&["#"]) || before(&["#", "!"]);
            }
            "{" | "}" | ";" if !token.literal => return false,
            _ => {}
        }
    }
    false
}

/// The longest file, in lines.
const LINES_MAX: usize = 900;
/// In two pieces each, so that this file does not find itself.
const FORBIDDEN_TEXT: &[&str] = &[
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X:"),
    concat!("```", "ignore"),
    concat!("/wo", "rk/"),
    concat!("/ho", "me/"),
    concat!("/ro", "ot/"),
    concat!("/tm", "p/"),
    concat!("<<<", "<<<<"),
    concat!(">>>", ">>>>"),
];

/// Any text file, whatever its language.
pub(crate) fn find_text_violations(path: &str, content: &str) -> Vec<String> {
    let lines = content.lines().count();
    let is_made_by_a_tool = path.ends_with(".lock") || path.ends_with(".patch");
    let long = lines > LINES_MAX && !is_made_by_a_tool;
    let mut found: Vec<String> =
        long.then(|| format!("{path}: {lines} lines, {LINES_MAX} allowed")).into_iter().collect();
    for (line, text) in (1..).zip(content.lines()) {
        for word in FORBIDDEN_TEXT.iter().filter(|word| text.contains(**word)) {
            found.push(format!("{path}:{line}: {word:?}"));
        }
    }
    found
}

/// The names by which code reaches the packages of a manifest.
pub(crate) fn dependency_names(manifest: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut dependencies = false;
    for line in manifest.lines() {
        if let Some(section) = line.strip_prefix('[') {
            dependencies = section.trim_end_matches(']').ends_with("dependencies");
        } else if let Some((name, _)) = line.split_once('=').filter(|_| dependencies) {
            let name = name.trim().trim_end_matches(".workspace");
            names.extend((!name.starts_with('#')).then(|| name.replace('-', "_")));
        }
    }
    names
}

/// A dependency under another name would pass every fence.
pub(crate) fn find_renamed_dependencies(path: &str, content: &str) -> Vec<String> {
    let renames = |line: &&str| line.replace(' ', "").contains("package=");
    content.lines().filter(renames).map(|line| format!("{path}: a dependency renamed: {line}")).collect()
}

#[cfg(test)]
#[path = "planted.rs"]
pub(crate) mod tests;
