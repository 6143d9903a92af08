//! The capacity that a disk has for a data directory.

use super::*;
use crate::table::{BlockCache, TableDir};
use crate::{disk_capacity, free_space_for};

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

/// A disk of 100,000 bytes that hides the 30,000 of a deleted file, and 15,768 ahead of a growing file of 17,000.
fn disk_that_hides_space() -> (ModelFs, <ModelFs as Fs>::Temp) {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    fs.create_dir_all(dir).unwrap();
    fs.set_quota(Some(100_000));
    fs.hide_space_as_xfs();

    let [growing, deleted] = [17_000, 30_000].map(|length| {
        let temp = fs.temp(dir).unwrap();
        crate::fs::write_all_at(&temp, &vec![7; length], 0).unwrap();
        temp
    });
    drop(fs.persist(deleted, &segment(1)).unwrap());
    fs.remove(&segment(1)).unwrap();

    assert_eq!(fs.available_space(dir).unwrap(), 100_000 - 30_000 - 32_768);
    (fs, growing)
}

#[test]
fn space_that_the_file_system_hides_is_measured_but_that_of_another_program_is_not() {
    let (fs, _growing) = disk_that_hides_space();
    let tables = TableDir::new(fs.clone(), Path::new(DIR), crate::types::DiskId([1; 16]), BlockCache::new(0));
    let measure = |patience| tables.measure(patience).map(|it| (it.size, it.free, it.snapshots)).unwrap();
    assert_eq!(measure(None), (100_000, 53_000, 17_000));
    assert_eq!(measure(Some(std::time::Duration::ZERO)), (100_000, 83_000, 17_000));

    fs.put(&Path::new(DIR).join("notes"), vec![0; 5_000]);
    assert_eq!(measure(None), (100_000, 78_000, 17_000));
}

#[test]
fn a_shortage_of_free_space_is_confirmed_with_the_hidden_space() {
    let (fs, _growing) = disk_that_hides_space();
    assert_eq!(free_space_for(&fs, Path::new(DIR), 80_000).unwrap(), 83_000);
}
