//! Quarantines, interrupted at each call.

use std::collections::BTreeMap;

use super::*;
use crate::model::ModelFs;
use crate::os::OsFs;
use crate::types::{Batch, ClusterId, DiskId, HardState, NodeId, Term};
use crate::{DataDirIdentity, WalOptions, boots};

const DIR: &str = "/data";

type Files = BTreeMap<String, Vec<u8>>;

fn open<F: Fs>(fs: &F, dir: &Path) -> Result<DiskId, OpenError> {
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let (mut wal, recovered) = crate::open(fs.clone(), dir, identity, WalOptions::new(Some(1), 100))?;
    if recovered.fresh {
        let hard_state = Some(HardState { term: Term(1), vote: None });
        wal.push(1, Batch { hard_state, ..Batch::default() }).unwrap();
        let _synced = wal.sync().unwrap();
        wal.sync_last_witness().unwrap();
    }
    Ok(recovered.disk_id)
}

/// The files of a directory, except the lock.
fn files(fs: &ModelFs, dir: &Path) -> Files {
    let inside = fs.files().into_iter().filter(|path| path.parent() == Some(dir) && !path.ends_with("LOCK"));
    inside
        .map(|path| (path.file_name().unwrap().to_string_lossy().into_owned(), fs.peek(&path).unwrap()))
        .collect()
}

/// Creates a log and damages a segment header. Returns the files.
fn damage(fs: &ModelFs) -> Files {
    open(fs, Path::new(DIR)).unwrap();
    boots::increment_boot_count(fs, Path::new(DIR)).unwrap();
    assert!(fs.flip(&Path::new(DIR).join("seg-0000000000000001.wal"), 20, 0));
    assert!(matches!(open(fs, Path::new(DIR)), Err(OpenError::Damaged(_))));
    files(fs, Path::new(DIR))
}

/// After a crash at any call, the directory is unchanged, or is a new one with all old files quarantined. The files of an earlier
/// quarantine stay until the new one is complete.
#[test]
fn a_crash_during_a_quarantine_leaves_the_log_in_place_or_wholly_quarantined() {
    let (fs, dir, aside) = (ModelFs::new(1), Path::new(DIR), Path::new("/data/damaged"));
    let first = damage(&fs);
    quarantine_log(&fs, dir).unwrap();
    assert_eq!(files(&fs, aside), first);
    assert!(files(&fs, dir).is_empty() && files(&fs, &dir.join(QUARANTINE_STAGING_DIR)).is_empty());
    let second = damage(&fs);
    fs.put(&dir.join("notes"), b"foreign".to_vec());
    fs.record_states();
    quarantine_log(&fs, dir).unwrap();
    let mut outcomes = [0; 2];
    for (call, disk_state) in fs.take_recorded_states() {
        for after in disk_state.power_cut_outcomes(64, call).chain([disk_state.fork_after_process_kill()]) {
            match open(&after, dir) {
                Ok(_) => {
                    outcomes[0] += 1;
                    assert_eq!(files(&after, aside), second, "after call {call}");
                    assert!(
                        files(&after, dir).values().all(|bytes| !second.values().any(|old| old == bytes))
                    );
                }
                Err(OpenError::Damaged(_)) => {
                    outcomes[1] += 1;
                    assert_eq!(files(&after, aside), first, "after call {call}");
                    quarantine_log(&after, dir).unwrap();
                    assert_eq!(files(&after, aside), second, "after call {call}");
                }
                Err(error) => panic!("after call {call}: {error}"),
            }
            assert_eq!(after.peek(&dir.join("notes")).unwrap(), b"foreign");
            assert!(files(&after, &dir.join(QUARANTINE_STAGING_DIR)).is_empty());
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
    // A quarantine of an empty directory must not delete the earlier quarantine.
    quarantine_log(&fs, dir).unwrap();
    assert_eq!(files(&fs, aside), second);
    clear_aside(&fs, dir).unwrap();
    clear_aside(&fs, dir).unwrap();
    assert!(files(&fs, aside).is_empty());
}

#[test]
fn real_files_are_quarantined_and_then_deleted() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, fs) = (temp.path(), crate::quota::QuotaFs::new(OsFs, 300_000));
    let disk = open(&fs, dir).unwrap();
    let left = fs.available_space(dir).unwrap();
    quarantine_log(&fs, dir).unwrap();
    assert_eq!(fs.available_space(dir).unwrap(), left, "quarantined files count towards the quota");
    assert_ne!(open(&fs, dir).unwrap(), disk);
    let there = crate::verify(OsFs, &dir.join(DAMAGED), |_| {}).unwrap();
    assert_eq!(there.hard_state.term, Term(1));
    assert!(!is_aside_kept(&fs, dir).unwrap());
    keep_aside(&fs, dir).unwrap();
    assert!(is_aside_kept(&fs, dir).unwrap());
    clear_aside(&fs, dir).unwrap();
    keep_aside(&fs, dir).unwrap();
    assert!(!dir.join(DAMAGED).exists() && !dir.join(QUARANTINE_STAGING_DIR).exists());
}
