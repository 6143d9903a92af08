//! The links, files and functions that the pages name must exist.

use std::collections::BTreeSet;

type File = (String, String);

/// Pages for contributors, whose file names and identifiers must exist.
const INTERNAL_PAGES: &[&str] = &["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/internals/"];
/// Where a path in them may begin.
const PATH_ROOTS: &[&str] = &["", "src/", "storage/src/", "net/src/", "tests/"];

/// Links that lead nowhere, in every page.
pub(crate) fn find_broken_links(files: &[File]) -> Vec<String> {
    let mut wrong = Vec::new();
    for (path, page) in files.iter().filter(|(path, _)| path.ends_with(".md")) {
        for link in prose_lines(page).flat_map(link_targets) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { resolve_link(path, file) };
            let found = files.iter().find(|(there, _)| *there == target);
            let is_there = found.is_some_and(|(_, text)| anchor.is_empty() || anchors(text).contains(anchor));
            if !is_there && !is_folder(files, &target) {
                wrong.push(format!("{path}: {link} leads nowhere"));
            }
        }
    }
    wrong
}

/// Lines outside of code blocks.
fn prose_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut code = false;
    page.lines().filter(move |line| {
        code ^= line.starts_with("```");
        !code
    })
}

/// The code spans of a line.
fn code_spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// Where its links lead, but for other sites.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    let behind = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    behind.filter(|link| !link.contains("://") && !link.contains(' '))
}

/// The path of `link` in the page at `path`.
fn resolve_link(path: &str, link: &str) -> String {
    let mut place: Vec<&str> = path.split('/').collect();
    place.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(place.pop()),
            "." | "" => {}
            part => place.push(part),
        }
    }
    place.join("/")
}

fn is_folder(files: &[File], path: &str) -> bool {
    let inside = format!("{}/", path.trim_end_matches('/'));
    files.iter().any(|(there, _)| there.starts_with(&inside))
}

/// The anchors of the headings: lower case, with hyphens for spaces.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings = prose_lines(page)
        .filter_map(|line| line.strip_prefix('#'))
        .map(|line| line.trim_start_matches('#').trim());
    let anchor = |heading: &str| {
        let kept = heading.chars().filter(|char| char.is_alphanumeric() || matches!(char, ' ' | '-' | '_'));
        kept.flat_map(char::to_lowercase).map(|char| if char == ' ' { '-' } else { char }).collect()
    };
    headings.map(anchor).collect()
}

/// Files, folders, types and functions that the internal pages name and the code does not have.
pub(crate) fn find_unknown_names(files: &[File]) -> Vec<String> {
    let words: Vec<BTreeSet<&str>> =
        files.iter().filter(|(path, _)| path.ends_with(".rs")).map(|(_, text)| identifiers(text)).collect();
    let mut wrong = Vec::new();
    for (path, page) in
        files.iter().filter(|(path, _)| INTERNAL_PAGES.iter().any(|place| path.starts_with(place)))
    {
        for name in prose_lines(page).flat_map(code_spans) {
            let is_there = if is_path(name) {
                PATH_ROOTS.iter().any(|root| exists(files, &format!("{root}{name}")))
            } else if is_item(name) {
                let parts: Vec<&str> = name.split("::").collect();
                words.iter().any(|words| parts.iter().all(|part| words.contains(part)))
                    || exists(files, &format!("src/{}", name.replace("::", "/")))
            } else {
                true
            };
            if !is_there {
                wrong.push(format!("{path}: there is no `{name}`"));
            }
        }
    }
    wrong
}

fn identifiers(text: &str) -> BTreeSet<&str> {
    text.split(|char: char| !(char.is_alphanumeric() || char == '_')).collect()
}

/// Something with a slash, but no command, no pattern and nothing that is made by a build.
fn is_path(name: &str) -> bool {
    let plain = |char: char| char.is_alphanumeric() || "/_-.".contains(char);
    name.contains('/')
        && name.chars().all(plain)
        && !name.starts_with(['/', '.'])
        && !name.starts_with("target")
}

/// `Type`, `Type::function` or `module::Type`.
fn is_item(name: &str) -> bool {
    let word =
        |part: &str| !part.is_empty() && part.chars().all(|char| char.is_alphanumeric() || char == '_');
    let mixed = name.chars().any(char::is_lowercase) && name.chars().any(char::is_uppercase);
    name.split("::").all(word) && (name.contains("::") || mixed)
}

fn exists(files: &[File], path: &str) -> bool {
    files.iter().any(|(there, _)| there == path || there.strip_suffix(".rs") == Some(path))
        || is_folder(files, path)
}

/// The table of folders in ARCHITECTURE.md against those that are there.
pub(crate) fn find_undocumented_folders(files: &[File], architecture: &str) -> Vec<String> {
    let rows = architecture.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("/` "));
    let named: BTreeSet<&str> = rows.map(|(folder, _)| folder).collect();
    let top = files.iter().filter_map(|(path, _)| path.split_once('/')).map(|(folder, _)| folder);
    let code = files.iter().map(|(path, _)| path).filter(|path| !path.contains("/tests"));
    let modules = code.filter_map(|path| Some((path, path.strip_prefix("src/")?.split_once('/')?.0)));
    let modules = modules.map(|(path, folder)| &path[..folder.len() + 4]);
    let there: BTreeSet<&str> = top.chain(modules).filter(|folder| !folder.starts_with('.')).collect();
    let missing = there.difference(&named).map(|folder| format!("ARCHITECTURE.md does not name {folder}/"));
    let gone =
        named.difference(&there).map(|folder| format!("ARCHITECTURE.md names {folder}/, which is not there"));
    missing.chain(gone).collect()
}

/// The suites and tools in `tests/` that its README leaves out.
pub(crate) fn find_undocumented_suites(files: &[File], testing: &str) -> Vec<String> {
    let named: BTreeSet<&str> = prose_lines(testing).flat_map(code_spans).collect();
    let there: BTreeSet<&str> = children(files, "tests");
    there.difference(&named).map(|name| format!("tests/README.md does not name `{name}`")).collect()
}

/// Pages with examples that no test compiles. Those for the shell are in src/cli/tests.rs.
pub(crate) fn find_untested_examples(files: &[File]) -> Vec<String> {
    let text = |wanted: &str| files.iter().find(|(path, _)| path == wanted).map_or("", |(_, text)| text);
    let tested = [("```rust", text("src/lib.rs")), ("```sh\nraftmap ", text("src/cli/tests.rs"))];
    let pages = files.iter().filter(|(path, _)| path.ends_with(".md"));
    let untested = pages.flat_map(|(path, page)| {
        let left_out =
            move |(mark, tests): &(&str, &str)| page.contains(mark) && !tests.contains(path.as_str());
        tested
            .into_iter()
            .filter(left_out)
            .map(move |(mark, _)| format!("{path}: nothing tests its {mark:?}"))
    });
    untested.collect()
}

/// The messages that the troubleshooting page quotes and the code lacks.
pub(crate) fn find_stale_quotes(files: &[File], troubleshooting: &str) -> Vec<String> {
    let code: Vec<String> = files
        .iter()
        .filter(|(path, _)| path.ends_with(".rs"))
        .map(|(_, text)| join_continued_strings(text))
        .collect();
    let quotes = Vec::from_iter(troubleshooting.lines().filter(|line| line.starts_with("**`")));
    if quotes.is_empty() {
        return vec!["the page quotes no message in bold at the start of a line".into()];
    }

    let parts = quotes.into_iter().flat_map(code_spans).flat_map(fixed_parts_of_quote);
    let missing = parts.filter(|part| !code.iter().any(|code| code.contains(part.as_str())));
    missing.map(|part| format!("nothing says {part:?}")).collect()
}

/// Joins the string literals that continue after a `\`.
fn join_continued_strings(text: &str) -> String {
    let mut parts = text.split("\\\n");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |whole, part| whole + part.trim_start())
}

/// The parts of a quote between what differs from time to time: `…`, numbers, and `N` for any of them.
fn fixed_parts_of_quote(quote: &str) -> Vec<String> {
    let differs = |word: &&str| {
        word.contains(|char: char| char == '…' || char.is_ascii_digit())
            || word.trim_end_matches(',').len() == 1
    };
    let words: Vec<&str> = quote.split(' ').collect();
    let parts = words.split(|word| differs(word)).map(|part| part.join(" "));
    parts.filter(|part| !part.is_empty()).collect()
}

/// Files and folders of code in a folder, but for its first file and its tests.
fn children<'a>(files: &'a [File], folder: &str) -> BTreeSet<&'a str> {
    let inside = files.iter().filter_map(|(path, _)| path.strip_prefix(folder)?.strip_prefix('/'));
    let code = inside.filter(|path| path.ends_with(".rs"));
    let names = code.map(|path| path.split('/').next().unwrap_or(path).trim_end_matches(".rs"));
    names.filter(|name| !matches!(*name, "mod" | "lib" | "main" | "tests")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(files: &[(&str, &str)]) -> Vec<File> {
        files.iter().map(|(path, text)| ((*path).into(), (*text).into())).collect()
    }

    #[test]
    fn the_docs_check_detects_planted_broken_links() {
        let page = "[a](b.md#what-is-it) [c](../x/) [d](https://e.org/f)\n```\n[g](h)\n```\n";
        let pages = files(&[("docs/a.md", page), ("docs/b.md", "## What *is* it?"), ("x/y.rs", "")]);
        assert_eq!(find_broken_links(&pages), Vec::<String>::new());
        let broken = files(&[("docs/a.md", "[a](b.md#other) [c](z.md)"), ("docs/b.md", "# What")]);
        assert_eq!(find_broken_links(&broken).len(), 2);
    }

    #[test]
    fn the_docs_check_detects_planted_unknown_identifiers() {
        let code = ("src/raft/log.rs", "struct Log; fn append() {}");
        let good = "`src/raft/log.rs` `raft/log` `Log::append` `raft::log` `Log` `cargo test a/b` `target/x` `UPDATE`";
        assert_eq!(find_unknown_names(&files(&[code, ("ARCHITECTURE.md", good)])), Vec::<String>::new());
        let bad = "`raft/gone` `Log::gone` `Gone`";
        assert_eq!(find_unknown_names(&files(&[code, ("docs/internals/a.md", bad)])).len(), 3);
        assert_eq!(find_unknown_names(&files(&[code, ("docs/use/calls.md", bad)])), Vec::<String>::new());
    }

    #[test]
    fn the_docs_check_detects_planted_undocumented_folders() {
        let there = files(&[("src/raft/mod.rs", ""), ("net/src/lib.rs", ""), (".ci/run", "")]);
        let page = "| `src/` | a |\n| `src/raft/` | b |\n| `net/` | c |\n";
        assert_eq!(find_undocumented_folders(&there, page), Vec::<String>::new());
        assert_eq!(
            find_undocumented_folders(&there, "| `src/` | a |\n| `net/` | b |\n| `gone/` | c |\n").len(),
            2
        );
    }

    #[test]
    fn the_docs_check_detects_planted_undocumented_suites() {
        let there = files(&[("tests/bounds.rs", ""), ("tests/cli/main.rs", ""), ("tests/FAULTS.md", "")]);
        assert_eq!(
            find_undocumented_suites(&there, "| `bounds` | a |\n| `cli`, `sim` | b |"),
            Vec::<String>::new()
        );
        assert_eq!(find_undocumented_suites(&there, "| `bounds` | a |\n| bounds and cli").len(), 1);
    }

    #[test]
    fn the_docs_check_detects_planted_untested_examples() {
        let tests = ("src/lib.rs", "include_str!(\"../docs/a.md\")");
        let page = |path| files(&[tests, (path, "```rust\nfn main() {}\n```")]);
        assert_eq!(find_untested_examples(&page("docs/a.md")), Vec::<String>::new());
        assert_eq!(find_untested_examples(&page("docs/b.md")).len(), 1);
        assert_eq!(find_untested_examples(&files(&[("docs/c.md", "```sh\nraftmap serve\n```")])).len(), 1);
    }

    #[test]
    fn the_docs_check_detects_planted_quotes_that_the_code_lacks() {
        let code = ("src/a.rs", "\"node {id} is in use \\\n        by process {pid}\"");
        let page = "**`node 3 is in use by process N`, `… is in use …`:**\nStop it with `kill`.";
        assert_eq!(find_stale_quotes(&files(&[code]), page), Vec::<String>::new());
        assert_eq!(find_stale_quotes(&files(&[code]), "**`is in use by somebody`:**").len(), 1);
        assert_eq!(find_stale_quotes(&files(&[code]), "| `is in use by` |").len(), 1);
    }
}
