//! Point-in-time images of the map for backups, served in parts. Each image has its own thread: a backup does not wait for the
//! snapshot that is being written, nor the snapshot for a slow backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap_storage::table::TableError;
use raftmap_storage::types::ClusterId;

use super::save::configuration_bytes;
use crate::kv::{Chunks, Image, ReadResult};
use crate::node::host::Asker;
use crate::node::replica::ClientId;
use crate::node::shared::Shared;
use crate::node::stop::chain;
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::wire::client::{Answer, PART_BYTES, Refusal, Response};

/// Maximum of images held at once: each keeps in memory the pairs that the map overwrites meanwhile.
const IMAGES_MAX: usize = 4;
/// An image is released when its client has requested no part for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The timeout after the last part, which may have been lost and be requested again.
const SILENCE_AT_END_MAX: Duration = Duration::from_secs(5);

/// The polling interval: an image is released this soon after its client disconnects.
const LOOK: Duration = Duration::from_secs(1);

/// The images that are being served.
pub struct Images {
    shared: Arc<Shared>,
    cluster: ClusterId,
    next: u64,
    held: BTreeMap<u64, Held>,
}

struct Held {
    client: ClientId,
    parts: Sender<(Asker, u64)>,
    thread: JoinHandle<()>,
}

impl Images {
    /// An empty set, for a node of this cluster.
    pub fn new(shared: Arc<Shared>, cluster: ClusterId) -> Self {
        Self { shared, cluster, next: 1, held: BTreeMap::new() }
    }

    /// Holds another image, and responds with its number.
    pub fn hold(&mut self, asker: Asker, image: Image, configuration: &Configuration) {
        let clients = &self.shared.clients;
        self.held.retain(|_, held| !held.thread.is_finished() && clients.has(held.client));
        // An image with tables also keeps two trees, and the tables that merges replace meanwhile.
        let body = match self.held.len() < if image.has_tables() { 1 } else { IMAGES_MAX } {
            true => self.start(asker.client, image, configuration),
            false => Err(Refusal::Busy),
        };
        self.reply(asker, body);
    }

    fn start(
        &mut self,
        client: ClientId,
        image: Image,
        configuration: &Configuration,
    ) -> Result<Answer, Refusal> {
        let unfit = |error: ConfigurationError| Refusal::BadRequest { what: error.to_string() };
        let (membership, configuration) =
            (configuration.membership(), configuration_bytes(configuration).map_err(unfit)?);
        let (number, position, shared) = (self.next, image.applied(), self.shared.clone());
        let (parts, wanted) = channel();
        let thread = std::thread::Builder::new().name("raftmap-image".into());
        let thread =
            thread.spawn(move || give_out(client, image, &wanted, &shared)).map_err(|_| Refusal::Busy)?;
        self.next += 1;
        self.held.insert(number, Held { client, parts, thread });
        Ok(Answer::Image { image: number, position, cluster: self.cluster, membership, configuration })
    }

    /// Answers with the part at `offset`.
    pub fn part(&self, asker: Asker, image: u64, offset: u64) {
        let asked = self.held.get(&image).is_some_and(|held| held.parts.send((asker, offset)).is_ok());
        if !asked {
            let what = format!("image {image} is not held any more: begin the backup again");
            self.reply(asker, Err(Refusal::BadRequest { what }));
        }
    }

    fn reply(&self, Asker { client, id }: Asker, body: Result<Answer, Refusal>) {
        self.shared.clients.reply(client, Response { id, body });
    }
}

/// Serves parts until the client disconnects or times out.
fn give_out(holder: ClientId, image: Image, wanted: &Receiver<(Asker, u64)>, shared: &Shared) {
    let (mut parts, mut asked) = (Parts::new(image.into_chunks()), Instant::now());
    while shared.clients.has(holder) && asked.elapsed() < parts.timeout() {
        match wanted.recv_timeout(LOOK) {
            Ok((Asker { client, id }, offset)) => {
                let body = parts.at(offset).unwrap_or_else(|error| Err(refusal_for(&error, shared)));
                shared.clients.reply(client, Response { id, body });
                asked = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// After damage no retry of the part can succeed.
fn refusal_for(error: &TableError, shared: &Shared) -> Refusal {
    match super::jobs::reports_damage(error, shared) {
        true => {
            Refusal::BadRequest { what: format!("this copy of the map cannot be read: {}", chain(error)) }
        }
        false => Refusal::Busy,
    }
}

/// An image's content in order. The latest part can be requested again.
struct Parts {
    chunks: Chunks,
    offset: u64,
    latest: Bytes,
    last: bool,
    /// The start of the next part, if a table has failed within it.
    unfinished: Vec<u8>,
}

impl Parts {
    fn new(chunks: Chunks) -> Self {
        Self { chunks, offset: 0, latest: Bytes::new(), last: false, unfinished: Vec::new() }
    }

    fn timeout(&self) -> Duration {
        if self.last { SILENCE_AT_END_MAX } else { SILENCE_MAX }
    }

    fn at(&mut self, offset: u64) -> ReadResult<Result<Answer, Refusal>> {
        if offset == self.offset + self.latest.len() as u64 && !self.last {
            (self.latest, self.offset) = (self.next()?, offset);
        }
        if offset != self.offset {
            let what = format!(
                "parts must be requested in order: got offset {offset}, the current part is at {}",
                self.offset
            );
            return Ok(Err(Refusal::BadRequest { what }));
        }
        Ok(Ok(Answer::Part { bytes: self.latest.clone(), last: self.last }))
    }

    fn next(&mut self) -> ReadResult<Bytes> {
        self.unfinished.reserve(PART_BYTES);
        while self.unfinished.len() < PART_BYTES && !self.last {
            match self.chunks.next().transpose()? {
                Some(mut chunk) => self.unfinished.append(&mut chunk),
                None => self.last = true,
            }
        }
        Ok(std::mem::take(&mut self.unfinished).into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftmap_storage::types::Position;

    use super::*;
    use crate::kv::RequestId;
    use crate::kv::{Command, Limits, LogTime, Owner, Proposal, Request, SessionId, StateMachine, Write};
    use crate::node::io::clients::ReplyTo;

    fn map() -> StateMachine {
        let mut map = StateMachine::new(Limits::default());
        let (owner, session) = (Owner::default(), SessionId(1));
        let mut apply = |index, request| {
            map.apply(Position::new(index, 1), Proposal { at: LogTime(0), request }).unwrap()
        };
        apply(1, Request::Open { owner });
        for sequence in 1..=40 {
            let command = Command::Put { key: vec![sequence as u8].into(), value: vec![7; 100_000].into() };
            let write = Write { id: RequestId { session, sequence, acked_below: sequence }, command };
            apply(sequence + 1, Request::Write { owner, write });
        }
        map
    }

    #[test]
    fn the_parts_are_the_whole_content_and_the_latest_comes_again() {
        let image = map().image();
        let mut parts = Parts::new(image.chunks());
        let mut content = Vec::new();
        loop {
            let offset = content.len() as u64;
            let part = parts.at(offset).unwrap();
            assert_eq!(parts.at(offset).unwrap(), part, "its answer was lost");
            let Ok(Answer::Part { bytes, last }) = part else { panic!("{part:?}") };
            assert!(bytes.len() < 2 * PART_BYTES + 100_000);
            content.extend_from_slice(&bytes);
            if last {
                break;
            }
            assert!(parts.at(offset + 1).unwrap().is_err(), "{offset}");
        }
        assert_eq!(content, image.chunks().flat_map(Result::unwrap).collect::<Vec<_>>());
        assert!(content.len() > 3 * PART_BYTES);
    }

    struct Answers(Sender<Response>);

    impl ReplyTo for Answers {
        fn reply(&self, response: Response) {
            self.0.send(response).unwrap();
        }
    }

    #[test]
    fn an_image_goes_with_its_client() {
        let (shared, image, (sender, answers)) = (Arc::<Shared>::default(), map().image(), channel());
        let mut images = Images::new(shared.clone(), ClusterId([1; 16]));
        let hold = |images: &mut Images| {
            let client = shared.clients.add(Arc::new(Answers(sender.clone())));
            images.hold(Asker { client, id: 1 }, image.clone(), &Configuration::first(&BTreeSet::new()));
            (client, answers.recv().unwrap().body)
        };
        let held: Vec<_> = (0..IMAGES_MAX).map(|_| hold(&mut images)).collect();
        assert!(held.iter().all(|(_, answer)| answer.is_ok()), "{held:?}");
        assert_eq!(hold(&mut images).1, Err(Refusal::Busy));

        shared.clients.remove(held[0].0);
        assert!(hold(&mut images).1.is_ok(), "there is room at once");
        // Its memory is given back whether or not another backup begins.
        shared.clients.remove(held[1].0);
        let end = Instant::now() + Duration::from_secs(60);
        while !images.held.values().any(|held| held.thread.is_finished()) {
            assert!(Instant::now() < end, "the image is still held");
            std::thread::sleep(LOOK / 20);
        }
    }
}
