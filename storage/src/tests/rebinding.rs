//! Giving an unused directory to another node, and refusing that for a used one.

use super::*;
use crate::{names, read_data_dir_identity, rebind_if_unused};

const OTHER: DataDirIdentity = DataDirIdentity { cluster: ClusterId([0xC2; 16]), node: NodeId(2) };

#[test]
fn a_crash_while_a_directory_is_rebound_leaves_its_empty_log_under_one_of_the_two_identities() {
    let fs = ModelFs::new(1);
    let dir = Path::new(DIR);
    let disk = open_model(&fs).unwrap().recovered.disk_id;
    fs.record_states();
    assert!(rebind_if_unused(&fs, dir, OTHER).unwrap());

    let mut found = Vec::new();
    for (call, state) in fs.take_recorded_states() {
        for after in state.power_cut_outcomes(64, call).chain([state.fork_after_process_kill()]) {
            found.push(read_data_dir_identity(&after, dir).unwrap());
            for identity in [OTHER, IDENTITY] {
                assert!(rebind_if_unused(&after, dir, identity).unwrap());
                let (_, recovered) = open(after.clone(), dir, identity, options()).unwrap();
                assert_eq!((recovered.disk_id, recovered.last), (disk, Position::ZERO));
            }
        }
    }
    assert!(found.contains(&IDENTITY) && found.contains(&OTHER), "{found:?}");
}

#[test]
fn a_directory_with_any_sign_of_use_stays_bound() {
    let check = |sign: &str, leave_sign: &dyn Fn(&mut Log<ModelFs>)| {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        leave_sign(&mut log);
        log.sync_all();
        drop(log);

        assert!(!rebind_if_unused(&fs, Path::new(DIR), OTHER).unwrap(), "{sign}");
        assert_eq!(read_data_dir_identity(&fs, Path::new(DIR)).unwrap(), IDENTITY, "{sign}");
    };

    check("a term", &|log| log.hard_state(1, None));
    check("a vote", &|log| log.hard_state(1, Some(3)));
    check("an entry", &|log| {
        log.hard_state(1, None);
        log.entries(1, 1, 10);
    });
    for name in
        names::NODE_STATE_FILE_NAMES.into_iter().chain([names::RESTORE_MARKER_FILE, "FORGOT", "ASIDE"])
    {
        check(name, &|log| log.fs.put(&log.dir.join(name), vec![0; 8]));
    }
}

#[test]
fn a_directory_that_is_open_is_not_rebound() {
    let fs = ModelFs::new(1);
    let _log = open_model(&fs).unwrap();
    assert!(matches!(rebind_if_unused(&fs, Path::new(DIR), OTHER), Err(OpenError::InUse { .. })));
}
