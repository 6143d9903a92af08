//! Serves backups to clients.
//!
//! A backup is read from an *image*, a copy of the map at one log index that later writes do not change:
//!
//! 1. The client asks for an image. [`BackupImages`] keeps the image, and responds with a number for it.
//! 2. The client requests the image's content in *parts*, in order and by byte offset ([`BackupImages::send_part`]). It
//!    may request the latest part again, in case the response was lost.
//! 3. The image is released when the client disconnects or stops asking.
//!
//! Each image has its own thread, so a backup does not wait for a snapshot that is being written, and a snapshot does
//! not wait for a slow backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap_storage::table::TableError;

use super::fields::SnapshotFields;
use super::save::encode_configuration;
use crate::kv::{ReadResult, SnapshotChunks, SnapshotImage};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::replica::effects::ReplicaInput;
use crate::replica::effects::Requester;
use crate::replica::machine::ClientId;
use crate::replica::stop::chain;
use crate::replica::tables::damage::TableDamage;
use crate::replica::tables::jobs::TableEvent;
use crate::server::io::cluster_name::ClusterName;
use crate::server::io::inbox::InboxLane;
use crate::server::io::node_state::SharedNodeState;
use crate::wire::client::{BACKUP_IMAGE_PART_BYTES, Refusal, Response, ResponseBody};

/// The maximum number of images that are held at once. Each keeps in memory the pairs that the map overwrites in the
/// meantime.
const BACKUP_IMAGES_MAX: usize = 4;
/// How long an image is kept while its client requests no part.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an image is kept after its last part was sent. That part may have been lost, and be requested again.
const BACKUP_LAST_PART_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an image's thread checks whether its client has disconnected or timed out.
const BACKUP_CLIENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The images that are being served.
pub struct BackupImages {
    shared: Arc<SharedNodeState>,
    cluster: ClusterName,
    /// The number for the next image.
    next_id: u64,
    /// The images by their numbers. Entries of released images are removed when the next image is requested.
    held: BTreeMap<u64, HeldBackupImage>,
}

/// The handle to the thread that owns one image.
struct HeldBackupImage {
    /// The client that has asked for the image.
    client: ClientId,
    /// Passes each request for a part to the thread, with the part's byte offset.
    part_requests: Sender<(Requester, u64)>,
    thread: JoinHandle<()>,
}

impl BackupImages {
    /// Creates an empty set of images for a node of this cluster.
    pub fn new(shared: Arc<SharedNodeState>, cluster: impl Into<ClusterName>) -> Self {
        Self { shared, cluster: cluster.into(), next_id: 1, held: BTreeMap::new() }
    }

    /// Holds `image` for a backup, and responds with its number, or with `Busy` if too many images are held.
    pub(crate) fn hold(&mut self, requester: Requester, image: SnapshotImage, configuration: &Configuration) {
        let clients = &self.shared.clients;
        self.held.retain(|_, held| !held.thread.is_finished() && clients.is_connected(held.client));

        let body = if self.held.len() < image.copies_max(BACKUP_IMAGES_MAX) {
            self.spawn_image_thread(requester.client, image, configuration)
        } else {
            Err(Refusal::Busy)
        };
        self.reply(requester, body);
    }

    /// Starts the thread that serves `image`, and returns the response that describes the image to the client.
    fn spawn_image_thread(
        &mut self,
        client: ClientId,
        image: SnapshotImage,
        configuration: &Configuration,
    ) -> Result<ResponseBody, Refusal> {
        let bad_request = |error: ConfigurationError| Refusal::BadRequest { what: error.to_string() };
        let membership = configuration.membership();
        let is_alone = configuration.members.len() == 1;
        let configuration = encode_configuration(configuration).map_err(bad_request)?;

        let number = self.next_id;
        let position = image.applied();
        let shared = self.shared.clone();
        let (part_requests, requests) = channel();
        let thread = raftmap_process::threads::spawn("raftmap-backup", move || {
            serve_image_parts(
                client,
                BackupImageParts::new(image.into_chunks(), is_alone),
                &requests,
                &shared,
            )
        })
        .map_err(|_| Refusal::Busy)?;

        self.next_id += 1;
        self.held.insert(number, HeldBackupImage { client, part_requests, thread });

        let cluster = self.cluster.settle();
        Ok(ResponseBody::Image {
            image: number,
            position,
            cluster,
            membership,
            configuration,
            fields: SnapshotFields::NONE,
        })
    }

    /// Asks the thread of the image with this number to respond with the part at the byte `offset`. Refuses the request
    /// if the image has been released.
    pub fn send_part(&self, requester: Requester, image: u64, offset: u64) {
        let is_forwarded = match self.held.get(&image) {
            Some(held) => held.part_requests.send((requester, offset)).is_ok(),
            None => false,
        };
        if !is_forwarded {
            let what = format!("image {image} is not held any more: begin the backup again");
            self.reply(requester, Err(Refusal::BadRequest { what }));
        }
    }

    fn reply(&self, Requester { client, id }: Requester, body: Result<ResponseBody, Refusal>) {
        self.shared.clients.reply(client, Response { id, body });
    }
}

/// Serves the `parts` of an image until the client `holder` disconnects or stops asking, or the node stops.
fn serve_image_parts(
    holder: ClientId,
    mut parts: BackupImageParts,
    requests: &Receiver<(Requester, u64)>,
    shared: &SharedNodeState,
) {
    let mut last_request_at = Instant::now();

    while shared.clients.is_connected(holder) && last_request_at.elapsed() < parts.timeout() {
        match requests.recv_timeout(BACKUP_CLIENT_POLL_INTERVAL) {
            Ok((Requester { client, id }, offset)) => {
                let body = parts.part_at(offset, shared);
                shared.clients.reply(client, Response { id, body });
                last_request_at = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Returns the refusal for a part whose table could not be read. Damage is reported to the replica and ends the backup,
/// because no retry can succeed. After any other error the client may retry.
fn refusal_for_table_error(error: &TableError, is_alone: bool, shared: &SharedNodeState) -> Refusal {
    match report_if_damage(error, shared) {
        Some(damage) if is_alone => damage.refusal("a backup needs every block"),
        Some(_) => {
            Refusal::BadRequest { what: format!("this copy of the map cannot be read: {}", chain(error)) }
        }
        None => Refusal::Busy,
    }
}

/// Cuts an image's content into parts, and keeps the latest part so that it can be requested again.
struct BackupImageParts {
    /// The content that has not been read yet.
    chunks: SnapshotChunks,
    /// The byte offset of `latest_part` in the content.
    offset: u64,
    latest_part: Bytes,
    /// Whether `latest_part` is the last part.
    is_last: bool,
    /// The beginning of the next part. It is kept when reading a table fails, so that a retry continues from there.
    unfinished: Vec<u8>,
    /// Whether the map has no other member.
    is_alone: bool,
}

impl BackupImageParts {
    fn new(chunks: SnapshotChunks, is_alone: bool) -> Self {
        Self {
            chunks,
            offset: 0,
            latest_part: Bytes::new(),
            is_last: false,
            unfinished: Vec::new(),
            is_alone,
        }
    }

    /// Returns how long to wait for the client's next request.
    fn timeout(&self) -> Duration {
        if self.is_last { BACKUP_LAST_PART_TIMEOUT } else { BACKUP_IDLE_TIMEOUT }
    }

    /// Returns the part at `offset`, which must be the offset of the latest part or of the next part.
    fn part_at(&mut self, offset: u64, shared: &SharedNodeState) -> Result<ResponseBody, Refusal> {
        let next_offset = self.offset + self.latest_part.len() as u64;
        if offset == next_offset && !self.is_last {
            self.latest_part =
                self.next_part().map_err(|error| refusal_for_table_error(&error, self.is_alone, shared))?;
            self.offset = offset;
        }

        if offset != self.offset {
            let what = format!(
                "parts must be requested in order: got offset {offset}, the current part is at {}",
                self.offset
            );
            return Err(Refusal::BadRequest { what });
        }

        Ok(ResponseBody::Part { bytes: self.latest_part.clone(), last: self.is_last })
    }

    /// Reads whole chunks until they fill a part or the content ends.
    fn next_part(&mut self) -> ReadResult<Bytes> {
        self.unfinished.reserve(BACKUP_IMAGE_PART_BYTES);
        while self.unfinished.len() < BACKUP_IMAGE_PART_BYTES && !self.is_last {
            match self.chunks.next().transpose()? {
                Some(mut chunk) => self.unfinished.append(&mut chunk),
                None => self.is_last = true,
            }
        }
        Ok(std::mem::take(&mut self.unfinished).into())
    }
}

/// Tells the replica if `error`, which a digest or a backup has met, means that a table is damaged. Returns that
/// damage.
pub(crate) fn report_if_damage(error: &TableError, shared: &SharedNodeState) -> Option<TableDamage> {
    let damage = TableDamage::from_read_error(error)?;
    let input = ReplicaInput::Tables(TableEvent::Damaged(damage.clone(), None));
    let _stopping = shared.inbox.push(InboxLane::Internal, input);
    Some(damage)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftmap_storage::types::{ClusterId, Position};

    use super::*;
    use crate::kv::RequestId;
    use crate::kv::{
        Command, Limits, LogTime, Proposal, Request, SessionId, SessionOwner, StateMachine, Write,
    };
    use crate::server::io::clients::ResponseSink;

    fn sample_map() -> StateMachine {
        let mut map = StateMachine::new(Limits::default());
        let owner = SessionOwner::default();
        let session = SessionId(1);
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
    fn the_parts_of_a_backup_add_up_to_the_image_and_the_latest_part_can_be_retried() {
        let image = sample_map().snapshot_image();
        let mut parts = BackupImageParts::new(image.chunks(), true);
        let shared = SharedNodeState::default();
        let mut content = Vec::new();
        loop {
            let offset = content.len() as u64;
            let part = parts.part_at(offset, &shared);
            assert_eq!(parts.part_at(offset, &shared), part, "a retry gets the same part");
            let Ok(ResponseBody::Part { bytes, last }) = part else { panic!("{part:?}") };
            assert!(bytes.len() < 2 * BACKUP_IMAGE_PART_BYTES + 100_000);
            content.extend_from_slice(&bytes);
            if last {
                break;
            }
            assert!(parts.part_at(offset + 1, &shared).is_err(), "{offset}");
        }
        assert_eq!(content, image.chunks().flat_map(Result::unwrap).collect::<Vec<_>>());
        assert!(content.len() > 3 * BACKUP_IMAGE_PART_BYTES);
    }

    struct ResponseChannel(Sender<Response>);

    impl ResponseSink for ResponseChannel {
        fn reply(&self, response: Response) {
            self.0.send(response).unwrap();
        }
    }

    #[test]
    fn a_backup_image_is_released_when_its_client_disconnects() {
        let shared = Arc::<SharedNodeState>::default();
        let image = sample_map().snapshot_image();
        let (sender, responses) = channel();
        let mut images = BackupImages::new(shared.clone(), ClusterId([1; 16]));
        let hold = |images: &mut BackupImages| {
            let client = shared.clients.add(Arc::new(ResponseChannel(sender.clone())));
            images.hold(
                Requester { client, id: 1 },
                image.clone(),
                &Configuration::from_bootstrap_voters(&BTreeSet::new()),
            );
            (client, responses.recv().unwrap().body)
        };
        let held: Vec<_> = (0..BACKUP_IMAGES_MAX).map(|_| hold(&mut images)).collect();
        assert!(held.iter().all(|(_, response)| response.is_ok()), "{held:?}");
        assert_eq!(hold(&mut images).1, Err(Refusal::Busy));

        shared.clients.remove(held[0].0);
        assert!(hold(&mut images).1.is_ok(), "there is room at once");
        // Its memory is given back whether or not another backup begins.
        shared.clients.remove(held[1].0);
        let end = Instant::now() + Duration::from_secs(60);
        while !images.held.values().any(|held| held.thread.is_finished()) {
            assert!(Instant::now() < end, "the image is still held");
            std::thread::sleep(BACKUP_CLIENT_POLL_INTERVAL / 20);
        }
    }
}
