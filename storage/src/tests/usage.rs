//! The capacity that a disk has for a data directory.

use super::*;
use crate::disk_capacity;

#[test]
fn the_capacity_shrinks_by_the_files_of_other_programs_but_not_by_the_log() {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    fs.set_quota(Some(100_000));
    assert_eq!(disk_capacity(&fs, dir), Some(100_000));
    fs.put(&segment(1), vec![0; 8192]);
    assert_eq!(disk_capacity(&fs, dir), Some(100_000));
    fs.put(&dir.join("notes"), vec![0; 1_000]);
    assert_eq!(disk_capacity(&fs, dir), Some(99_000));
}

#[test]
fn a_file_that_is_deleted_during_the_measurement_does_not_count_twice() {
    let fs = ModelFs::new(1);
    fs.set_quota(Some(100_000));
    fs.put(&segment(1), vec![0; 8192]);
    let other_thread = fs.clone();
    fs.after_each_call(move |operation| {
        if operation == FsOperation::Len {
            other_thread.delete(&segment(1));
        }
    });
    assert_eq!(disk_capacity(&fs, Path::new(DIR)), Some(100_000));
}
