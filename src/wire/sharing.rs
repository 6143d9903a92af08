//! The protocol between the processes that share a map.
//!
//! The [guests](crate::hosting::sharing) connect to the host through a Unix socket in the map's directory. A guest
//! opens with a hello, and attaches a descriptor of the directory's `NODE` file to prove that it may read or write the
//! map. The host answers with a welcome or a refusal. After a welcome, the guest is an ordinary client.
//!
//! ```text
//! guest  one message with a descriptor of NODE: HELLO_MAGIC, and a hello in the layout of all hellos
//! host   a frame: ANSWER_MAGIC, and then
//!        2, and a welcome in that layout; for a wish that it has granted, in one message with the view's descriptor
//!        1, and the reason for a refusal as text
//! both   frames with the requests and responses of the client protocol
//! ```
//!
//! A frame is its length (u32, little-endian), followed by a *body* of that many bytes. The magics and the refusal never
//! change, so that a guest of any release can show why a host of any other [protocol](super::protocol) refuses it.
//!
//! A process that wants the map to itself sends a [knock](raftmap_storage::os::socket::KNOCK) in place of a hello.

use bytes::Bytes;
use raftmap_storage::view::VIEW_LAYOUT;
use serde::{Deserialize, Serialize};

use super::client::{RESPONSE_BYTES_MAX, Request};
use super::cluster::ClusterUuid;
use super::protocol::{decode_hello, encode_hello};
use super::{WireError, earlier, tagged};
use crate::codec;
use crate::codec::fields::tagged_fields;

/// The first bytes of a guest's hello. The zeros make a host of any release answer, and never give way to the guest.
const HELLO_MAGIC: &[u8] = b"RAFTGUES\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// The first bytes of the body of a host's answer.
const ANSWER_MAGIC: &[u8] = b"RAFTHOST\x01\0\0\0";
/// The byte that marks an answer as a refusal.
const REFUSAL_KIND: u8 = 1;
/// The byte that marks an answer as a welcome.
const WELCOME_KIND: u8 = 2;
/// The most bytes of a hello that a host reads, and of a welcome.
pub const HELLO_BYTES_MAX: usize = 1024;
/// The maximum size in bytes of a frame's body, in both directions. A client's own limit on a request is half this
/// size.
const FRAME_BODY_BYTES_MAX: usize = RESPONSE_BYTES_MAX;
/// The size in bytes of the length that precedes a frame's body.
pub const FRAME_HEADER_BYTES: usize = 4;

/// The id of the response by which a host tells its guests that it has retired a view. No request has it.
pub const VIEW_RETIRED_ID: u64 = u64::MAX;

/// How much a guest needs a [view](raftmap_storage::view).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Urgency {
    /// Not yet. This connection is for requests, and for the [notices](VIEW_RETIRED_ID) of retired views.
    #[default]
    Later,
    /// If its slow reads make one pay. For this urgency and the next ones, the connection ends after the welcome.
    Counted,
    /// It has read, and is no short run.
    Stayed,
    /// A caller waits for one, to take a read snapshot.
    Now,
}

/// A guest's wish for a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewWish {
    /// The layout of the views that the guest can read. A host with another layout offers it none.
    pub layout: u8,
    /// How much it needs one.
    pub urgency: Urgency,
    /// Its reads since its last wish that were requests, or that may have read tables.
    pub slow_reads: u32,
    /// The generation of the view that it has, or 0.
    pub generation: u64,
}

tagged_fields!(ViewWish {
    1 => layout: u8,
    2 => urgency: Urgency = Urgency::Later,
    3 => slow_reads: u32 = 0,
    4 => generation: u64 = 0,
});

impl Default for ViewWish {
    fn default() -> Self {
        Self { layout: VIEW_LAYOUT, urgency: Urgency::Later, slow_reads: 0, generation: 0 }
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

tagged_fields!(HostViews {
    1 => generation: u64 = 0,
    2 => uptime_ms: u64,
});

/// A guest's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuestHello {
    /// Whether the guest would become the host when the current host exits.
    pub may_host: bool,
    /// Its wish for a view, or `None` if it reads none.
    pub view: Option<ViewWish>,
}

tagged_fields!(GuestHello {
    1 => may_host: bool = false,
    #[serde(with = "tagged::optional")]
    2 => view: Option<ViewWish> = None,
});

impl GuestHello {
    /// Creates the hello of a guest that reads no view.
    pub fn new(may_host: bool) -> Self {
        Self { may_host, view: None }
    }

    /// Encodes the hello.
    pub fn encode(self) -> Result<Vec<u8>, WireError> {
        let hello = encode_hello("hello", &self, HELLO_BYTES_MAX - HELLO_MAGIC.len())?;
        Ok([HELLO_MAGIC, &hello].concat())
    }

    /// Decodes a hello. Fails with [`WireError::OtherProtocol`] if the guest has another protocol.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if let Some(other) = earlier::sender_of_guest_hello(bytes) {
            return Err(WireError::OtherProtocol(other));
        }

        let malformed = WireError::Malformed { what: "hello", length: bytes.len() };
        decode_hello("hello", bytes.strip_prefix(HELLO_MAGIC).ok_or(malformed)?, HELLO_BYTES_MAX)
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
    /// hard-linked copy of the directory. `None` if the host does not know them.
    pub directory: Option<[u64; 2]>,
    /// `None` if the host has no views, or the guest reads none.
    pub views: Option<HostViews>,
}

tagged_fields!(HostWelcome {
    1 => era: u32 = 0,
    2 => cluster_id: Option<ClusterUuid> = None,
    3 => directory: Option<[u64; 2]> = None,
    #[serde(with = "tagged::optional")]
    4 => views: Option<HostViews> = None,
});

/// The host's answer to a hello. The error is the reason why the host refuses the guest.
pub type HostAnswer = Result<HostWelcome, String>;

/// Encodes an answer as a complete frame.
pub fn encode_answer(answer: &HostAnswer) -> Vec<u8> {
    let encode =
        |welcome| encode_hello("welcome", &welcome, HELLO_BYTES_MAX).map_err(|error| error.to_string());
    let (kind, content) = match answer.clone().and_then(encode) {
        Ok(welcome) => (WELCOME_KIND, welcome),
        Err(why) => (REFUSAL_KIND, Bytes::from(why)),
    };

    let body = [ANSWER_MAGIC, &[kind], &content].concat();
    [&(body.len() as u32).to_le_bytes()[..], &body].concat()
}

/// Decodes the answer in a frame's body. Fails with [`WireError::OtherProtocol`] if a host of another protocol has not
/// refused the guest itself.
pub fn decode_answer(body: &[u8]) -> Result<HostAnswer, WireError> {
    let malformed = WireError::Malformed { what: "welcome", length: body.len() };
    match body.strip_prefix(ANSWER_MAGIC) {
        Some([WELCOME_KIND, welcome @ ..]) => decode_hello("welcome", welcome, HELLO_BYTES_MAX).map(Ok),
        Some([REFUSAL_KIND, why @ ..]) => Ok(Err(String::from_utf8_lossy(why).into())),
        Some([kind, ..]) => Err(earlier::sender_of_answer(*kind).map_or(malformed, WireError::OtherProtocol)),
        Some([]) | None => Err(malformed),
    }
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
    fn a_frame_has_its_golden_bytes_and_a_bounded_length() {
        let mut frames = Vec::new();
        append_frame(&mut frames, &Request { id: 7, body: RequestBody::Compact }).unwrap();
        assert_eq!(frames, [2, 0, 0, 0, 7, 23]);
        assert_eq!(frame_length(&frames[..3]), Ok(None));
        assert_eq!(frame_length(&frames), Ok(Some(6)));
        assert!(frame_length(&[1, 0, 64, 0]).is_err());
    }
}
