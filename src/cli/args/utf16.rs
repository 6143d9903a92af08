//! A streaming converter from UTF-16 to UTF-8, for input files.
//!
//! The converter does not repair malformed input. An unpaired surrogate or a cut-off character becomes a byte that is
//! invalid in UTF-8, so the parser that reads the text refuses that line instead of importing altered data.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

/// The output for a malformed character. This byte never occurs in UTF-8, whereas the usual replacement U+FFFD would
/// pass for text.
const INVALID_UTF8_BYTE: u8 = 0xff;
/// The code units that begin a character of two units.
const HIGH_SURROGATES: std::ops::Range<u16> = 0xd800..0xdc00;

/// Reads UTF-16 from `R`, and yields it as UTF-8.
pub(super) struct Utf16Reader<R> {
    input: R,
    /// Combines two bytes to a code unit, in the input's byte order.
    unit: fn([u8; 2]) -> u16,
    /// The bytes at the start of a character whose end has not arrived yet.
    undecoded: Vec<u8>,
    /// The UTF-8 that the caller has not read yet.
    decoded: VecDeque<u8>,
}

impl<R: BufRead> Utf16Reader<R> {
    /// Creates a reader for `input`, which must start after the byte order mark. `unit` is `u16::from_le_bytes` or
    /// `u16::from_be_bytes`, as that mark demands.
    pub(super) fn new(input: R, unit: fn([u8; 2]) -> u16) -> Self {
        Self { input, unit, undecoded: Vec::new(), decoded: VecDeque::new() }
    }

    /// Reads the next buffer of input, and decodes all complete characters. Returns `false` at the end of the input.
    fn decode_available_input(&mut self) -> io::Result<bool> {
        let arrived = self.input.fill_buf()?;
        let length = arrived.len();
        self.undecoded.extend_from_slice(arrived);
        self.input.consume(length);

        if length == 0 {
            // Any bytes that are left belong to a character that was cut off.
            if !self.undecoded.is_empty() {
                self.undecoded.clear();
                self.decoded.push_back(INVALID_UTF8_BYTE);
            }
            return Ok(false);
        }

        // A high surrogate at the end waits for its partner in the next buffer, and so does an odd byte.
        let mut units: Vec<u16> = self.undecoded.as_chunks().0.iter().copied().map(self.unit).collect();
        units.pop_if(|unit| HIGH_SURROGATES.contains(unit));
        self.undecoded.drain(..2 * units.len());

        for char in char::decode_utf16(units) {
            match char {
                Ok(char) => self.decoded.extend(char.encode_utf8(&mut [0; 4]).as_bytes()),
                Err(_) => self.decoded.push_back(INVALID_UTF8_BYTE),
            }
        }
        Ok(true)
    }
}

impl<R: BufRead> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // One buffer of input may hold no complete character, and returning 0 bytes would mean the end.
        while self.decoded.is_empty() {
            let has_more = self.decode_available_input()?;
            if !has_more {
                break;
            }
        }

        self.decoded.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unpaired_surrogate_becomes_an_invalid_utf_8_byte() {
        let check = |bytes: &[u8], expected: &[u8]| {
            for piece in 1..=5 {
                let mut found = Vec::new();
                let input = io::BufReader::with_capacity(piece, bytes);
                Utf16Reader::new(input, u16::from_be_bytes).read_to_end(&mut found).unwrap();
                assert_eq!(found, expected, "in pieces of {piece}");
            }
        };
        check(b"\0a\xd8\x3d\xde\x00\0b", "a\u{1f600}b".as_bytes());
        check(b"\0a\xd8\x3d\0b", b"a\xffb");
        check(b"\0a\xd8\x3d", b"a\xff");
        check(b"\0a\0", b"a\xff");
    }
}
