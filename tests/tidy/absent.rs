//! Constructs that are banned, so that the faults they allow cannot happen. Planted violations at the end test each rule.

use super::rules::Source;

/// TLS early data can be recorded and replayed. One test sends it all the same.
const EARLY_DATA_NAMES: &[&str] = &["into_0rtt"];
const EARLY_DATA_TEST_FILES: &[&str] = &["tests/wire/bare.rs", "tests/wire/hostile/packets.rs"];
/// The only values that these settings may have.
const EARLY_OFF: &[[&str; 4]] =
    &[["max_early_data_size", "=", "0", ";"], ["enable_early_data", "=", "false", ";"]];

pub(crate) fn find_early_data(source: &Source) -> Vec<String> {
    if EARLY_DATA_TEST_FILES.contains(&source.path.as_str()) {
        return Vec::new();
    }
    let code: Vec<_> = source.tokens.iter().filter(|token| !token.literal).collect();
    let off = |at: usize, wanted: &[&str; 4]| {
        wanted
            .iter()
            .enumerate()
            .all(|(ahead, word)| code.get(at + ahead).is_some_and(|token| token.text == *word))
    };
    let on = |at: usize| {
        EARLY_DATA_NAMES.contains(&code[at].text.as_str())
            || EARLY_OFF.iter().any(|wanted| code[at].text == wanted[0] && !off(at, wanted))
    };
    (0..code.len())
        .filter(|at| on(*at))
        .map(|at| format_violation(source, code[at].line, &code[at].text))
        .collect()
}

/// A write through a mapping kills the process where the disk is full.
const WRITABLE_MMAP_NAMES: &[&str] =
    &["MmapMut", "MmapRaw", "make_mut", "map_anon", "map_copy", "map_mut", "map_raw"];

pub(crate) fn find_writable_mmaps(source: &Source) -> Vec<String> {
    let maps = source.paths.iter().any(|path| path.first_segment() == "memmap2");
    let wrong = |text: &str| WRITABLE_MMAP_NAMES.contains(&text) && (maps || text != "make_mut");
    let code = source.tokens.iter().filter(|token| !token.literal && wrong(&token.text));
    code.map(|token| format_violation(source, token.line, &token.text)).collect()
}

fn format_violation(source: &Source, line: usize, description: &str) -> String {
    format!("{}:{line}: `{description}`", source.path)
}

/// The wall clock can be set, so no name, id, timeout or expiry may depend on it. This covers the product and its tests.
const WALL_CLOCK_NAMES: &[&str] = &["SystemTime", "UNIX_EPOCH", "modified"];
const DIRS_WITHOUT_WALL_CLOCK: &[&str] = &["src/", "storage/process/src/", "storage/src/", "net/src/"];
/// Clients of Redis may name a date. It becomes a length of time before anything is written. A private map may ask for
/// TTLs that run by the wall clock. The time of a file's creation is only compared with a record of itself.
/// A client's certificate and the TTLs in an export end at a date. A job records when it is due or has failed, for people and for exports.
const FILES_WITH_WALL_CLOCK: &[&str] = &[
    "net/src/identity/expiry.rs",
    "src/blocking/queue.rs",
    "src/clerk/clock.rs",
    "src/clerk/queue/failed.rs",
    "src/cli/commands/export.rs",
    "src/cli/commands/import/batches.rs",
    "src/cli/commands/import/formats/round_trips.rs",
    "src/cli/commands/import/jobs.rs",
    "src/lines/pairs.rs",
    "src/mapreduce/input.rs",
    "src/redis/handlers/expiry.rs",
    "storage/src/os/birth.rs",
];

pub(crate) fn find_wall_clock_uses(source: &Source) -> Vec<String> {
    if FILES_WITH_WALL_CLOCK.contains(&source.path.as_str())
        || !DIRS_WITHOUT_WALL_CLOCK.iter().any(|place| source.path.starts_with(place))
    {
        return Vec::new();
    }
    let code = source
        .tokens
        .iter()
        .filter(|token| !token.literal && WALL_CLOCK_NAMES.contains(&token.text.as_str()));
    code.map(|token| format_violation(source, token.line, &token.text)).collect()
}

/// Peers send only numbers and bytes, and the code that receives them has no file paths. `src/wire` has none because it is
/// pure.
const DIR_WITHOUT_FILE_PATHS: &str = "net/src/";
/// Certificates come from files, and the operator says from which.
const DIR_WITH_FILE_PATHS: &str = "net/src/identity/";

pub(crate) fn find_file_paths_in_transport(source: &Source) -> Vec<String> {
    if !source.path.starts_with(DIR_WITHOUT_FILE_PATHS) || source.path.starts_with(DIR_WITH_FILE_PATHS) {
        return Vec::new();
    }
    let files = ["std::fs", "std::path", "tokio::fs", "std::os"];
    let wrong = source.paths.iter().filter(|path| files.iter().any(|files| path.is_below(files)));
    wrong.map(|path| format_violation(source, path.line, &path.name)).collect()
}

/// A few bytes that become many: only the command does that, to files that its user names.
const DECOMPRESSION_PACKAGES: &[&str] = &[
    "async-compression",
    "brotli",
    "brotli-decompressor",
    "bzip2",
    "bzip2-rs",
    "flate2",
    "libz-sys",
    "lz4",
    "lz4_flex",
    "lzma-rs",
    "lzma-rs2",
    "miniz_oxide",
    "ruzstd",
    "snap",
    "xz2",
    "zip",
    "zlib-rs",
    "zopfli",
    "zstd",
    "zstd-safe",
];

/// The packages that may depend on one of them. Tables are compressed by the node that writes them, and never sent as they are.
const DECOMPRESSING_PACKAGES: [(&str, &str); 5] = [
    ("raftmap-storage", "lz4_flex"),
    ("raftmap", "flate2"),
    // It compiles the command.
    ("raftmap-python", "flate2"),
    ("flate2", "miniz_oxide"),
    ("flate2", "zlib-rs"),
];

/// The readers of backups and of the files that the command is given.
const GZIP_READERS: &[&str] =
    &["tests/tidy/", "src/restore/input.rs", "src/cli/args/", "src/cli/commands/import/"];

pub(crate) fn find_gzip_uses(source: &Source) -> Vec<String> {
    if GZIP_READERS.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let uses = source.paths.iter().filter(|path| path.first_segment() == "flate2");
    uses.map(|path| format_violation(source, path.line, &path.name)).collect()
}

/// `lock` is the list of all packages that are built, each with its dependencies.
pub(crate) fn find_decompression_dependencies(lock: &str) -> Vec<String> {
    let (mut package, mut found) = ("", Vec::new());
    for line in lock.lines() {
        package = line.strip_prefix("name = \"").map_or(package, |name| name.trim_end_matches('"'));
        let Some(used) = line.strip_prefix(" \"").and_then(|used| used.split([' ', '"']).next()) else {
            continue;
        };
        if DECOMPRESSION_PACKAGES.contains(&used) && !DECOMPRESSING_PACKAGES.contains(&(package, used)) {
            found.push(format!("{package} decompresses by {used}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{assert_flagged, assert_not_flagged};

    #[test]
    fn the_absence_rules_detect_planted_violations() {
        for code in [
            "fn f() { connecting.into_0rtt() }",
            "tls.max_early_data_size = u32::MAX;",
            "tls.max_early_data_size = 0 + 1;",
            "client.enable_early_data = true;",
        ] {
            assert_flagged(find_early_data, "net/src/tls.rs", code);
            assert_not_flagged(find_early_data, "tests/wire/hostile/packets.rs", code);
        }
        assert_not_flagged(find_early_data, "net/src/tls.rs", "tls.max_early_data_size = 0; // into_0rtt");
        for code in
            ["use memmap2::MmapMut;", "use memmap2::Mmap; fn f() { map.make_mut() }", "o.map_mut(&file)"]
        {
            assert_flagged(find_writable_mmaps, "storage/src/os/map.rs", code);
        }
        assert_not_flagged(
            find_writable_mmaps,
            "src/kv/store/pairs.rs",
            "Arc::make_mut(&mut map); let x = \"MmapMut\";",
        );
        for code in
            ["let now = std::time::SystemTime::now();", "use std::time::*; UNIX_EPOCH", "file.modified()"]
        {
            for path in ["src/node/mod.rs", "storage/src/boots.rs", "net/src/identity/dev.rs"] {
                assert_flagged(find_wall_clock_uses, path, code);
            }
            assert_not_flagged(find_wall_clock_uses, "tests/cli/lab.rs", code);
        }
        assert_not_flagged(find_wall_clock_uses, "src/node/mod.rs", "Instant::now() // SystemTime");
        for code in ["use std::fs::File;", "fn f(name: std::path::PathBuf) {}", "tokio::fs::read(name)"] {
            assert_flagged(find_file_paths_in_transport, "net/src/peers/snapshot.rs", code);
            assert_not_flagged(find_file_paths_in_transport, "net/src/identity/mod.rs", code);
            assert_not_flagged(find_file_paths_in_transport, "src/server/io/jobs.rs", code);
        }
        assert_flagged(find_gzip_uses, "src/http/mod.rs", "use flate2::read::GzDecoder;");
        assert_not_flagged(find_gzip_uses, "src/restore/input.rs", "use flate2::read::GzDecoder;");
        let lock = "name = \"raftmap\"\n \"flate2\",\nname = \"quinn\"\n \"bytes\",\n \"flate2 1.0.0\",\n";
        assert_eq!(find_decompression_dependencies(lock), ["quinn decompresses by flate2"]);
    }
}
