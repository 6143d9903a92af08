//! The members' side of the network: messages in and out of the replica, and snapshots on streams of their
//! own.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{
    Class, Event, PeerHandler, Peers, Rival, SnapshotAccept, SnapshotBody, SnapshotOffer, SnapshotReport,
    SnapshotWriter,
};
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{Reader, SnapshotError};
use raftmap_storage::types::{DiskId, NodeId, SnapshotId};

use super::arrivals::{Arrivals, Arriving, Refused};
use super::fault::{Fault, chain};
use super::inbox::{Inbox, Lane};
use super::others::Others;
use super::replica::{Input, Met};
use super::shared::{Connected, Rosters, Shared, lock};
use crate::raft::roster::{ANY_DISK, FIRST_LEVEL};
use crate::raft::{Body, Message, Outbound, Seat};
use crate::wire::hello::{DiskMark, Hello, PROTOCOL};
use crate::wire::peer::{self, Announcement};
use crate::wire::{KIND_GREETING, KIND_RAFT};

/// Takes in what members send.
pub struct PeerInput<F: Fs> {
    /// Where messages go.
    pub shared: Arc<Shared>,
    /// What this node says first, without what its log says.
    pub hello: Hello,
    /// What it remembers of the other members' directories.
    pub others: Arc<Others<F>>,
    /// Where snapshots come in.
    pub arrivals: Arrivals<F>,
    /// The directory's lock.
    pub guard: DirGuard<F>,
}

impl<F: Fs> PeerHandler for PeerInput<F> {
    fn hello(&self, peer: u64) -> Bytes {
        let hello = self.others.greet(&self.ours(), NodeId(peer));
        let hello = match self.named_disk(NodeId(peer)) {
            Some(disk) => hello.knowing(Some(disk)),
            None => hello,
        };
        // A hello is far below its limit; an empty one is refused by the other side, and said so there.
        hello.encode().unwrap_or_default()
    }

    fn members_may_change(&self) -> bool {
        self.ours().protocol_max > PROTOCOL
    }

    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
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

    fn is_another(&self, peer: u64, standing: &Rival, newer: &Rival) -> Result<bool, String> {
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

    fn connected(&self, peer: u64, address: SocketAddr, hello: Bytes) {
        // It was read when it was checked.
        let Ok(theirs) = Hello::decode(&hello) else { return };
        let seat = Seat { id: NodeId(peer), disk: theirs.disk };
        tracing::debug!(peer, disk = %seat.disk, boot = theirs.boot, "connected");
        self.others.met(&self.ours(), &theirs);
        let connected = Connected { disk: seat.disk, speaks: theirs.protocol_max };
        lock(&self.shared.members).insert(seat.id, connected);
        let number = |protocol| u16::try_from(protocol).unwrap_or(u16::MAX);
        let (speaks, requires) = (number(theirs.protocol_max), number(theirs.protocol_min));
        let (begun, knows) = (theirs.has_begun(), theirs.knows());
        let met = Met { seat, speaks, requires, begun, knows, address };
        let _stopping = self.shared.inbox.push(Lane::Own, Input::Met(met));
    }

    fn event(&self, event: Event) -> Result<(), String> {
        match event {
            Event::Connected { .. } => {}
            Event::Disconnected { peer } => {
                tracing::debug!(peer, "disconnected");
                lock(&self.shared.members).remove(&NodeId(peer));
            }
            // The inbox has bounds of its own: the transport's credit for the frame is given back at once.
            Event::Frame { peer, kind: KIND_RAFT | KIND_GREETING, payload, .. } => {
                return self.message(peer, &payload);
            }
            Event::Frame { peer, kind, .. } => {
                tracing::warn!(peer, kind, "a message of an unknown kind was ignored: the sender is newer");
            }
        }
        Ok(())
    }

    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        let from = NodeId(offer.peer);
        let is_old = self.shared.connected(from).is_some_and(|connected| connected.speaks == PROTOCOL);
        let is_empty = self.shared.rosters().is_some_and(|rosters| rosters.newest.members.is_empty());
        if is_old && is_empty {
            return Err("this disk has no vote before all members speak protocol 2".into());
        }
        let arriving = self.arrivals.accept(from, &offer.announcement, offer.length);
        let arriving = arriving.map_err(|refused| report(&self.shared.inbox, refused))?;
        let offset = arriving.offset();
        let writer = IncomingSnapshot { arriving, shared: self.shared.clone(), _guard: self.guard.clone() };
        Ok(SnapshotAccept { offset, writer: Box::new(writer) })
    }

    fn rivals(&self, peer: u64, [one, other]: [Rival; 2]) {
        let disk = |rival: &Rival| Hello::decode(&rival.hello).map(|hello| hello.disk).unwrap_or_default();
        tracing::error!(
            peer,
            one = %one.addr,
            one_disk = %disk(&one),
            other = %other.addr,
            other_disk = %disk(&other),
            "two processes run as this one member and take turns: stop the copy, or acknowledged writes may be lost"
        );
    }
}

impl<F: Fs> PeerInput<F> {
    /// Whether this directory was begun a moment ago, by this node alone, in place of one that the sender's log names:
    /// who is told of no others asks nobody. Neither a directory that has been in use nor a restored one is given up
    /// for a stranger's word.
    fn began_in_vain(&self, theirs: &Hello) -> bool {
        let is_alone = self.shared.rosters().is_some_and(|rosters| rosters.newest.members.len() == 1);
        let knows_another = theirs.knows().is_some_and(|disk| disk != DiskMark::of(self.hello.disk));
        self.hello.boot == 1
            && is_alone
            && !self.is_restored()
            && knows_another
            && theirs.origin().is_some()
            && theirs.cluster == self.hello.cluster
    }

    /// Whether this log was begun anew from what was left of another.
    fn is_restored(&self) -> bool {
        self.shared.rosters().is_some_and(|rosters| rosters.settled.era > 0)
    }

    /// By which disk the newest roster names a node: what the log says, no file need remember.
    fn named_disk(&self, peer: NodeId) -> Option<DiskId> {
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
    fn ours(&self) -> Hello {
        let hello = self.hello.clone();
        match self.shared.rosters() {
            Some(Rosters { newest, settled }) => hello.of_log(&newest, &settled),
            None => hello,
        }
    }

    fn message(&self, peer: u64, payload: &Bytes) -> Result<(), String> {
        let message = peer::decode(payload).map_err(|error| error.to_string())?;
        let lane = Lane::of(&message, payload.len());
        let id = NodeId(peer);
        let disk = self.shared.connected(id).map_or(ANY_DISK, |connected| connected.disk);
        let from = Seat { id, disk };
        if self.shared.inbox.push(lane, Input::Peer { from, message }).is_err() {
            tracing::debug!(peer, "the inbox is full: a message was dropped");
        }
        Ok(())
    }
}

/// A snapshot on its way in.
struct IncomingSnapshot<F: Fs> {
    arriving: Arriving<F>,
    shared: Arc<Shared>,
    /// Nobody else opens the directory while a snapshot comes in.
    _guard: DirGuard<F>,
}

impl<F: Fs> SnapshotWriter for IncomingSnapshot<F> {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.arriving.chunk(&bytes).map_err(|refused| report(&self.shared.inbox, refused))
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        let Self { arriving, shared, _guard } = *self;
        let arrived = arriving.finish().map_err(|refused| report(&shared.inbox, refused))?;
        let input = Input::SnapshotArrived(Box::new(arrived));
        shared.inbox.push(Lane::Own, input).map_err(|_| "the node is stopping".into())
    }
}

/// Hands a failed disk to the replica. Returns the words for the sender.
fn report(inbox: &Inbox, refused: Refused) -> String {
    if let Some(fault) = refused.fault {
        let _stopping = inbox.push(Lane::Own, Input::Fault(fault));
    }
    refused.why
}

/// Sends to members.
#[derive(Clone)]
pub struct PeerOutput {
    /// The network.
    pub peers: Arc<Peers>,
}

impl PeerOutput {
    /// Sends a message, or drops it: Raft sends again what matters.
    pub fn send(&self, outbound: &Outbound) {
        match peer::encode_parts(&outbound.message) {
            Ok(Some(parts)) => {
                self.peers.send(outbound.to.0, class(&outbound.message), kind(&outbound.message), &parts);
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(to = %outbound.to, %error, "a message could not be sent"),
        }
    }
}

/// Entries and their acknowledgements are bulk; whatever keeps a leader in office must never wait behind
/// them.
fn class(message: &Message) -> Class {
    match message.body {
        Body::Append(_) | Body::AppendReply(_) => Class::Log,
        Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::InstallSnapshot { .. }
        | Body::TimeoutNow
        | Body::Call { .. }
        | Body::Greeting(_) => Class::Urgent,
    }
}

/// What version 0.1 does not know comes in frames that it ignores.
fn kind(message: &Message) -> u8 {
    match message.body {
        Body::Call { .. } | Body::Greeting(_) => KIND_GREETING,
        Body::Append(_)
        | Body::AppendReply(_)
        | Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::InstallSnapshot { .. }
        | Body::TimeoutNow => KIND_RAFT,
    }
}

/// A snapshot's file, read as it leaves.
struct OutgoingSnapshot(Reader);

impl SnapshotBody for OutgoingSnapshot {
    fn length(&self) -> u64 {
        self.0.id().length
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        self.0.read(offset, length).map_err(|error| chain(&error))
    }
}

/// Starts to send a snapshot; its end goes to the inbox. Reading begins here, so call it where waiting for a
/// disk is allowed.
pub fn send_snapshot<F: Fs>(
    fs: &F,
    dir: &Path,
    peers: &Peers,
    shared: &Arc<Shared>,
    peer: Seat,
    announcement: Announcement,
) {
    let snapshot = announcement.snapshot;
    let ended = {
        let shared = shared.clone();
        move |result: Result<(), String>| {
            if let Err(error) = &result {
                tracing::info!(peer = %peer.id, error, "a snapshot was not delivered; trying again later");
            }
            let result = result.map(|()| snapshot).map_err(|_| ());
            let _stopping = shared.inbox.push(Lane::Own, Input::SnapshotSent { peer, result });
        }
    };
    let report = Box::new({
        let ended = ended.clone();
        move |report: SnapshotReport| match report {
            SnapshotReport::Progress { .. } => {}
            SnapshotReport::Ended(result) => ended(result.map_err(|error| chain(&error))),
        }
    });
    // Who came in place of that disk has no seat yet: with a log it would be taken for one that had.
    let connected = shared.connected(peer.id).map(|connected| connected.disk);
    let is_there = peer.disk == ANY_DISK || connected == Some(peer.disk);
    let own = if is_there { read_own(fs, dir, &snapshot) } else { Err("its disk is not connected".into()) };
    let begun = own.and_then(|reader| {
        let announcement = announcement.encode().map_err(|error| chain(&error))?;
        peers
            .send_snapshot_from(peer.id.0, announcement, Arc::new(OutgoingSnapshot(reader)), report)
            .map_err(|error| chain(&error))
    });
    if begun.is_err() {
        ended(begun);
    }
}

/// This node's own snapshot, whose damage is worth more than a line on its way to somebody.
fn read_own<F: Fs>(fs: &F, dir: &Path, snapshot: &SnapshotId) -> Result<Reader, String> {
    Reader::open(fs, dir, snapshot).map_err(|error| {
        if matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. }) {
            tracing::error!(error = chain(&error), "the snapshot of this node is damaged");
        }
        chain(&error)
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use raftmap_storage::model::{self, ModelFs};
    use raftmap_storage::snapshot::{Header, Writer};
    use raftmap_storage::types::{ClusterId, Entry, Index, Membership, Position, Term};

    use super::*;
    use crate::kv::{
        Command, KEY_BYTES_MAX, Limits, Page, Pair, SessionId, StateMachine, VALUE_BYTES_MAX, Write,
    };
    use crate::node::fault::Fault;
    use crate::raft::Append;
    use crate::raft::roster::Roster;
    use crate::wire::client::{Answer, Ask, Request, Response, encode_request, encode_response};

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// A snapshot file of node 2, and what node 1 hears about it.
    fn offered() -> (SnapshotOffer, Bytes) {
        let (fs, dir) = (ModelFs::new(2), Path::new("/theirs"));
        fs.create_dir_all(dir).unwrap();
        let mut map = StateMachine::new(Limits::default());
        (1..=5).for_each(|at| map.skip(Position::new(at, 1)));
        let membership = Membership { voters: [NodeId(1), NodeId(2)].into() };
        let header = Header { position: map.applied(), cluster: CLUSTER, membership: membership.clone() };
        let mut writer = Writer::create(fs.clone(), dir, header).unwrap();
        map.image().chunks().for_each(|chunk| writer.write(&chunk).unwrap());
        let snapshot = writer.publish().unwrap();
        let announcement = Announcement { term: Term(2), snapshot, membership }.encode().unwrap();
        let body = Reader::open(&fs, dir, &snapshot).unwrap().raw();
        (SnapshotOffer { peer: 2, announcement, length: snapshot.length }, body)
    }

    fn peer_input(fs: &ModelFs) -> PeerInput<ModelFs> {
        let dir = PathBuf::from("/ours");
        let identity = raftmap_storage::Identity { cluster: CLUSTER, node: NodeId(1) };
        let options = raftmap_storage::Options::new(Some(1_000), 512);
        let (wal, recovered) = raftmap_storage::open(fs.clone(), &dir, identity, options).unwrap();
        let hello = Hello {
            protocol_min: 1,
            protocol_max: 1,
            features: 0,
            cluster: CLUSTER,
            node: NodeId(1),
            disk: recovered.disk_id,
            boot: 1,
            group: 0,
            bootstrap: [0; 32],
            terms: String::new(),
        };
        let others = Arc::new(Others::load(fs.clone(), &dir, wal.guard()));
        let arrivals = Arrivals::new(fs.clone(), dir, CLUSTER);
        PeerInput { shared: Arc::default(), hello, others, arrivals, guard: wal.guard() }
    }

    fn receive(input: &PeerInput<ModelFs>, offer: &SnapshotOffer, body: &Bytes) -> Result<(), String> {
        let accept = input.snapshot(offer.clone())?;
        let mut writer = accept.writer;
        writer.chunk(body.slice(usize::try_from(accept.offset).unwrap()..))?;
        writer.finish()
    }

    /// An answer of a disk that was replaced must not count for the one that came in its place.
    #[tokio::test]
    async fn a_message_comes_from_the_disk_of_its_connection() {
        let input = peer_input(&ModelFs::new(7));
        let address = ([127, 0, 0, 1], 7002).into();
        let mut seats = Vec::new();
        for disk in [DiskId([3; 16]), DiskId([4; 16])] {
            let hello =
                Hello { node: NodeId(2), disk, ..input.hello.clone() }.knowing(Some(input.hello.disk));
            input.connected(2, address, hello.encode().unwrap());
            let message = Message { term: Term(1), body: Body::Heartbeat { commit: Index(1), round: 1 } };
            let payload = peer::encode(&message).unwrap().unwrap();
            let credit = raftmap_net::Credit::default();
            let frame = Event::Frame { peer: 2, class: Class::Urgent, kind: KIND_RAFT, payload, credit };
            input.event(frame).unwrap();
            input.event(Event::Disconnected { peer: 2 }).unwrap();
            let seat = Seat { id: NodeId(2), disk };
            let knows = Some(DiskMark::of(input.hello.disk));
            seats.push(format!(
                "{:?}",
                Input::Met(Met { seat, speaks: 1, requires: 1, begun: true, knows, address })
            ));
            seats.push(format!("{:?}", Input::Peer { from: seat, message }));
        }
        let inputs = input.shared.inbox.drain().unwrap();
        assert_eq!(inputs.iter().map(|input| format!("{input:?}")).collect::<Vec<_>>(), seats);
    }

    /// It would be sent the same one again and again until the upgrade is over.
    #[tokio::test]
    async fn an_empty_disk_takes_no_snapshot_from_a_member_of_protocol_1() {
        let (offer, _) = offered();
        let input = peer_input(&ModelFs::new(9));
        let nobody = Arc::new(Roster::first(&[].into()));
        input.shared.set_rosters(Rosters { newest: nobody.clone(), settled: nobody });
        for (protocol_max, taken) in [(1, false), (2, true)] {
            let hello = Hello { node: NodeId(2), protocol_max, ..input.hello.clone() };
            input.connected(2, ([127, 0, 0, 1], 7002).into(), hello.encode().unwrap());
            assert_eq!(input.snapshot(offer.clone()).is_ok(), taken, "protocol {protocol_max}");
        }
    }

    /// Two of three were started without their volumes, and the third comes later: its log is the only one left.
    #[test]
    fn a_cluster_that_began_anew_is_kept_away_from_a_log_that_names_disks() {
        let mut input = peer_input(&ModelFs::new(10));
        input.hello.protocol_max = 2;
        let first = Arc::new(Roster::first(&[NodeId(1), NodeId(2)].into()));
        let named = |disk, origin| {
            let mut roster = Roster { level: 2, origin: [origin; 32], ..Roster::clone(&first) };
            roster.members.get_mut(&NodeId(2)).unwrap().disk = DiskId([disk; 16]);
            Arc::new(roster)
        };
        // As after a start: nothing is known to be committed.
        input.shared.set_rosters(Rosters { newest: named(3, 7), settled: first.clone() });
        let nobody = Arc::new(Roster::first(&[].into()));
        let check = |disk, log: &Roster| {
            let hello = Hello { node: NodeId(2), disk: DiskId([disk; 16]), ..input.hello.clone() };
            input.check_hello(2, &hello.of_log(log, log).encode().unwrap())
        };
        assert_eq!(check(3, &first), Ok(()), "it lags");
        assert_eq!(check(4, &nobody), Ok(()), "it is to be filled");
        assert_eq!(check(4, &named(4, 7)), Ok(()), "it was replaced since");
        for log in [&first, &named(4, 8)] {
            let words = check(4, log).unwrap_err();
            assert!(
                words.contains("began another one") && words.len() <= 300,
                "{} bytes: {words}",
                words.len()
            );
        }
    }

    #[test]
    fn of_two_disks_of_one_member_the_named_one_is_connected_or_else_the_first() {
        let mut input = peer_input(&ModelFs::new(8));
        input.hello.protocol_max = 2;
        let rival = |disk, boot| {
            let hello = Hello { node: NodeId(2), disk: DiskId([disk; 16]), boot, ..input.hello.clone() };
            raftmap_net::Rival::new(([127, 0, 0, 1], 7002).into(), hello.encode().unwrap())
        };
        let judge = |standing: (u8, u64), newer: (u8, u64)| {
            input.is_another(2, &rival(standing.0, standing.1), &rival(newer.0, newer.1)).ok()
        };
        let name = |disk| {
            let mut roster = Roster::first(&[NodeId(1), NodeId(2)].into());
            roster.members.get_mut(&NodeId(2)).unwrap().disk = disk;
            let roster = Arc::new(roster);
            input.shared.set_rosters(Rosters { newest: roster.clone(), settled: roster });
        };
        name(ANY_DISK);
        assert_eq!((judge((3, 1), (3, 1)), judge((3, 1), (3, 2))), (Some(false), Some(true)));
        assert_eq!((judge((3, 1), (4, 1)), judge((4, 1), (3, 1))), (None, None));
        name(DiskId([4; 16]));
        assert_eq!((judge((3, 1), (4, 1)), judge((4, 1), (3, 1))), (Some(true), None));
    }

    #[test]
    fn a_transfer_that_ran_out_of_space_begins_anew() {
        let (offer, body) = offered();
        let fs = ModelFs::new(3);
        let input = peer_input(&fs);
        let mut writer = input.snapshot(offer.clone()).unwrap().writer;
        fs.set_quota(Some(fs.used() + 10));
        assert!(writer.chunk(body.clone()).is_err());
        drop(writer);
        fs.set_quota(None);
        receive(&input, &offer, &body).unwrap();
        let inputs = input.shared.inbox.drain().unwrap();
        assert!(
            matches!(inputs.front(), Some(Input::SnapshotArrived(arrived)) if arrived.map.applied().index.0 == 5)
        );
    }

    /// Found out at the end, it would be tried again and again, and fill the disk each time.
    #[test]
    fn a_snapshot_larger_than_the_room_for_it_is_refused_before_it_comes() {
        let (offer, _) = offered();
        let fs = ModelFs::new(3);
        let input = peer_input(&fs);
        for (room, taken) in [(offer.length - 1, false), (offer.length, true)] {
            fs.set_quota(Some(fs.used() + room));
            assert_eq!(input.snapshot(offer.clone()).is_ok(), taken, "{room} bytes");
        }
    }

    /// Where the log has no room, a part that cannot become whole is in its way.
    #[test]
    fn what_came_of_a_snapshot_does_not_stay_on_a_full_disk() {
        let (offer, body) = offered();
        let fs = ModelFs::new(3);
        let input = peer_input(&fs);
        let (before, half) = (fs.used(), body.slice(..body.len() / 2));
        for full_when_it_breaks_off in [true, false] {
            let mut writer = input.snapshot(offer.clone()).unwrap().writer;
            writer.chunk(half.clone()).unwrap();
            if full_when_it_breaks_off {
                fs.set_quota(Some(fs.used()));
            }
            drop(writer);
            fs.set_quota(Some(fs.used()));
            assert!(input.snapshot(offer.clone()).is_err());
            assert_eq!(fs.used(), before);
            fs.set_quota(None);
        }
    }

    #[test]
    fn a_transfer_that_broke_off_goes_on_where_it_stopped() {
        let (offer, body) = offered();
        let temporary =
            |fs: &ModelFs| fs.files().iter().filter(|path| path.to_string_lossy().contains("tmp-")).count();
        for at in 0..=body.len() {
            let fs = ModelFs::new(4);
            let input = peer_input(&fs);
            let accept = input.snapshot(offer.clone()).unwrap();
            let mut writer = accept.writer;
            writer.chunk(body.slice(..at)).unwrap();
            drop(writer);
            assert_eq!(temporary(&fs), 1, "cut at {at}: what came is kept");
            assert_eq!(input.snapshot(offer.clone()).unwrap().offset, at as u64);
            receive(&input, &offer, &body).unwrap();
            assert_eq!(temporary(&fs), 0, "cut at {at}: a file is left");
        }
    }

    #[test]
    fn a_disk_that_fails_under_a_transfer_stops_the_node() {
        let (offer, body) = offered();
        // Among the bytes, and when all are there: before a byte has come, nothing is in doubt.
        for (on, effect) in [
            (model::Op::WriteAt, model::Effect::Eio),
            (model::Op::SyncData, model::Effect::SyncDropped),
            (model::Op::Persist, model::Effect::Eio),
            (model::Op::SyncDir, model::Effect::SyncDropped),
        ] {
            let fs = ModelFs::new(5);
            let input = peer_input(&fs);
            fs.fail(model::Fault { on: Some(on), after: 0, effect, lasting: false });
            assert!(receive(&input, &offer, &body).is_err(), "{on:?}");
            let inputs = input.shared.inbox.drain().unwrap();
            assert!(matches!(inputs.front(), Some(Input::Fault(Fault::Log(_)))), "{on:?}: {inputs:?}");
        }
    }

    #[test]
    fn a_snapshot_of_another_cluster_is_not_read() {
        let (offer, body) = offered();
        let fs = ModelFs::new(6);
        let mut input = peer_input(&fs);
        input.arrivals = Arrivals::new(fs, PathBuf::from("/ours"), ClusterId([2; 16]));
        let error = receive(&input, &offer, &body).unwrap_err();
        assert!(error.contains("is of cluster 0101"), "{error}");
    }

    /// One frame that could never be sent would stop a leader for good.
    #[test]
    fn the_largest_of_everything_fits_its_frame() {
        let frames = raftmap_net::Limits::default();
        let limits = Limits { key_bytes: KEY_BYTES_MAX, value_bytes: VALUE_BYTES_MAX, ..Limits::default() };
        limits.validate().unwrap();
        let (key, value) = (vec![1; KEY_BYTES_MAX as usize], vec![2; VALUE_BYTES_MAX as usize]);
        let (key, value) = (Bytes::from(key), Bytes::from(value));

        let command = Command::CompareAndPut { key: key.clone(), version: u64::MAX, value: value.clone() };
        let (session, last) = (SessionId(u64::MAX), u64::MAX);
        let body = Ask::Write(Write { session, sequence: last, acked_below: last, command });
        let request = encode_request(&Request { id: last, body }).unwrap();
        assert!(request.len() <= frames.request_frame, "{} bytes", request.len());

        let page = Page { pairs: vec![Pair { key, value, version: last }], more: true };
        assert!(limits.page_bytes() + 64 <= frames.reply_frame);
        let body = Ok(Answer::Page { index: raftmap_storage::types::Index(last), page });
        assert!(encode_response(&Response { id: last, body }).unwrap().len() <= frames.reply_frame);

        let entry = Entry::new(Position::new(2, 1), vec![0; limits.proposal_bytes() + 1].into());
        let append = Body::Append(Append {
            number: 1,
            prev: Position::new(1, 1),
            entries: vec![entry],
            commit: Position::ZERO.index,
        });
        let frame = peer::encode(&Message { term: Term(1), body: append }).unwrap().unwrap();
        assert!(frame.len() <= frames.log_frame);
    }
}
