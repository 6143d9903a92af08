//! Packs: several small requests, or several small responses, in one frame. Each keeps its own id and its own outcome.
//!
//! ```text
//! 0, 250, 1   no request or response starts with the first two bytes; the third is the version
//! then for each message: its length (u16 LE), and its bytes as if it had a frame of its own
//! ```
//! A client sends packs to servers of client protocol 3. A server sends packs to clients that have sent one.

use serde::Serialize;

use super::WireError;
use crate::codec;

/// The first bytes of a pack.
pub const PACKED_FRAME_PREFIX: &[u8] = &[0, 250, 1];
/// A longer pack is refused, so that one frame cannot hold a great many messages.
pub const PACKED_FRAME_BYTES_MAX: usize = 64 << 10;
/// A longer message gets a frame of its own, which saves copying it.
pub const PACKED_MESSAGE_BYTES_MAX: usize = 4_096;

/// Replaces the content of `out` with `message` as a pack holds it. Returns `false` if it is too long for a pack.
pub fn try_encode_packed(message: &impl Serialize, out: &mut Vec<u8>) -> bool {
    out.clear();
    out.extend_from_slice(&[0, 0]);
    let fits = codec::encode_into(message, out, PACKED_MESSAGE_BYTES_MAX).is_ok();
    let length = (out.len() - 2) as u16;
    out[..2].copy_from_slice(&length.to_le_bytes());
    fits
}

/// The encoded messages of a frame. `None`: the frame is not a pack. An error ends the list.
pub fn split_packed_client_frame(frame: &[u8]) -> Option<impl Iterator<Item = Result<&[u8], WireError>>> {
    let mut rest = frame.strip_prefix(PACKED_FRAME_PREFIX)?;
    Some(std::iter::from_fn(move || {
        let unread = std::mem::take(&mut rest);
        if unread.is_empty() {
            return None;
        }
        let split = if frame.len() <= PACKED_FRAME_BYTES_MAX { unread.split_first_chunk() } else { None };
        let split =
            split.and_then(|(length, after)| after.split_at_checked(u16::from_le_bytes(*length).into()));
        let Some((message, after)) = split else {
            return Some(Err(WireError::Malformed { what: "pack", length: frame.len() }));
        };
        rest = after;
        Some(Ok(message))
    }))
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
