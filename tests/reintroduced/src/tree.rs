//! A copy of the tree with the known bugs in it. `switches.patch` guards each bug by its number, and `RAFTMAP_BUG` selects the
//! active one.
//!
//! The copy is a git repository of its own, whose index holds the unpatched tree, so `git diff` there gives the patch.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

/// The patch's path, relative to the root of the tree.
const PATCH: &str = "tests/reintroduced/switches.patch";

/// Makes a fresh patched copy of the tree, for a run or a check.
pub(crate) fn create_patched_copy(root: &Path, target: &Path) -> Result<PathBuf, String> {
    let copy = target.join("tree");
    copy_to(root, &copy)?;
    let Err(misfits) = apply_patch(root, &copy) else { return Ok(copy) };
    Err(format!(
        "{misfits}\n{PATCH} does not fit the code any more: \
         `cargo reintroduced --edit` makes a copy to put that right in"
    ))
}

/// Makes a copy of the tree in which the patch can be edited, with every hunk applied that still fits.
pub(crate) fn create_editable_copy(root: &Path, target: &Path) -> Result<String, String> {
    let copy = target.join("edit");
    if copy.exists() {
        return Err(format!("{} is being edited: --save it, or remove it", copy.display()));
    }
    copy_to(root, &copy)?;
    let place = format!("change the switches in {}, then run this with --save", copy.display());
    Ok(match apply_patch(root, &copy) {
        Ok(()) => place,
        Err(misfits) => format!("{misfits}\nwhat did not fit is in *.rej beside its file\n{place}"),
    })
}

/// Writes the edits as the new patch.
pub(crate) fn save_edited_patch(root: &Path, target: &Path) -> Result<String, String> {
    let copy = target.join("edit");
    let changed = git(&copy, &["diff", "--no-color", "--no-ext-diff"])?;
    // The hashes are not needed, and would change with every edit of these files.
    let patch: String = changed.split_inclusive('\n').filter(|line| !line.starts_with("index ")).collect();
    fs::write(root.join(PATCH), patch).map_err(describe_io_error(Path::new(PATCH)))?;
    fs::remove_dir_all(&copy).map_err(describe_io_error(&copy))?;
    Ok(format!("{PATCH} now has the edits"))
}

/// Copies the tree into a new git repository. Files keep their modification times, so that cargo rebuilds only what has changed.
fn copy_to(root: &Path, copy: &Path) -> Result<(), String> {
    if copy.exists() {
        fs::remove_dir_all(copy).map_err(describe_io_error(copy))?;
    }
    let files = git(root, &["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
    for file in files.split_terminator('\0').filter(|file| root.join(file).is_file()) {
        let (from, to) = (root.join(file), copy.join(file));
        let folder = to.parent().unwrap_or(copy);
        fs::create_dir_all(folder).and_then(|()| fs::copy(&from, &to)).map_err(describe_io_error(&to))?;
        set_modified_time(&to, modified_time(&from)?)?;
    }
    git(copy, &["init", "--quiet"])?;
    git(copy, &["add", "--all"]).map(drop)
}

/// Applies the patch to the copy. Only the nearest context line on each side of a hunk must match.
fn apply_patch(root: &Path, copy: &Path) -> Result<(), String> {
    let patch = root.join(PATCH);
    let applied = git(copy, &["apply", "--reject", "-C1", &patch.display().to_string()]);
    let patched = git(copy, &["diff", "--name-only", "-z"])?;
    for file in patched.split_terminator('\0') {
        set_modified_time(&copy.join(file), modified_time(&root.join(file))?.max(modified_time(&patch)?))?;
    }
    applied.map(drop)
}

fn modified_time(path: &Path) -> Result<SystemTime, String> {
    fs::metadata(path).and_then(|file| file.modified()).map_err(describe_io_error(path))
}

fn set_modified_time(path: &Path, time: SystemTime) -> Result<(), String> {
    File::options()
        .write(true)
        .open(path)
        .and_then(|file| file.set_modified(time))
        .map_err(describe_io_error(path))
}

fn describe_io_error(path: &Path) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// Returns git's output, or its error lines.
fn git(folder: &Path, args: &[&str]) -> Result<String, String> {
    let output = Command::new("git").current_dir(folder).args(args).output();
    let output = output.map_err(|error| format!("cannot run git in {}: {error}", folder.display()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let reported = String::from_utf8_lossy(&output.stderr);
    // For a patch that does not apply, git prints the expected lines after this prefix.
    let searched = |line: &&str| line.starts_with("error: while searching for");
    let wrong = |line: &&str| line.starts_with("error: ") || line.starts_with("fatal: ");
    Err(reported.lines().filter(wrong).filter(|line| !searched(line)).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::table::parse_bug_table;

    /// The bug number and the file of each switch in the patch.
    type SwitchLocations = BTreeSet<(u32, String)>;

    fn switch_locations(patch: &str) -> SwitchLocations {
        let (mut places, mut file) = (SwitchLocations::new(), "");
        for line in patch.lines() {
            if let Some(next) = line.strip_prefix("+++ b/") {
                file = next;
            } else if line.starts_with('+') {
                let numbers =
                    line.split("bug(").skip(1).filter_map(|rest| rest.split_once(')')?.0.parse().ok());
                places.extend(numbers.map(|number| (number, file.to_owned())));
            }
        }
        places
    }

    #[test]
    fn each_bug_of_the_table_is_patched_into_the_file_that_the_table_names() {
        let listed = parse_bug_table().unwrap_or_default().into_iter().flat_map(|bug| {
            let files =
                bug.location.split_once(".rs: ").map(|(files, _)| format!("{files}.rs")).unwrap_or_default();
            let files: Vec<String> =
                files.split(", ").filter(|file| !file.is_empty()).map(str::to_owned).collect();
            files.into_iter().map(move |file| (bug.number, file))
        });
        let places = switch_locations(include_str!("../switches.patch"));
        assert!(places.len() > 30);
        assert_eq!(places, listed.collect::<SwitchLocations>());
    }
}
