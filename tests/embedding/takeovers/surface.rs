//! Fails if a public method of a map's handles, or a command with `--dir`, has neither a row nor an exemption.
//!
//! The methods are read from the source, whose layout `cargo fmt` fixes. A *handle* is any type of `src/blocking`, and any type
//! of the client that has an async method or is a stream. Hidden methods are no part of the API, and are left out.
//!
//! A method is named `Type::method`. The async API's `Clerk` and `Monitor` also stand for the blocking API's `Map` and `Node`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::callers::Api;
use super::{calls, commands};

/// The methods that need no row, by reason. Each line has a type and some of its methods, in whichever API has them.
const EXEMPT_METHODS: &[(&str, &[&str])] = &[
    (
        "it makes another handle, and sends nothing",
        &[
            "Clerk within typed queue resolving with_deadline with_reads with_one_cluster",
            "Map clerk node block_on",
            "Node clerk monitor",
            "Monitor with_deadline",
            "TypedMap during at within key keys decode_key",
            "TypedAttempt within",
            "TypedSnapshot within",
            "TypedMirror bytes",
            "Queue typed with_ttl with_attempts",
        ],
    ),
    (
        "it tells or waits for what this process knows, and sends nothing",
        &[
            "Clerk seen saw cluster_id",
            "Node leader options reload_identity stop_reason stop_reason_timeout stopped runs_member",
            "Monitor changes has_stopped runs_member stop_reason",
            "ClusterChanges next",
            "Snapshot index",
            "TypedSnapshot index",
            "Mirror view age",
            "TypedMirror get range view age",
            "Lock token held is_held valid_for lost",
            "Election holder",
            "Job value attempts is_held",
            "FailedJob value bytes attempts reason failed_at",
        ],
    ),
    (
        "it adds a step or a condition to the commit of `transact`, which has a row",
        &[
            "Attempt when put put_for replace append add add_for touch keep delete clear push push_for",
            "Attempt push_job push_job_after done",
            "TypedAttempt when put put_for replace add add_for touch keep delete clear push push_for",
        ],
    ),
    (
        "it makes a map that is not shared",
        &[
            "Clerk connect connect_by_name connect_pinned",
            "Node open start start_member temporary",
            "Map open start start_member temporary",
        ],
    ),
    ("it needs a list of members, which a shared map lacks", &["Node init_cluster", "Map init_cluster"]),
    ("it only calls its namesake of `Node`, which has a row", &["Map wait_ready wait_serving"]),
    ("it ends the handle, and must not wait for a host", &["Node shutdown crash", "Map close crash"]),
    ("its type is the `Job` of MapReduce, which only shares its name with a handle", &["Job new check"]),
    ("its type is hidden, and serves `transact`, which has a row", &["Turn commit length_after_conflict"]),
];

/// The commands whose `--dir` is not that of a shared map, but of a node that they run, make or read offline.
const EXEMPT_COMMANDS: &[&str] = &["serve", "restore", "log", "bench", "demo", "torture"];

/// The calls that are no methods, and so are not found in the source.
const FUNCTIONS: &[&str] = &["redis::listen"];

/// Where the handles of the async API are defined. Their methods may be anywhere.
const ASYNC_HANDLE_PLACES: &[&str] = &["clerk", "typed", "backup", "node/mod.rs", "node/monitor"];

/// These have no handles, but types of the same names.
const SKIPPED_PLACES: &[&str] = &["kv", "raft", "cli"];

#[test]
fn every_public_method_has_a_row_or_an_exemption() {
    let methods = public_methods();
    let mut covered = BTreeSet::new();
    for row in calls::rows() {
        for name in row.methods.split(' ').filter(|name| !FUNCTIONS.contains(name)) {
            let method = method_in(row.api, name);
            assert!(methods.contains(&method), "a row names {method:?}, which does not exist");
            covered.insert(method);
        }
    }

    for line in EXEMPT_METHODS.iter().flat_map(|(_, lines)| *lines) {
        let (owner, names) = line.split_once(' ').unwrap();
        for name in names.split(' ').map(|name| format!("{owner}::{name}")) {
            let exempt = [Api::Async, Api::Blocking].map(|api| method_in(api, &name));
            assert!(
                exempt.iter().any(|method| methods.contains(method)),
                "{name} is exempt, but does not exist"
            );
            covered.extend(exempt);
        }
    }

    let missing = Vec::from_iter(methods.difference(&covered));
    assert!(missing.is_empty(), "give each of these a row in calls/, or an exemption: {missing:?}");
}

#[test]
fn every_command_with_a_directory_has_a_row_or_an_exemption() {
    // The completions for fish have one line for each flag of each command.
    let completions = support::run(&["completions", "fish"]).expect_code(0);
    let with_dir = completions.stdout_text().lines().filter(|line| line.contains(" -l dir "));
    let found = with_dir.filter_map(|line| line.split_once("using_subcommand ")?.1.split(['"', ';']).next());

    let covered =
        commands::ROWS.iter().map(commands::CommandRow::subcommand).chain(EXEMPT_COMMANDS.iter().copied());
    assert_eq!(BTreeSet::from_iter(found), BTreeSet::from_iter(covered));
}

/// The method that `name` stands for in `api`.
fn method_in(api: Api, name: &str) -> (Api, String) {
    match api {
        Api::Async => (api, name.into()),
        Api::Blocking => (api, name.replace("Clerk::", "Map::").replace("Monitor::", "Node::")),
    }
}

struct Method {
    owner: String,
    name: String,
    is_async: bool,
}

fn public_methods() -> BTreeSet<(Api, String)> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let is_in =
        |file: &Path, places: &[&str]| places.iter().any(|place| file.starts_with(source.join(place)));
    let mut found = Vec::new();
    let mut async_handles = BTreeSet::new();
    for file in rust_files(&source).into_iter().filter(|file| !is_in(file, SKIPPED_PLACES)) {
        let api = if is_in(&file, &["blocking"]) { Api::Blocking } else { Api::Async };
        for method in methods_in(&std::fs::read_to_string(&file).unwrap()) {
            if method.is_async && is_in(&file, ASYNC_HANDLE_PLACES) {
                async_handles.insert(method.owner.clone());
            }
            found.push((api, method));
        }
    }

    found.retain(|(api, method)| *api == Api::Blocking || async_handles.contains(&method.owner));
    found.into_iter().map(|(api, Method { owner, name, .. })| (api, format!("{owner}::{name}"))).collect()
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// The public methods in the text of a file. A stream or an iterator counts as having the method `next`.
fn methods_in(text: &str) -> Vec<Method> {
    let mut methods = Vec::new();
    let mut owner = None;
    let mut is_hidden = false;
    for line in text.lines() {
        let words = words_outside_generics(line);
        let words = Vec::from_iter(words.iter().map(String::as_str));
        match words[..] {
            ["impl", "Stream" | "Iterator", "for", owner] => {
                methods.push(Method { owner: owner.into(), name: "next".into(), is_async: true });
            }
            ["impl", .., name] if line.starts_with("impl") => owner = Some(name.to_owned()),
            ["doc", "hidden"] => is_hidden = true,
            // The other first words are those of the blocking API's macro `forward`.
            ["pub", "fn", name, ..]
            | ["pub", "async" | "const", "fn", name, ..]
            | ["wait" | "timed" | "open" | "wrap" | "direct", "fn", name, ..] => {
                if let Some(owner) = owner.clone().filter(|_| !is_hidden) {
                    let is_async = words[1] == "async" || line.contains("impl Future");
                    methods.push(Method { owner, name: name.into(), is_async });
                }
                is_hidden = false;
            }
            _ if line == "}" => (owner, is_hidden) = (None, false),
            _ => {}
        }
    }
    methods
}

/// The identifiers of a line of code, except those between angle brackets. A comment has none.
fn words_outside_generics(line: &str) -> Vec<String> {
    let mut depth = 0;
    let code = line.split("//").next().unwrap().chars().map(|letter| {
        depth += i32::from(letter == '<') - i32::from(letter == '>');
        if depth == 0 && (letter.is_alphanumeric() || letter == '_') { letter } else { ' ' }
    });
    String::from_iter(code).split_whitespace().map(String::from).collect()
}
