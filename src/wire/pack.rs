//! Packs: several small requests, or several small responses, in one frame.
//!
//! A pack saves the cost of a frame for each message. It has no meaning beyond that: each message keeps its own id and
//! its own outcome. The layout is:
//!
//! ```text
//! 0, 250, 1   no request or response starts with the first two bytes; the third is the version
//! then for each message: its length (u16 LE), and its bytes as if it had a frame of its own
//! ```
//!
//! A server sends packs only to clients
//! that have sent one.

use serde::Serialize;

use super::WireError;
use crate::codec;

/// The first bytes of a pack.
pub const PACKED_FRAME_PREFIX: &[u8] = &[0, 250, 1];
/// The maximum size of a pack in bytes. A longer pack is refused, so that one frame cannot hold a great many messages.
pub const PACKED_FRAME_BYTES_MAX: usize = 64 << 10;
/// The maximum size in bytes of a message in a pack. A longer message gets a frame of its own, which saves copying it.
pub const PACKED_MESSAGE_BYTES_MAX: usize = 4_096;
/// The size in bytes of the length that precedes each message.
const LENGTH_PREFIX_BYTES: usize = 2;

/// Replaces the content of `out` with the length and the encoding of `message`, ready to be appended to a pack. Returns
/// `false` if the message is too long for a pack, in which case `out` must not be used.
pub fn try_encode_packed(message: &impl Serialize, out: &mut Vec<u8>) -> bool {
    // Write the message after a placeholder for its length, and then fill in the length.
    out.clear();
    out.extend_from_slice(&[0; LENGTH_PREFIX_BYTES]);
    let fits = codec::encode_into(message, out, PACKED_MESSAGE_BYTES_MAX).is_ok();

    let length = (out.len() - LENGTH_PREFIX_BYTES) as u16;
    out[..LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    fits
}

/// Returns an iterator over the encoded messages in `frame`, or `None` if the frame is not a pack. If the pack is
/// truncated or too long, the iterator's last item is an error.
pub fn split_packed_client_frame(frame: &[u8]) -> Option<impl Iterator<Item = Result<&[u8], WireError>>> {
    let mut rest = frame.strip_prefix(PACKED_FRAME_PREFIX)?;
    Some(std::iter::from_fn(move || {
        // `rest` stays empty unless a message is split off, so the iterator ends after an error.
        let unread = std::mem::take(&mut rest);
        if unread.is_empty() {
            return None;
        }

        let is_too_long = frame.len() > PACKED_FRAME_BYTES_MAX;
        let split = if is_too_long { None } else { split_first_message(unread) };
        let Some((message, after)) = split else {
            return Some(Err(WireError::Malformed { what: "pack", length: frame.len() }));
        };

        rest = after;
        Some(Ok(message))
    }))
}

/// Splits `bytes` into the first message, without its length, and the bytes that follow. Returns `None` if that message
/// is truncated.
#[inline]
fn split_first_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>()?;
    rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client::{Request, RequestBody, decode_request, decode_response};

    #[test]
    fn a_pack_has_its_golden_bytes_and_does_not_decode_as_a_single_message() {
        let requests =
            [(7, RequestBody::Open), (300, RequestBody::Status)].map(|(id, body)| Request { id, body });
        let mut frame = PACKED_FRAME_PREFIX.to_vec();
        let mut one = Vec::new();
        for request in &requests {
            assert!(try_encode_packed(request, &mut one));
            frame.extend(&one);
        }
        assert_eq!(frame, [0, 250, 1, 2, 0, 7, 0, 4, 0, 251, 44, 1, 5]);
        let read = split_packed_client_frame(&frame)
            .unwrap()
            .map(|message| decode_request(message.unwrap()).unwrap());
        assert!(read.eq(requests));
        assert!(decode_request(&frame).is_err() && decode_response(&frame).is_err());
    }

    #[test]
    fn decoding_a_truncated_or_oversized_pack_ends_with_an_error() {
        let sound = |frame: &[u8]| {
            split_packed_client_frame(frame).unwrap().map(|message| message.is_ok()).collect::<Vec<_>>()
        };
        assert_eq!(sound(&[0, 250, 1, 1, 0, 9, 2, 0, 9]), [true, false]);
        assert_eq!(sound(&[0, 250, 1, 1]), [false]);
        assert_eq!(sound(&[PACKED_FRAME_PREFIX, &[0; PACKED_FRAME_BYTES_MAX]].concat()), [false]);
        assert!(!try_encode_packed(&vec![0_u8; PACKED_MESSAGE_BYTES_MAX], &mut Vec::new()));
    }
}
