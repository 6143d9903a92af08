//! Which hellos are let in: no log of another history, and one disk for each member.

use raftmap_net::Rival;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::{DiskId, NodeId};

use super::PeerInput;
use crate::node::fault::Fault;
use crate::node::shared::Rosters;
use crate::raft::Seat;
use crate::raft::roster::{ANY_DISK, FIRST_LEVEL, Roster};
use crate::wire::hello::{DiskMark, Hello, PROTOCOL};

impl<F: Fs> PeerInput<F> {
    /// Whether a hello is of this history. The refusal is in words for both sides.
    pub(super) fn admit(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
        let theirs = Hello::decode(hello).map_err(|error| error.to_string())?;
        let ours = self.ours();
        if self.began_in_vain(&theirs) {
            let why = format!(
                "this node began a new log alone, and is a member of the cluster of node {peer}: its directory was emptied, or is not \
                 where it was; to have it filled, give it a new directory and start it with --join and the address of another member"
            );
            self.others.give_up(&why);
            self.shared.stop_for(Fault::Log(why));
        }
        ours.check(&theirs, NodeId(peer))?;
        // Logs of one origin are one history, whatever disks they are on.
        if ours.origin().is_some() && theirs.origin().is_some() {
            return Ok(());
        }
        if theirs.has_begun() && theirs.origin().is_none() && self.is_restored() {
            return Err(format!(
                "this cluster was restored, and node {} has a log from before: empty its directory to let it join",
                theirs.node
            ));
        }
        let has_begun_anew = self.others.has_begun_anew(&ours, &theirs);
        if has_begun_anew || self.began_elsewhere(&theirs) {
            let words = format!(
                "node {peer} on disk {} has a log that is not of this cluster: it was started with an empty directory and began \
                 another one; stop it, then start it with its volume, or with an empty directory beside a majority that has this log",
                DiskMark::of(theirs.disk)
            );
            self.others.say(&theirs, &words);
            if has_begun_anew {
                // A founder that was never here may have the other log, and nothing would tell it from one that comes late.
                self.shared.stop_for(Fault::Log(words.clone()));
            }
            return Err(words);
        }
        self.others.check(&ours, &theirs)
    }

    /// Whether a second connection under one id is of another process, and takes the place of the first.
    pub(super) fn displaces(&self, peer: u64, standing: &Rival, newer: &Rival) -> Result<bool, String> {
        let (Ok(older), Ok(theirs)) = (Hello::decode(&standing.hello), Hello::decode(&newer.hello)) else {
            return Ok(true);
        };
        if older.disk == theirs.disk {
            return Ok(!older.is_of_one_start(&theirs));
        }
        let is_named = |disk| {
            let rosters = self.shared.rosters();
            rosters.is_some_and(|rosters| rosters.newest.names(Seat { id: NodeId(peer), disk }))
        };
        // Protocol 1 knows members by their names alone.
        if self.hello.protocol_max == PROTOCOL || is_named(theirs.disk) && !is_named(older.disk) {
            return Ok(true);
        }
        Err(format!(
            "node {peer} lives on another disk, {}, connected from {}: if that machine still runs, stop one of the two",
            DiskMark::of(older.disk),
            standing.addr
        ))
    }

    /// Whether this directory was begun a moment ago, by this node alone, in place of one that the sender's log names:
    /// who is told of no others asks nobody. Neither a directory that has been in use nor a restored one is given up
    /// for a stranger's word.
    fn began_in_vain(&self, theirs: &Hello) -> bool {
        // One that was filled, and left alone since, has the origin of those who were there.
        let is_apart = |roster: &Roster| roster.members.len() == 1 && !theirs.is_of(roster);
        let is_alone = self.shared.rosters().is_some_and(|rosters| is_apart(&rosters.newest));
        let knows_another = theirs.knows().is_some_and(|disk| disk != DiskMark::of(self.hello.disk));
        self.was_empty
            && is_alone
            && !self.is_restored()
            && knows_another
            && theirs.origin().is_some()
            && theirs.cluster == self.hello.cluster
    }

    /// Whether this log was begun anew from what was left of another.
    fn is_restored(&self) -> bool {
        self.shared.era() > Some(0)
    }

    /// By which disk the newest roster names a node: what the log says, no file need remember.
    pub(super) fn named_disk(&self, peer: NodeId) -> Option<DiskId> {
        self.shared.rosters()?.newest.disk_of(peer).filter(|disk| *disk != ANY_DISK)
    }

    /// Whether another log began on a disk that the rosters here never named: whoever follows its leader would lose
    /// what it holds. Which roster is committed a node does not know after its start, so the newest counts.
    fn began_elsewhere(&self, theirs: &Hello) -> bool {
        let Some(Rosters { newest, .. }) = self.shared.rosters() else { return false };
        let is_named = newest.names(Seat { id: theirs.node, disk: theirs.disk });
        newest.level > FIRST_LEVEL && theirs.has_begun() && !is_named && !theirs.is_of(&newest)
    }

    /// What this node says first, as its log is now.
    pub(super) fn ours(&self) -> Hello {
        let hello = self.hello.clone();
        match self.shared.rosters() {
            Some(Rosters { newest, settled }) => hello.of_log(&newest, &settled),
            None => hello,
        }
    }
}
