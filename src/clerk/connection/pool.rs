//! The connection pool. Clients in one process share a connection (a `Line`), so that their concurrent requests leave in one
//! packet: a packet costs both ends as much as several requests.
//!
//! Sessions stay separate. Request ids are multiplexed by the number of the client's slot (a `Place`) on the connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::{ClientConnection, ClientEndpoint, ConnectError, ReplyHandler, SendError};

use super::link::{Handed, Listener};
use crate::clerk::machine::ServerInfo;
use crate::clerk::machine::servers::{Cause, Unreached};
use crate::wire::client::{
    ClientHello, NodeCluster, Request, Response, Welcome, decode_response, encode_request,
};
use crate::wire::{WireError, pack};

/// Clients per connection. With more, they would wait long for each other's large values.
const CLERKS_MAX: usize = 8;
/// Slots that one connection ever assigns. No slot is reused, so a late response cannot reach another client.
const PLACES_MAX: u64 = 1 << 16;
/// A request id holds the slot number in the bits above the client's own id.
const PLACE_SHIFT: u32 = 48;

const _: () = assert!(raftmap_net::PACK_BYTES_MAX <= pack::BYTES_MAX);

/// A group of up to `CLERKS_MAX` waiting clients, of which one dials at a time. If each of thousands of clients ran its own
/// handshake, all would time out.
type Party = tokio::sync::Mutex<()>;

/// The open connections, by server address.
#[derive(Debug, Default)]
pub(in crate::clerk) struct Lines {
    standing: Mutex<BTreeMap<SocketAddr, Vec<Weak<Line>>>>,
    /// For each address, the latest group that waits for a connection.
    parties: Mutex<BTreeMap<SocketAddr, Weak<Party>>>,
}

impl Lines {
    /// Takes a slot on an open connection to `address` that has room, or on a new one. The slot's events go to `listener`.
    pub(in crate::clerk) async fn connect(
        &self,
        endpoint: &ClientEndpoint,
        address: SocketAddr,
        timeout: Duration,
        listener: impl Listener,
    ) -> Result<Place, Unreached> {
        let listener: Arc<dyn Listener> = Arc::new(listener);
        if let Some(place) = self.join(address, &listener) {
            return Ok(place);
        }
        let party = self.party(address);
        let turn = tokio::time::timeout(timeout, party.lock()).await;
        if let Some(place) = self.join(address, &listener) {
            return Ok(place);
        }
        let _turn = turn.map_err(|_| ConnectError::Timeout { addr: address, timeout })?;
        let line = Arc::new(Line::dial(endpoint, address, timeout).await?);
        // Join before publishing the connection, or other clients could take all slots.
        let place = line.join(&listener);
        lock(&self.standing).entry(address).or_default().push(Arc::downgrade(&line));
        place.ok_or_else(|| Unreached {
            why: format!("{address} closed the connection"),
            cause: Cause::Refusal,
        })
    }

    fn party(&self, address: SocketAddr) -> Arc<Party> {
        let mut parties = lock(&self.parties);
        parties.retain(|_, party| (1..CLERKS_MAX).contains(&party.strong_count()));
        let party = parties.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        parties.insert(address, Arc::downgrade(&party));
        party
    }

    fn join(&self, address: SocketAddr, listener: &Arc<dyn Listener>) -> Option<Place> {
        let mut all = lock(&self.standing);
        let lines = all.get_mut(&address)?;
        let place = join_one(lines, listener);
        if lines.is_empty() {
            all.remove(&address);
        }
        place
    }
}

impl From<ConnectError> for Unreached {
    fn from(error: ConnectError) -> Self {
        let cause = match error {
            _ if error.is_revoked() => Cause::Revoked,
            _ if error.is_about_identity() => Cause::Stranger,
            ConnectError::Refused { .. } => Cause::Refusal,
            _ => Cause::Silence,
        };
        Self { why: crate::clerk::error::chain(&error), cause }
    }
}

fn join_one(lines: &mut Vec<Weak<Line>>, listener: &Arc<dyn Listener>) -> Option<Place> {
    lines.retain(|line| line.strong_count() > 0);
    lines.iter().filter_map(Weak::upgrade).find_map(|line| line.join(listener))
}

#[derive(Debug)]
struct Line {
    connection: ClientConnection,
    clerks: Arc<Mutex<Clerks>>,
    welcome: Welcome,
}

impl Line {
    async fn dial(
        endpoint: &ClientEndpoint,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, Unreached> {
        let malformed = |error: WireError| Unreached { why: error.to_string(), cause: Cause::Refusal };
        let hello = ClientHello::OURS.encode().map_err(malformed)?;
        let clerks = Arc::new(Mutex::new(Clerks::default()));
        let replies = Replies(clerks.clone());
        let connection = endpoint.connect(address, hello, replies, timeout).await?;
        let welcome = Welcome::decode(connection.hello()).map_err(malformed)?;
        Ok(Self { connection, clerks, welcome })
    }

    /// `None` if the connection is full or closed.
    fn join(self: &Arc<Self>, listener: &Arc<dyn Listener>) -> Option<Place> {
        let number = lock(&self.clerks).add(listener)?;
        Some(Place { line: self.clone(), number })
    }
}

/// A client's slot on a shared connection. Dropping the last slot closes the connection.
#[derive(Debug)]
pub(crate) struct Place {
    line: Arc<Line>,
    number: u64,
}

impl Place {
    /// What the server last reported about its cluster.
    pub(in crate::clerk) fn info(&self) -> ServerInfo {
        let Welcome { era, cluster, timing, .. } =
            lock(&self.line.clerks).notice.unwrap_or(self.line.welcome);
        ServerInfo { era: Some(era), cluster, is_since_0_4: timing.is_some() }
    }

    /// What the server said when the connection began.
    pub(in crate::clerk) fn welcome(&self) -> Welcome {
        self.line.welcome
    }

    /// Stops the connection from assigning further slots.
    pub(in crate::clerk) fn shun(&self) {
        lock(&self.line.clerks).next = PLACES_MAX;
    }

    pub(in crate::clerk) fn send(&self, request: Request) -> Handed {
        let request = Request { id: request.id | self.number << PLACE_SHIFT, ..request };
        let Line { connection, welcome, .. } = &*self.line;
        let length = request.approximate_len();
        let takes_packs = welcome.cluster != NodeCluster::Untold && length <= pack::MESSAGE_MAX;
        let mut packed = Vec::with_capacity(if takes_packs { length } else { 0 });
        let sent = if takes_packs && pack::encode(&request, &mut packed) {
            connection.send_packed(pack::START, &packed)
        } else {
            match encode_request(&request) {
                Ok(bytes) => connection.send(&[bytes]),
                Err(error) => {
                    // Calls are validated before they are sent. If an invalid one gets here, the connection is not at fault.
                    tracing::warn!(%error, "a request cannot be sent");
                    return Handed::Busy;
                }
            }
        };
        match sent {
            Ok(()) => Handed::Sent,
            Err(SendError::Busy) => Handed::Busy,
            Err(SendError::Closed) => Handed::Gone,
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let left = lock(&self.line.clerks).here.remove(&self.number);
        // Dropped outside the lock: the listener may hold the last reference to other state.
        drop(left);
    }
}

/// The listeners of one connection, by slot.
#[derive(Default)]
struct Clerks {
    here: BTreeMap<u64, Arc<dyn Listener>>,
    next: u64,
    over: bool,
    /// The latest notice, which supersedes the connection's welcome.
    notice: Option<Welcome>,
}

impl std::fmt::Debug for Clerks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clerks").field("here", &self.here.len()).finish_non_exhaustive()
    }
}

impl Clerks {
    fn add(&mut self, listener: &Arc<dyn Listener>) -> Option<u64> {
        if self.over || self.here.len() >= CLERKS_MAX || self.next >= PLACES_MAX {
            return None;
        }
        let place = self.next;
        self.next += 1;
        self.here.insert(place, listener.clone());
        Some(place)
    }
}

/// The response id that nodes of 0.1.0 use for a request that they cannot decode.
const UNREAD: u64 = 0;

struct Replies(Arc<Mutex<Clerks>>);

impl Replies {
    /// Gives each client its responses in one call.
    fn pass_on(&self, mut responses: Vec<Response>) {
        while let Some(first) = responses.first() {
            let place = first.id >> PLACE_SHIFT;
            let mut own: Vec<_> =
                responses.extract_if(.., |response| response.id >> PLACE_SHIFT == place).collect();
            own.iter_mut().for_each(|response| response.id &= (1 << PLACE_SHIFT) - 1);
            let listener = lock(&self.0).here.get(&place).cloned();
            if let Some(listener) = listener {
                listener.heard_all(own);
            }
        }
    }
}

impl ReplyHandler for Replies {
    fn reply(&mut self, payload: Bytes) {
        if let Some(messages) = pack::messages(&payload) {
            let undecodable = |error: &WireError| tracing::warn!(%error, "cannot decode a response");
            let responses = messages
                .filter_map(|message| message.and_then(decode_response).inspect_err(undecodable).ok());
            return self.pass_on(responses.collect());
        }
        match decode_response(&payload) {
            Ok(response) if response.id != UNREAD => self.pass_on(vec![response]),
            // A notice concerns all clients, and any other such message cannot be attributed to one: broadcast both.
            _ => {
                let notice = Welcome::decode_notice(&payload);
                let all: Vec<_> = {
                    let mut clerks = lock(&self.0);
                    clerks.notice = notice.or(clerks.notice);
                    clerks.here.values().cloned().collect()
                };
                all.iter().for_each(|listener| match notice {
                    Some(_) => listener.identified(),
                    None => listener.heard(decode_response(&payload)),
                });
            }
        }
    }

    fn closed(&mut self, reason: String) {
        tracing::debug!(reason, "connection closed");
        let left = {
            let mut clerks = lock(&self.0);
            clerks.over = true;
            std::mem::take(&mut clerks.here)
        };
        left.into_values().for_each(|listener| listener.ended());
    }
}

/// Ignores poisoning: each change under these locks is a single step, so a panic leaves the data consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client::{Refusal, encode_response};

    #[derive(Default)]
    struct Heard(Mutex<Vec<String>>);

    impl Listener for Heard {
        fn heard(&self, response: Result<Response, WireError>) {
            lock(&self.0).push(response.map_or("noise".into(), |response| response.id.to_string()));
        }

        fn ended(&self) {
            lock(&self.0).push("end".into());
        }
    }

    fn response(place: u64, id: u64) -> Bytes {
        encode_response(&Response { id: place << PLACE_SHIFT | id, body: Err(Refusal::Busy) }).unwrap()
    }

    #[test]
    fn each_clerk_hears_its_own_answers_and_all_hear_the_end() {
        let clerks = Arc::new(Mutex::new(Clerks::default()));
        let heard = [(); 3].map(|()| Arc::new(Heard::default()));
        let join = |one: &Arc<Heard>| {
            let listener: Arc<dyn Listener> = one.clone();
            lock(&clerks).add(&listener)
        };
        assert_eq!([join(&heard[0]), join(&heard[1])], [Some(0), Some(1)]);
        let mut replies = Replies(clerks.clone());
        replies.reply(response(1, 5));
        replies.reply(response(0, 5));
        lock(&clerks).here.remove(&0);
        // Its place is never another's: this answer comes too late for anybody.
        assert_eq!(join(&heard[2]), Some(2));
        replies.reply(response(0, 6));
        replies.reply(Bytes::from_static(b"\xff"));
        replies.closed("done".into());
        assert_eq!(join(&heard[0]), None, "nobody would tell of its end");
        let words = heard.map(|one| lock(&one.0).join(" "));
        assert_eq!(words, ["5", "5 noise end", "noise end"]);
    }

    #[test]
    fn a_line_has_room_for_a_few_and_is_given_up_at_last() {
        let mut clerks = Clerks::default();
        let listener: Arc<dyn Listener> = Arc::new(Heard::default());
        let taken = (0..=CLERKS_MAX as u64).map(|_| clerks.add(&listener)).collect::<Vec<_>>();
        assert_eq!(taken.iter().flatten().count(), CLERKS_MAX);
        clerks.here.clear();
        clerks.next = PLACES_MAX;
        assert_eq!(clerks.add(&listener), None);
    }
}
