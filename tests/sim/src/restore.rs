//! The last phase of some worlds: all machines are lost, and the cluster is restored from a backup, or from directories of
//! which all but one are damaged. Clients continue in their sessions, and their history must stay linearizable.

use std::path::{Path, PathBuf};

use raftmap::NodeConfig;
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::restore::{AcceptLostWrites, RestoreError, read_sources_on};
use raftmap::server::io::snapshot::save;
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::OpenError;
use raftmap::storage::fs::Fs;
use raftmap::storage::model::ModelFs;
use raftmap::storage::snapshot::file_name;

use crate::damage::damage_random_file;
use crate::node::CLUSTER;
use crate::tables::{files_and_tables, table_names};
use crate::world::{Event, World};

impl World {
    pub fn lose_all_machines_and_restore(&mut self) {
        let disk = ModelFs::new(self.rngs.disk.draw());
        let mut sources = self.prepare_restore_sources(&disk);
        let last = self.checker.committed().len() as u64;
        self.existing_machines().collect::<Vec<_>>().into_iter().for_each(|at| self.retire_node(at));
        let found = loop {
            match read_sources_on(disk.clone(), &sources) {
                // Damage may destroy the proof that a source is of the same history. The operator then leaves it out.
                Err(RestoreError::Incomparable { older, .. }) => sources.retain(|source| *source != older),
                // Or it has left no log at all.
                Err(RestoreError::Directory { path, source: OpenError::Empty { .. } }) => {
                    sources.retain(|source| *source != path)
                }
                found => break found.expect("one source is whole"),
            }
        };
        assert_eq!((found.index(), found.missing()), (last, None), "restored from {found:?}");
        let config = NodeConfig { max_raft_state: Some(MAX_RAFT_STATE_MIN), ..self.nodes[0].config.clone() };
        let restored = found.restore(&config.into(), AcceptLostWrites).expect("the disk is well");
        assert!(
            restored.index > last + u64::from(u32::MAX),
            "versions that lost members gave may come again"
        );
        self.trace.sometimes("a cluster was restored");

        let is_source = |path: &PathBuf| !path.starts_with(self.nodes[0].dir());
        disk.files().into_iter().filter(is_source).for_each(|path| disk.delete(&path));

        // The invariant checker and the model follow a single log from its first entry, which a restored cluster does not have.
        (self.setup.checks_invariants, self.model) = (false, None);
        self.wipe_disk(0);
        (self.nodes[0].disk, self.nodes[0].is_retired) = (disk.fork_after_process_kill(), false);
        // `init` waits for every address in a restored node's list, and the other machines are lost.
        self.nodes[0].config.peers.clear();
        self.nodes[0].join.clear();
        self.start_node(0);
        self.run_init(vec![0], None);
        (0..2).for_each(|_| self.add_member(JoinerWantedRole::Vote { replacing: None }));
        for client in 0..self.clients.len() {
            self.clients[client].stopped = false;
            self.schedule_at(self.now, Event::IssueCall(client));
        }
        (self.fault_schedule.ended_at, self.ending.is_finished) = (Some(self.now), false);
        self.schedule_wind_down();
        self.run_event_loop();
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let digests: Vec<_> = processes.map(|process| process.replica.map().digest().unwrap()).collect();
        assert_eq!(digests, [digests[0]; 3], "the members of a restored cluster differ");
    }

    /// Puts a backup, or copies of the members' directories, onto `disk`, and returns their paths.
    fn prepare_restore_sources(&mut self, disk: &ModelFs) -> Vec<PathBuf> {
        let machines: Vec<usize> = self.existing_machines().collect();
        let whole = self.rngs.follow_up.pick(&machines);
        if self.rngs.follow_up.below(2) == 0 {
            let (replica, dir) =
                (&self.nodes[whole].process.as_ref().expect("all run").replica, Path::new("/left"));
            disk.create_dir_all(dir).expect("the disk is well");
            let backup = save::write_snapshot(
                disk,
                dir,
                CLUSTER,
                &replica.map().snapshot_image(),
                replica.raft().configuration(),
                None,
            );
            return vec![dir.join(file_name(backup.expect("the disk is well").position))];
        }
        let copy = |at: usize| {
            let (left, dir) =
                (self.nodes[at].disk.fork_after_process_kill(), PathBuf::from(format!("/left-{at}")));
            if at != whole {
                damage_random_file(&left, &mut self.rngs.follow_up);
                if let Some(table) = table_names(&left).first().filter(|_| self.rngs.tables.below(2) == 0) {
                    left.flip(&self.nodes[at].dir().join(table.to_string()), 9, 0);
                }
            } else if !table_names(&left).is_empty() {
                self.trace.sometimes("a directory with tables was restored");
            }
            for (path, bytes) in files_and_tables(&left) {
                disk.put(&dir.join(path.file_name().expect("a file")), bytes);
            }
            dir
        };
        machines.into_iter().map(copy).collect()
    }
}
