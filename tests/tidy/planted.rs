//! Violations of each rule, planted to see it red.

use super::*;

/// Each of these lines, put in that file, is found; and the file's neighbour may have it.
#[track_caller]
pub(crate) fn assert_flagged(rule: impl Fn(&Source) -> Vec<String>, file: &str, code: &str) {
    assert!(!rule(&Source::new(file, code)).is_empty(), "not found in {file}: {code}");
}

#[track_caller]
pub(crate) fn assert_not_flagged(rule: impl Fn(&Source) -> Vec<String>, file: &str, code: &str) {
    assert_eq!(rule(&Source::new(file, code)), Vec::<String>::new(), "{file}: {code}");
}

fn find_impurities_in_sample(source: &Source) -> Vec<String> {
    find_impurities(source, &["tokio".into(), "rand".into(), "imbl".into(), "bytes".into()])
}

#[test]
fn the_import_rule_detects_planted_forbidden_imports() {
    for code in [
        "use crate::kv::Command;",
        "use super::kv;",
        "fn f() { crate::node::open::open() }",
        "use crate::{config, raft::Raft};",
        "use crate as ours;",
        "use super::*;",
        "use crate::net;",
        "use raftmap_storage::{types::Index, Wal};",
        "use raftmap_storage as disk;",
        "extern crate raftmap_net;",
        "type X = ::raftmap_net::Peers;",
        "#[cfg(test)] mod tests { use crate::wire::peer; }",
    ] {
        assert_flagged(find_forbidden_imports, "src/raft/mod.rs", code);
    }
    assert_flagged(find_forbidden_imports, "src/kv/store/pairs.rs", "use super::super::super::raft::Raft;");
    assert_flagged(
        find_forbidden_imports,
        "src/kv/store/pairs.rs",
        "#[serde(with = \"crate::wire::octets\")] struct X;",
    );
    assert_flagged(find_forbidden_imports, "src/codec.rs", "use crate::kv::Command;");
    assert_flagged(find_forbidden_imports, "src/clerk/mod.rs", "use crate::node::Node;");
    assert_flagged(find_forbidden_imports, "src/clerk/mod.rs", "use raftmap_storage::Wal;");
    assert_flagged(find_forbidden_imports, "src/node/mod.rs", "use crate::cli::calls;");
    assert_flagged(find_forbidden_imports, "src/hosting/mod.rs", "use crate::node::Node;");
    assert_flagged(find_forbidden_imports, "src/server/mod.rs", "use crate::Node;");
    assert_flagged(find_forbidden_imports, "src/server/mod.rs", "use crate::hosting::sharing;");
    assert_flagged(find_forbidden_imports, "src/replica/mod.rs", "use crate::clerk::Clerk;");
    assert_flagged(find_forbidden_imports, "src/cli/commands/serve.rs", "use raftmap_storage::Wal;");
    assert_flagged(find_forbidden_imports, "src/cli/commands/serve.rs", "use raftmap::{Node, node::Host};");
    assert_flagged(find_forbidden_imports, "src/replica/machine.rs", "use crate::server::io::inbox::Inbox;");
    assert_not_flagged(find_forbidden_imports, "src/replica/machine.rs", "pub(in crate::server) fn f() {}");
    assert_flagged(find_forbidden_imports, "examples/embedded.rs", "fn f(x: raftmap::raft::Raft) {}");
    assert_flagged(find_forbidden_imports, "storage/src/wal/mod.rs", "use raftmap_net::Peers;");
    assert_flagged(find_forbidden_imports, "net/src/lib.rs", "use raftmap_storage::types::Term;");
    assert_flagged(find_forbidden_imports, "src/kv/mod.rs", "use crate::mapreduce::Job;");
    assert_flagged(find_forbidden_imports, "src/newcomer.rs", "");

    assert_not_flagged(
        find_forbidden_imports,
        "src/raft/mod.rs",
        "use raftmap_storage::types::{Index, Term}; use self::log::Log; use super::raft;",
    );
    assert_not_flagged(
        find_forbidden_imports,
        "src/raft/log.rs",
        "use super::error::E; mod tests { use super::super::Ready; } // crate::kv::X",
    );
    assert_not_flagged(
        find_forbidden_imports,
        "src/kv/mod.rs",
        "use crate::codec::CodecError; use std::collections::BTreeMap;",
    );
    assert_not_flagged(
        find_forbidden_imports,
        "src/cli/commands/serve.rs",
        "use raftmap::{Node, storage::os::OsFs}; use crate::cli::exit;",
    );
    assert_not_flagged(find_forbidden_imports, "storage/src/wal/mod.rs", "use crate::types::Term;");
}

#[test]
fn the_import_rule_detects_planted_imports_past_the_public_api() {
    for file in ["src/mapreduce/store.rs", "src/redis/store.rs", "src/typed/key.rs", "src/http/page.rs"] {
        for code in [
            "use crate::clerk::Clerk;",
            "use crate::kv::Keys;",
            "use crate::config::NodeConfig;",
            "use crate::MemberNote;",
            "use crate::blocking::Map;",
            "use crate::storage::Wal;",
            "use crate::*;",
            "use crate as ours;",
            "use raftmap_storage::Wal;",
        ] {
            assert_flagged(find_forbidden_imports, file, code);
        }
        assert_not_flagged(
            find_forbidden_imports,
            file,
            "use crate::{Clerk, Error::Stopped, Scan, free_addresses, results::Pairs};",
        );
    }
    assert_flagged(find_forbidden_imports, "src/redis/store.rs", "use crate::allow_short_wait;");
    assert_flagged(find_forbidden_imports, "src/redis/store.rs", "use crate::mapreduce::Job;");
    assert_flagged(find_forbidden_imports, "src/kv/mod.rs", "use crate::Clerk;");
    let lib = "pub mod a; #[doc(hidden)] pub mod b; pub use crate::b::{C, d::E as F,}; #[doc(hidden)] pub use crate::b::G;
        pub mod h { pub use crate::b::I; } use crate::b::J; pub(crate) use crate::b::K; pub use other as l;";
    assert_eq!(public_api(lib), ["crate::C", "crate::F", "crate::h", "crate::I"]);
}

#[test]
fn the_purity_rule_detects_planted_io_and_clocks() {
    for code in [
        "use std::time::Instant;",
        "use std::{time::{Duration, SystemTime}};",
        "use std::time;",
        "use std::collections::*;",
        "let now = std::time::Instant::now();",
        "use core::hash::BuildHasher;",
        "use std::collections::HashMap;",
        "let order = HashMap::new();",
        "std::thread::spawn(f)",
        "use std::fs::File;",
        "std::env::var(\"X\")",
        "use rand::random;",
        "tokio::spawn(f)",
        "use imbl::HashMap;",
        "async fn f() {}",
        "f().await",
        "thread_local! { static X: u8 = 0 }",
        "mod tests { use std::thread::sleep; }",
    ] {
        assert_flagged(find_impurities_in_sample, "src/raft/log.rs", code);
        assert_flagged(find_impurities_in_sample, "src/replica/machine.rs", code);
        assert_not_flagged(find_impurities_in_sample, "src/node/mod.rs", code);
        assert_not_flagged(find_impurities_in_sample, "src/raft/tests/harness/disk.rs", code);
    }
    assert_not_flagged(
        find_impurities_in_sample,
        "src/kv/store/pairs.rs",
        "use imbl::{OrdMap, ordmap}; use bytes::Bytes; use std::time::Duration; // Instant",
    );
    assert_flagged(find_missing_clippy_deny, "src/raft/mod.rs", "#![deny(missing_docs)]");
    assert_not_flagged(
        find_missing_clippy_deny,
        "src/raft/mod.rs",
        "#![deny(clippy::disallowed_methods, missing_docs)]",
    );
}

#[test]
fn the_package_rule_detects_planted_uses_of_restricted_packages() {
    assert_flagged(find_restricted_package_uses, "src/wire/mod.rs", "fn f() { bincode::serde::encode(x) }");
    assert_flagged(find_restricted_package_uses, "src/server/io/peers/mod.rs", "use quinn::Connection;");
    assert_flagged(find_restricted_package_uses, "src/server/io/peers/mod.rs", "use {std::fmt, quinn as q};");
    assert_flagged(find_restricted_package_uses, "storage/src/os/mod.rs", "use fs2::FileExt;");
    assert_not_flagged(find_restricted_package_uses, "storage/src/os/mod.rs", "fs2::FileExt::lock(&file)");
    assert_not_flagged(find_restricted_package_uses, "net/src/tls.rs", "use quinn::Connection;");
    assert_flagged(find_temp_file_persists, "storage/src/boots.rs", "temp.persist(path)");
    assert_flagged(find_temp_file_persists, "storage/src/boots.rs", "temp.persist(&path.join(a, b),)");
    assert_flagged(
        find_temp_file_persists,
        "storage/src/boots.rs",
        "use tempfile::NamedTempFile as T; T::persist(temp, path)",
    );
    assert_not_flagged(find_temp_file_persists, "storage/src/boots.rs", "fs.persist(temp, &path)");
    assert_not_flagged(
        find_temp_file_persists,
        "storage/src/boots.rs",
        "fs.persist((a, b), &path.join(x)); self.persisted = true",
    );
    assert_not_flagged(find_temp_file_persists, TEMP_FILE_PERSIST_FILE, "temp.persist(path)");
}

#[test]
fn the_keyword_rule_detects_planted_unsafe_todo_and_ignore() {
    for code in [
        "fn f() { unsafe { g() } }",
        "unsafe impl Send for X {}",
        "#[test] #[ignore] fn f() {}",
        "#[ignore = \"slow\"] fn f() {}",
        "#[cfg_attr(miri, ignore)] fn f() {}",
        "fn f() { todo!() }",
        "fn f() { unimplemented!(\"later\") }",
        "include!(\"other.rs\");",
        "#[path = \"other.rs\"] mod x;",
    ] {
        assert_flagged(find_forbidden_keywords, "storage/src/wal/mod.rs", code);
    }
    assert_not_flagged(find_forbidden_keywords, UNSAFE_FILES[0], "let map = unsafe { f() };");
    assert_not_flagged(
        find_forbidden_keywords,
        "src/a.rs",
        "#![deny(unsafe_code)] // unsafe, todo!()\nfn ignore(path: X) { path == todo; [ignore] }",
    );
    assert_not_flagged(
        find_forbidden_keywords,
        "src/a.rs",
        "const HELP: &str = \"#[ignore] unsafe todo!()\"; include_str!(\"x\")",
    );
}

#[test]
fn the_text_rule_detects_planted_markers_and_overlong_files() {
    for word in FORBIDDEN_TEXT {
        assert_eq!(find_text_violations("a.md", &format!("one\ntwo {word} three")).len(), 1, "{word}");
    }
    assert_eq!(find_text_violations("a.rs", &"x\n".repeat(LINES_MAX)), Vec::<String>::new());
    assert_eq!(find_text_violations("a.rs", &"x\n".repeat(LINES_MAX + 1)).len(), 1);
}

#[test]
fn dependency_names_are_parsed_from_a_manifest() {
    let names = dependency_names(
        "[package]\nname = \"x\"\n[dependencies]\na-b = \"1\"\n# c = 1\n[dev-dependencies]\nd.workspace = true\n[x]\ne = 1",
    );
    assert_eq!(names, ["a_b", "d"]);
    assert_eq!(find_renamed_dependencies("Cargo.toml", "x = { package = \"bincode\" }").len(), 1);
    assert_eq!(find_renamed_dependencies("Cargo.toml", "[package]\nx = { path = \"x\" }").len(), 0);
}
