//! The protocol between the processes that share a map.
//!
//! One process, the *host*, runs the map. The others, its *guests*, connect to a Unix socket in the map's directory. A
//! guest opens with a hello, and attaches a descriptor of the directory's `NODE` file to prove that it may read or
//! write the map. The host answers with a welcome or a refusal. After a welcome, the guest is an ordinary client.
//!
//! The messages are laid out as follows, with numbers in little-endian order:
//!
//! ```text
//! guest  the hello, in one message with a descriptor of NODE:
//!        "RAFTGUES", protocol (u32), client protocol (u32), newest cluster version (u32), may host (u8),
//!        if it wants a board, the newest layout that it reads (u8)
//! host   a frame: "RAFTHOST", protocol (u32), and then
//!        0, wall-clock TTLs (u8), restore epoch (u32), has a cluster id (u8), that id (16),    a welcome
//!           the device and the inode of the host's directory (u64 each),
//!           in one message with a descriptor of a board, that board's layout (u8)
//!        1, the reason as text                                                                 or a refusal
//! both   frames with the requests and responses of the client protocol
//! ```
//!
//! A frame is its length (u32), followed by a *body* of that many bytes. A later release may append fields to the hello
//! and the welcome, so the decoders ignore trailing bytes.
//!
//! A process that wants the map to itself sends a [knock](raftmap_storage::os::socket::KNOCK) in place of a hello.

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

/// A guest's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuestHello {
    /// The newest cluster version, and thus format of the files, that the guest can open. A host refuses a guest that
    /// could become the host but supports only an older version than its own.
    pub max_version: Version,
    /// Whether the guest would become the host when the current host exits.
    pub may_host: bool,
    /// The newest layout of a [board](super::board) that the guest reads, or `None` if it wants no board.
    pub board_layout: Option<u8>,
}

impl GuestHello {
    /// Creates the hello of this release, for a guest that wants no board.
    pub fn new(may_host: bool) -> Self {
        Self { max_version: Version::NEWEST, may_host, board_layout: None }
    }

    /// Encodes the hello.
    pub fn encode(self) -> Vec<u8> {
        let versions = [SHARING_PROTOCOL, CLIENT_PROTOCOL, self.max_version.0].map(u32::to_le_bytes);
        [HELLO_MAGIC, versions.as_flattened(), &[self.may_host.into()], self.board_layout.as_slice()].concat()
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
        let board_layout = rest.get(1).copied().filter(|layout| *layout != 0);

        Some(Self { max_version: Version(u32::from_le_bytes(*max_version)), may_host, board_layout })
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
    /// The layout of the [board](super::board) that comes with the welcome, if one does. Only sent with `directory`.
    pub board_layout: Option<u8>,
}

/// The host's answer to a hello. The error is the reason why the host refuses the guest.
pub type HostAnswer = Result<HostWelcome, String>;

/// Encodes an answer as a complete frame.
pub fn encode_answer(answer: &HostAnswer) -> Vec<u8> {
    let mut body = [ANSWER_MAGIC, &SHARING_PROTOCOL.to_le_bytes()].concat();

    match answer {
        Ok(HostWelcome { era, cluster_id, directory, board_layout }) => {
            // The second byte says that TTLs follow the clock, which a host of 0.8.0 may deny.
            body.extend([WELCOME_TAG, 1]);
            body.extend(era.to_le_bytes());
            body.push(cluster_id.is_some().into());
            body.extend(cluster_id.map_or([0; 16], ClusterUuid::to_bytes));
            if let Some([device, inode]) = directory {
                body.extend(device.to_le_bytes());
                body.extend(inode.to_le_bytes());
                body.extend(board_layout);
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
        board_layout: rest.get(16).copied().filter(|layout| *layout != 0),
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
        let hello = GuestHello { max_version: Version::V5, may_host: true, board_layout: None };
        assert_eq!(hello.encode(), golden);
        assert_eq!(GuestHello::decode(golden), Some(hello));
        assert_eq!(GuestHello::decode(&[golden, &b"\0later"[..]].concat()), Some(hello));

        let with_board = GuestHello { board_layout: Some(1), ..hello };
        assert_eq!(with_board.encode(), [golden, &b"\x01"[..]].concat());
        assert_eq!(GuestHello::decode(&[golden, &b"\x01later"[..]].concat()), Some(with_board));
        assert!((0..golden.len()).all(|length| GuestHello::decode(&golden[..length]).is_none()));
    }

    #[test]
    fn the_answers_have_their_golden_bytes() {
        let cluster_id = Some(ClusterUuid::from_bytes(*b"0123456789abcdef"));
        let welcome = HostWelcome { era: 2, cluster_id, directory: None, board_layout: None };
        let cases: [(HostAnswer, &[u8]); 4] = [
            (
                Ok(HostWelcome { directory: Some([7, 9]), board_layout: Some(1), ..welcome }),
                b"\x34\0\0\0RAFTHOST\x01\0\0\0\0\x01\x02\0\0\0\x010123456789abcdef\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x01",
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
