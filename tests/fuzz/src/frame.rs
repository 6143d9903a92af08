//! The wire's stream decoder. For any bytes in chunks of any size, each decoded frame encodes to the same bytes and is within the
//! limit. Memory use depends on the bytes received, never on a claimed length. A valid stream decodes to exactly its frames.

use raftmap_net::frame::{FIRST_USER_KIND, Frame, FrameDecoder, FrameError, HEADER_LEN, header};

use crate::input::Input;
use crate::memory;

/// How a stream ended: the bytes of its complete frames, and the error.
type End = (usize, Result<(), FrameError>);

/// Input: the chunk size (1 byte), the frame size limit (2 bytes), then the stream.
pub(crate) fn frame(data: &[u8]) {
    let mut input = Input::new(data);
    let (piece, limit) = (1 + usize::from(input.byte()), usize::from(input.u16()));
    let stream = input.rest();
    check(stream, piece, limit);
    // Few inputs have valid checksums, so test again with the checksums fixed.
    check(&with_valid_headers(stream), piece, limit);
    check_round_trip(Input::new(stream), piece);
}

/// Checks that generated frames survive encoding and decoding, with the limit set to the longest payload.
fn check_round_trip(mut input: Input<'_>, piece: usize) {
    let (mut sent, mut stream) = (Vec::new(), Vec::new());
    while !input.is_empty() {
        let (kind, length) = (FIRST_USER_KIND + input.byte() % 4, usize::from(input.byte()));
        let payload = bytes::Bytes::copy_from_slice(input.take(length));
        stream.extend(header(kind, std::slice::from_ref(&payload)).unwrap());
        stream.extend(&payload);
        sent.push(Frame { kind, payload });
    }
    let limit = sent.iter().map(|frame| frame.payload.len()).max().unwrap_or(0);
    let mut decoder = FrameDecoder::new(FIRST_USER_KIND..=FIRST_USER_KIND + 3, limit);
    let mut came = Vec::new();
    for bytes in stream.chunks(piece) {
        decoder.extend(bytes);
        came.extend(std::iter::from_fn(|| decoder.next().unwrap()));
    }
    assert_eq!((came, decoder.finish()), (sent, Ok(())));
}

fn check(stream: &[u8], piece: usize, limit: usize) {
    let bound = 2 * stream.len() + memory::SLACK;
    let whole = memory::within(bound, "a stream at once", || decode(stream, stream.len().max(1), limit));
    let pieces = memory::within(bound, "a stream in pieces", || decode(stream, piece, limit));
    assert_eq!(whole, pieces, "the frames depend on how the stream was split");
}

fn decode(stream: &[u8], piece: usize, limit: usize) -> End {
    let mut decoder = FrameDecoder::new(FIRST_USER_KIND..=FIRST_USER_KIND + 3, limit);
    let mut read = 0;
    for bytes in stream.chunks(piece) {
        decoder.extend(bytes);
        loop {
            match decoder.next() {
                Ok(None) => break,
                Err(error) => return (read, Err(error)),
                Ok(Some(frame)) => {
                    assert!(frame.payload.len() <= limit, "{} bytes over {limit}", frame.payload.len());
                    let again = header(frame.kind, std::slice::from_ref(&frame.payload)).unwrap();
                    let there = &stream[read..read + HEADER_LEN + frame.payload.len()];
                    assert!(there[..HEADER_LEN] == again, "the header is encoded otherwise");
                    assert!(
                        there[HEADER_LEN..] == frame.payload,
                        "the payload differs from the received bytes"
                    );
                    read += there.len();
                }
            }
        }
    }
    (read, decoder.finish())
}

/// The stream with every header made valid. Kinds and lengths derive from the original headers, and a length is
/// cut to the remaining bytes.
fn with_valid_headers(stream: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = stream;
    while let Some((claimed, behind)) = rest.split_first_chunk::<HEADER_LEN>() {
        let length = usize::from(u16::from_le_bytes([claimed[8], claimed[9]])).min(behind.len());
        let payload = bytes::Bytes::copy_from_slice(&behind[..length]);
        out.extend(header(FIRST_USER_KIND + claimed[5] % 5, std::slice::from_ref(&payload)).unwrap());
        out.extend(&payload);
        rest = &behind[length..];
    }
    out.extend(rest);
    out
}
