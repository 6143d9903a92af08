//! A script's view of the world that it drives: the responses to its own proposals, every entry that was submitted to a disk,
//! and the traffic between members. It can also delay replies.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::kv::{Limits, Proposal, Request, SessionId};
use raftmap::raft::{AppendOutcome, Message, MessageBody};
use raftmap::replica::machine::ClientId;
use raftmap::storage::types::{Batch, Index, Term};
use raftmap::wire::client::Response;

use crate::rng::SimRng;
use crate::shadow::{fingerprints, proposals};

/// The client id under which a script proposes. No connection has this number.
pub const SCRIPT_CLIENT: ClientId = ClientId(u64::MAX);

/// A write's session and sequence number.
pub type WriteNumber = (SessionId, u64);

/// What a test script observes of its world.
#[derive(Debug)]
pub struct ScriptObserver {
    limits: Limits,
    /// The responses to the script, by request id. Each request is answered at most once.
    pub responses: BTreeMap<u64, Response>,
    /// Every entry that was ever submitted: its checksum, and its session and sequence number if it is a client's write.
    entries: BTreeMap<(Index, Term), (u32, Option<WriteNumber>)>,
    pub traffic: Traffic,
    /// The client calls that have ended since this field was last cleared, by client and index in the history.
    pub ended_calls: Vec<(usize, usize)>,
    /// If set, two of three replies between members are delayed, by times drawn from this generator.
    pub reply_delay_rng: Option<SimRng>,
}

/// The traffic between members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of messages that ask for a reply, plus snapshot chunks.
    pub requests: u64,
    pub replies: u64,
    /// The number of replies that reject an append because the logs do not match.
    pub append_rejections: u64,
    /// The total size of all messages and snapshot chunks.
    pub bytes: u64,
}

impl ScriptObserver {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            responses: BTreeMap::new(),
            entries: BTreeMap::new(),
            traffic: Traffic::default(),
            ended_calls: Vec::new(),
            reply_delay_rng: None,
        }
    }

    pub fn record_response(&mut self, response: Response) {
        let id = response.id;
        let earlier = self.responses.insert(id, response);
        assert!(earlier.is_none(), "request {id} was answered twice: {earlier:?}");
    }

    /// Records the entries of a submitted batch, and checks that an index and term never identify two entries (Log Matching, Raft
    /// paper, Figure 3).
    pub fn record_batch(&mut self, batch: &Batch) {
        for entry in &batch.entries {
            let mut numbers = proposals(entry, &self.limits).into_iter().map(Self::write_number);
            for (index, (term, own)) in fingerprints(entry) {
                let (crc, _) = *self.entries.entry((index, term)).or_insert((own, numbers.next().flatten()));
                assert_eq!(crc, own, "two entries at {index} in term {term}");
            }
        }
    }

    fn write_number(proposal: Proposal) -> Option<WriteNumber> {
        match proposal.request {
            Request::Write { write, .. } => Some((write.id.session, write.id.sequence)),
            Request::Transact { transact, .. } => Some((transact.id.session, transact.id.sequence)),
            Request::Cancel { id, .. } => Some((id.session, id.sequence)),
            Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick
            | Request::ShortTick { .. }
            | Request::Resume { .. }
            | Request::EndPrivateLeases { .. }
            | Request::Evict { .. }
            | Request::Anchor { .. }
            | Request::ConvertJobs => None,
        }
    }

    /// The client's write at this index and term, if there is one.
    pub fn write_at(&self, index: Index, term: Term) -> Option<WriteNumber> {
        self.entries.get(&(index, term)).and_then(|(_, number)| *number)
    }

    /// Counts a message that is sent, and returns its extra delay.
    pub fn count_and_delay_message(&mut self, message: &Message, bytes: usize) -> Duration {
        self.traffic.bytes += bytes as u64;
        if is_reply(&message.body) {
            self.traffic.replies += 1;
            let refuses = matches!(message.body, MessageBody::AppendReply(AppendOutcome::Rejected { .. }));
            self.traffic.append_rejections += u64::from(refuses);
            return self.reply_delay_rng.as_mut().map_or(Duration::ZERO, draw_reply_delay);
        }
        self.traffic.requests += 1;
        Duration::ZERO
    }

    pub fn count_snapshot_chunk(&mut self, bytes: usize) {
        self.traffic.requests += 1;
        self.traffic.bytes += bytes as u64;
    }
}

fn is_reply(body: &MessageBody) -> bool {
    match body {
        MessageBody::PreVoteReply { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::AppendReply(_)
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::Greeting(_) => true,
        MessageBody::PreVote { .. }
        | MessageBody::Vote { .. }
        | MessageBody::Append(_)
        | MessageBody::Heartbeat { .. }
        | MessageBody::InstallSnapshot { .. }
        | MessageBody::TimeoutNow
        | MessageBody::CompareLog { .. }
        | MessageBody::LogCompared { .. }
        | MessageBody::GreetingRequest { .. } => false,
    }
}

/// Delays two of three replies, by 200 ms plus up to two seconds.
fn draw_reply_delay(rng: &mut SimRng) -> Duration {
    if rng.below(3) == 0 {
        return Duration::ZERO;
    }
    let most = rng.between(1, 2_000);
    Duration::from_millis(200 + rng.below(most))
}
