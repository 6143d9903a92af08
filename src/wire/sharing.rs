//! The protocol between the processes that share a map.
//!
//! The [guests](crate::hosting::sharing) connect to the host through a Unix socket in the map's directory. A guest
//! opens with a hello, and attaches a descriptor of the directory's `NODE` file to prove that it may read or write the
//! map. The host answers with a welcome or a refusal. After a welcome, the guest is an ordinary client.
//!
//! The messages are laid out as follows, with numbers in little-endian order:
//!
//! ```text
//! guest  the hello, in one message with a descriptor of NODE:
//!        "RAFTGUES", protocol (u32), client protocol (u32), newest cluster version (u32), may host (u8),
//!        0 (u8), and its wish for a view: the layout (u8), urgency (u8), slow reads (u32), generation (u64)
//! host   a frame: "RAFTHOST", protocol (u32), and then
//!        0, wall-clock TTLs (u8), restore epoch (u32), has a cluster id (u8), that id (16),    a welcome
//!           the device and the inode of the host's directory (u64 each),
//!           0 (u8), if it has views: their layout (u8), generation (u64), its uptime in milliseconds (u64),
//!           and for a wish that it has granted, in one message with the view's descriptor
//!        1, the reason as text                                                                 or a refusal
//! both   frames with the requests and responses of the client protocol
//! ```
//!
//! A frame is its length (u32), followed by a *body* of that many bytes. A later release may append fields to the hello
//! and the welcome, so the decoders ignore trailing bytes. The two zeros tell release 0.8.0 that there is no cache of its kind.
//!
//! A process that wants the map to itself sends a [knock](raftmap_storage::os::socket::KNOCK) in place of a hello.

use raftmap_storage::view::VIEW_LAYOUT;
use serde::Serialize;

use super::WireError;
use super::client::{RESPONSE_BYTES_MAX, Request};
use super::cluster::ClusterUuid;
use crate::codec;
use crate::raft::Version;

/// The first bytes of a guest's hello.
const HELLO_MAGIC: &[u8] = b"RAFTGUES";
/// The first bytes of the body of a host's answer.
const ANSWER_MAGIC: &[u8] = b"RAFTHOST";
/// The byte that marks an answer as a welcome.
const WELCOME_TAG: u8 = 0;
/// The byte that marks an answer as a refusal.
const REFUSAL_TAG: u8 = 1;
/// The version of the hello, the answer and the frames.
const SHARING_PROTOCOL: u32 = 1;
/// The client protocol that a guest states in its hello. Hosts ignore it.
const CLIENT_PROTOCOL: u32 = 5;
/// The most bytes of a hello that a host reads.
pub const HELLO_BYTES_MAX: usize = 256;
/// The maximum size in bytes of a frame's body, in both directions. A client's own limit on a request is half this
/// size.
const FRAME_BODY_BYTES_MAX: usize = RESPONSE_BYTES_MAX;
/// The size in bytes of the length that precedes a frame's body.
pub const FRAME_HEADER_BYTES: usize = 4;

/// The id of the response by which a host tells its guests that it has retired a view. No request has it.
pub const VIEW_RETIRED_ID: u64 = u64::MAX;

/// How much a guest needs a [view](raftmap_storage::view).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Not yet. This connection is for requests, and for the [notices](VIEW_RETIRED_ID) of retired views.
    #[default]
    Later = 0,
    /// If its slow reads make one pay. For this urgency and the next ones, the connection ends after the welcome.
    Counted = 1,
    /// It has read, and is no short run.
    Stayed = 2,
    /// A caller waits for one, to take a read snapshot.
    Now = 3,
}

/// A guest's wish for a view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewWish {
    /// How much it needs one.
    pub urgency: Urgency,
    /// Its reads since its last wish that were requests, or that may have read tables.
    pub slow_reads: u32,
    /// The generation of the view that it has, or 0.
    pub generation: u64,
}

impl ViewWish {
    fn encode(self) -> Vec<u8> {
        let head = [0, VIEW_LAYOUT, self.urgency as u8];
        [&head[..], &self.slow_reads.to_le_bytes(), &self.generation.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [0, VIEW_LAYOUT, urgency, rest @ ..] = bytes else { return None };
        let (slow_reads, rest) = rest.split_first_chunk()?;
        Some(Self {
            urgency: *[Urgency::Later, Urgency::Counted, Urgency::Stayed, Urgency::Now]
                .get(usize::from(*urgency))?,
            slow_reads: u32::from_le_bytes(*slow_reads),
            generation: u64::from_le_bytes(*rest.first_chunk()?),
        })
    }
}

/// What a host that has views says of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostViews {
    /// The generation of the view whose descriptor comes with the welcome, or 0.
    pub generation: u64,
    /// The host's uptime when the hello had arrived.
    pub uptime_ms: u64,
}

impl HostViews {
    fn encode(self) -> Vec<u8> {
        [&[0, VIEW_LAYOUT][..], &self.generation.to_le_bytes(), &self.uptime_ms.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [generation, uptime_ms] = bytes.strip_prefix(&[0, VIEW_LAYOUT])?.as_chunks().0.first_chunk()?;
        Some(Self { generation: u64::from_le_bytes(*generation), uptime_ms: u64::from_le_bytes(*uptime_ms) })
    }
}

/// A guest's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuestHello {
    /// The newest cluster version, and thus format of the files, that the guest can open. A host refuses a guest that
    /// could become the host but supports only an older version than its own.
    pub max_version: Version,
    /// Whether the guest would become the host when the current host exits.
    pub may_host: bool,
    /// Its wish for a view, or `None` if it reads none.
    pub view: Option<ViewWish>,
}

impl GuestHello {
    /// Creates the hello of this release, for a guest that reads no view.
    pub fn new(may_host: bool) -> Self {
        Self { max_version: Version::NEWEST, may_host, view: None }
    }

    /// Encodes the hello.
    pub fn encode(self) -> Vec<u8> {
        let versions = [SHARING_PROTOCOL, CLIENT_PROTOCOL, self.max_version.0].map(u32::to_le_bytes);
        let wish = self.view.map(ViewWish::encode).unwrap_or_default();
        [HELLO_MAGIC, versions.as_flattened(), &[self.may_host.into()], &wish].concat()
    }

    /// Decodes a hello, or returns `None` if `bytes` are not a hello.
    ///
    /// The guest's protocol versions are ignored, so the hello of a later release is accepted too. The host's answer
    /// tells that guest which protocol to speak.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(HELLO_MAGIC)?;
        let (_sharing_protocol, rest) = rest.split_first_chunk::<4>()?;
        let (_client_protocol, rest) = rest.split_first_chunk::<4>()?;
        let (max_version, rest) = rest.split_first_chunk::<4>()?;
        let may_host = *rest.first()? != 0;
        let view = ViewWish::decode(&rest[1..]);

        Some(Self { max_version: Version(u32::from_le_bytes(*max_version)), may_host, view })
    }
}

/// The message with which a host accepts a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostWelcome {
    /// The restore epoch: how many times the map was restored from a backup.
    pub era: u32,
    /// The map's cluster id, if it has one.
    pub cluster_id: Option<ClusterUuid>,
    /// The device and inode numbers of the host's directory. They reveal to a guest that it has connected through a
    /// hard-linked copy of the directory. `None` if the host does not send them.
    pub directory: Option<[u64; 2]>,
    /// `None` if the host has no views, or the guest reads none. Only sent with `directory`.
    pub views: Option<HostViews>,
}

/// The host's answer to a hello. The error is the reason why the host refuses the guest.
pub type HostAnswer = Result<HostWelcome, String>;

/// Encodes an answer as a complete frame.
pub fn encode_answer(answer: &HostAnswer) -> Vec<u8> {
    let mut body = [ANSWER_MAGIC, &SHARING_PROTOCOL.to_le_bytes()].concat();

    match answer {
        Ok(HostWelcome { era, cluster_id, directory, views }) => {
            // The second byte says that TTLs follow the clock, which a host of 0.8.0 may deny.
            body.extend([WELCOME_TAG, 1]);
            body.extend(era.to_le_bytes());
            body.push(cluster_id.is_some().into());
            body.extend(cluster_id.map_or([0; 16], ClusterUuid::to_bytes));
            if let Some([device, inode]) = directory {
                body.extend(device.to_le_bytes());
                body.extend(inode.to_le_bytes());
                body.extend(views.iter().flat_map(|views| views.encode()));
            }
        }
        Err(why) => {
            body.push(REFUSAL_TAG);
            body.extend(why.as_bytes());
        }
    }

    let header = (body.len() as u32).to_le_bytes();
    [&header[..], &body[..]].concat()
}

/// Decodes the answer in a frame's body. Returns `None` if the body is malformed, or belongs to another protocol or
/// version.
pub fn decode_answer(body: &[u8]) -> Option<HostAnswer> {
    let rest = body.strip_prefix(ANSWER_MAGIC)?.strip_prefix(&SHARING_PROTOCOL.to_le_bytes())?;

    match rest {
        [WELCOME_TAG, fields @ ..] => decode_welcome(fields).map(Ok),
        [REFUSAL_TAG, why @ ..] => Some(Err(String::from_utf8_lossy(why).into())),
        _ => None,
    }
}

/// Decodes the fields that follow a welcome's tag. Returns `None` if they are truncated.
fn decode_welcome(fields: &[u8]) -> Option<HostWelcome> {
    let (_follows_clock, rest) = fields.split_first()?;
    let (era, rest) = rest.split_first_chunk::<4>()?;
    let (has_id, rest) = rest.split_first()?;
    let (id, rest) = rest.split_first_chunk::<16>()?;

    let (numbers, _) = rest.as_chunks::<8>();
    let directory = match numbers {
        [device, inode, ..] => Some([u64::from_le_bytes(*device), u64::from_le_bytes(*inode)]),
        _ => None,
    };

    Some(HostWelcome {
        era: u32::from_le_bytes(*era),
        cluster_id: (*has_id != 0).then_some(ClusterUuid::from_bytes(*id)),
        directory,
        views: rest.get(16..).and_then(HostViews::decode),
    })
}

/// Appends the frame of a request or a response to `frames`.
///
/// # Errors
/// The message is too long for a frame. `frames` is then unchanged.
pub fn append_frame(frames: &mut Vec<u8>, message: &impl Serialize) -> Result<(), WireError> {
    // Write the body after a placeholder for its length, and then fill in the length.
    let start = frames.len();
    frames.extend([0; FRAME_HEADER_BYTES]);
    if let Err(error) = codec::encode_into(message, frames, FRAME_BODY_BYTES_MAX) {
        frames.truncate(start);
        return Err(WireError::Unencodable { what: "frame", error });
    }

    let length = (frames.len() - start - FRAME_HEADER_BYTES) as u32;
    frames[start..start + FRAME_HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// Decodes the request in a frame's body.
///
/// # Errors
/// The body is not a valid request.
pub fn decode_request(body: &[u8]) -> Result<Request, WireError> {
    codec::decode_without_canonical_check(body, FRAME_BODY_BYTES_MAX)
        .map_err(|_| WireError::Malformed { what: "request", length: body.len() })
}

/// Returns the length of the first frame in `bytes`, including its header, or `None` if the header is incomplete. The
/// body need not have arrived yet.
///
/// # Errors
/// The frame's body would be too long.
pub fn frame_length(bytes: &[u8]) -> Result<Option<usize>, WireError> {
    let Some(header) = bytes.first_chunk() else { return Ok(None) };

    let length = u32::from_le_bytes(*header) as usize;
    if length > FRAME_BODY_BYTES_MAX {
        return Err(WireError::Malformed { what: "frame", length });
    }
    Ok(Some(FRAME_HEADER_BYTES + length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client::RequestBody;

    #[test]
    fn the_hello_has_its_golden_bytes_and_may_grow() {
        let golden = b"RAFTGUES\x01\0\0\0\x05\0\0\0\x05\0\0\0\x01";
        let hello = GuestHello { max_version: Version::V5, may_host: true, view: None };
        assert_eq!(hello.encode(), golden);
        assert_eq!(GuestHello::decode(golden), Some(hello));
        assert_eq!(GuestHello::decode(&[golden, &b"\0later"[..]].concat()), Some(hello));

        let view = Some(ViewWish { urgency: Urgency::Now, slow_reads: 16, generation: 5 });
        let with_wish = [golden, &b"\0\x01\x03\x10\0\0\0\x05\0\0\0\0\0\0\0"[..]].concat();
        assert_eq!(GuestHello { view, ..hello }.encode(), with_wish);
        assert_eq!(
            GuestHello::decode(&[&with_wish, &b"later"[..]].concat()),
            Some(GuestHello { view, ..hello })
        );
        assert_eq!(GuestHello::decode(&[golden, &b"\x01"[..]].concat()), Some(hello));
        assert!((0..golden.len()).all(|length| GuestHello::decode(&golden[..length]).is_none()));
    }

    #[test]
    fn the_answers_have_their_golden_bytes() {
        let cluster_id = Some(ClusterUuid::from_bytes(*b"0123456789abcdef"));
        let welcome = HostWelcome { era: 2, cluster_id, directory: None, views: None };
        let cases: [(HostAnswer, &[u8]); 4] = [
            (
                Ok(HostWelcome { directory: Some([7, 9]), views: Some(HostViews { generation: 5, uptime_ms: 6 }), ..welcome }),
                b"\x45\0\0\0RAFTHOST\x01\0\0\0\0\x01\x02\0\0\0\x010123456789abcdef\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\x01\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0",
            ),
            (
                Ok(HostWelcome { directory: Some([7, 9]), ..welcome }),
                b"\x33\0\0\0RAFTHOST\x01\0\0\0\0\x01\x02\0\0\0\x010123456789abcdef\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0",
            ),
            (Ok(welcome), b"\x23\0\0\0RAFTHOST\x01\0\0\0\0\x01\x02\0\0\0\x010123456789abcdef"),
            (Err("no".into()), b"\x0f\0\0\0RAFTHOST\x01\0\0\0\x01no"),
        ];
        for (answer, golden) in cases {
            assert_eq!(encode_answer(&answer), golden);
            assert_eq!(decode_answer(&golden[FRAME_HEADER_BYTES..]), Some(answer));
        }
        assert_eq!(decode_answer(b"RAFTHOST\x02\0\0\0\x01no"), None);
    }

    #[test]
    fn a_frame_has_its_golden_bytes_and_a_bounded_length() {
        let mut frames = Vec::new();
        append_frame(&mut frames, &Request { id: 7, body: RequestBody::Compact }).unwrap();
        assert_eq!(frames, [2, 0, 0, 0, 7, 23]);
        assert_eq!(frame_length(&frames[..3]), Ok(None));
        assert_eq!(frame_length(&frames), Ok(Some(6)));
        assert!(frame_length(&[1, 0, 64, 0]).is_err());
    }
}
