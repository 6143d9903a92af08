//! The last phase of some worlds: all machines are lost, and the cluster is restored from a backup, or from directories of
//! which all but one are damaged. Clients continue in their sessions, and their history must stay linearizable.

use std::path::{Path, PathBuf};

use raftmap::node::snapshot::jobs;
use raftmap::raft::membership::request::WantedRole;
use raftmap::restore::{AcceptLostWrites, look_on};
use raftmap::storage::fs::Fs;
use raftmap::storage::model::ModelFs;
use raftmap::storage::snapshot::file_name;
use raftmap::{MAX_RAFT_STATE_MIN, NodeConfig};

use crate::damage::spoil;
use crate::node::CLUSTER;
use crate::tables::{files_and_tables, names};
use crate::world::{Event, World};

impl World {
    pub fn restore(&mut self) {
        let disk = ModelFs::new(self.disks.number());
        let sources = self.what_is_left(&disk);
        let last = self.watch.committed().len() as u64;
        self.machines().collect::<Vec<_>>().into_iter().for_each(|at| self.retire(at));
        let found = look_on(disk.clone(), &sources).expect("one source is whole");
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

        // The watch knows one log from its first entry on.
        (self.setup.watched, self.model) = (false, None);
        self.empty(0);
        (self.nodes[0].disk, self.nodes[0].is_out) = (disk.kill(), false);
        self.start(0);
        (0..2).for_each(|_| self.add(WantedRole::Vote { replacing: None }));
        for client in 0..self.clients.len() {
            self.clients[client].stopped = false;
            self.at(self.now, Event::Issue(client));
        }
        (self.calm, self.over) = (Some(self.now), false);
        self.come_to_an_end();
        self.live();
        let lives = self.nodes.iter().filter_map(|node| node.life.as_ref());
        let digests: Vec<_> = lives.map(|life| life.replica.map().digest().unwrap()).collect();
        assert_eq!(digests, [digests[0]; 3], "the members of a restored cluster differ");
    }

    /// Puts the sources onto `disk`.
    fn what_is_left(&mut self, disk: &ModelFs) -> Vec<PathBuf> {
        let machines: Vec<usize> = self.machines().collect();
        let whole = self.aftermath.pick(&machines);
        if self.aftermath.below(2) == 0 {
            let (replica, dir) =
                (&self.nodes[whole].life.as_ref().expect("all run").replica, Path::new("/left"));
            disk.create_dir_all(dir).expect("the disk is well");
            let backup =
                jobs::write(disk, dir, CLUSTER, &replica.map().image(), replica.raft().configuration(), None);
            return vec![dir.join(file_name(backup.expect("the disk is well").position))];
        }
        let copy = |at: usize| {
            let (left, dir) = (self.nodes[at].disk.kill(), PathBuf::from(format!("/left-{at}")));
            if at != whole {
                spoil(&left, &mut self.aftermath);
                if let Some(table) = names(&left).first().filter(|_| self.table_dice.below(2) == 0) {
                    left.flip(&self.nodes[at].dir().join(table.to_string()), 9, 0);
                }
            } else if !names(&left).is_empty() {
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
