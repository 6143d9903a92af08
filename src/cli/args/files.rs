//! Opens the text files that commands read, which may be gzipped or in UTF-16.
//!
//! The format is detected from the first bytes and not from the file's name, so it also works for a pipe. A pipe
//! cannot seek, so the bytes that were inspected are chained back in front of the remaining input.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::{DecodingReader, MalformedError};
use flate2::read::MultiGzDecoder;

/// The two bytes with which every gzip file begins.
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// The length of the longest byte order mark, which is that of UTF-8.
const BYTE_ORDER_MARK_BYTES_MAX: usize = 3;
/// The length from which bytes that are all ASCII are no accident in UTF-16.
const APPENDED_ASCII_BYTES: usize = 32;
/// The bytes of decoded text that hold at least [`APPENDED_ASCII_BYTES`] of UTF-16.
const UTF_16_TAIL_BYTES: usize = 2 * APPENDED_ASCII_BYTES;

/// A reader of a file's text, after decompression and conversion to UTF-8, and without its byte order mark.
pub(crate) type TextReader = Box<dyn BufRead + Send>;

/// Opens a text file; `-` is stdin. Decompresses gzip, and converts UTF-16 (which PowerShell's `>` writes) to UTF-8.
pub(crate) fn open_text_file(file: &Path) -> io::Result<TextReader> {
    if file == Path::new("-") {
        decompress_and_decode(io::stdin())
    } else {
        decompress_and_decode(File::open(file)?)
    }
}

/// Returns the text in `bytes`: decompressed if it is gzip, and then decoded as its byte order mark says.
pub(crate) fn decompress_and_decode(mut bytes: impl Read + Send + 'static) -> io::Result<TextReader> {
    let head = read_head(&mut bytes, GZIP_MAGIC.len())?;
    let is_gzip = head == GZIP_MAGIC;

    let bytes = io::Cursor::new(head).chain(bytes);
    if is_gzip { decode(Gunzipped(MultiGzDecoder::new(bytes))) } else { decode(bytes) }
}

/// Drops the byte order mark of `bytes`, and converts them to UTF-8 if the mark is that of UTF-16.
fn decode(mut bytes: impl Read + Send + 'static) -> io::Result<TextReader> {
    let mut head = read_head(&mut bytes, BYTE_ORDER_MARK_BYTES_MAX)?;
    let (encoding, mark_length) = Encoding::for_bom(&head).unwrap_or((UTF_8, 0));
    let bytes = BufReader::new(io::Cursor::new(head.split_off(mark_length)).chain(bytes));

    // Each parser checks UTF-8 itself, because Java writes the comments of a properties file in Latin-1.
    if encoding == UTF_8 {
        return Ok(Box::new(bytes));
    }

    // The decoder removes a second mark, which `iconv` leaves when it converts UTF-8 that has one.
    let text = DecodingReader::new(bytes, encoding.new_decoder_with_bom_removal());
    Ok(Box::new(BufReader::new(Utf16Text { text, tail: Vec::new() })))
}

/// Reads the first `length` bytes, or fewer if the input is shorter.
fn read_head(bytes: impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    bytes.take(length as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// A decoder of gzip whose error for invalid data says what to do.
struct Gunzipped<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gunzipped<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => io::Error::other(
                "its gzip data is cut short or invalid: use another copy, or pipe it through `gzip -dc` if it is padded with zeros",
            ),
        })
    }
}

/// A decoder of UTF-16 whose error for malformed text names the encoding. It also refuses ASCII that was appended to the text.
struct Utf16Text<R> {
    text: DecodingReader<R>,
    /// The end of the text that was read so far.
    tail: Vec<u8>,
}

impl<R: BufRead> Read for Utf16Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(buffer).map_err(|error| match MalformedError::wrapped_in(&error) {
            Some(_) => {
                io::Error::other("its UTF-16 has half of a character: correct it, or save the file again")
            }
            None => error,
        })?;

        self.tail.extend_from_slice(&buffer[length.saturating_sub(UTF_16_TAIL_BYTES)..length]);
        self.tail.drain(..self.tail.len().saturating_sub(UTF_16_TAIL_BYTES));
        if length == 0 && ends_like_ascii(&String::from_utf8_lossy(&self.tail)) {
            return Err(io::Error::other(
                "it is UTF-16, but ends as if ASCII was appended to it: save all of it as UTF-8; if its last characters are \
                 right, add a line end",
            ));
        }
        Ok(length)
    }
}

/// Returns whether the last characters of `text`, as bytes of UTF-16, are more likely a line of ASCII. Many Chinese characters
/// consist of two such bytes too, so a few of them must also have a line's delimiter or its end.
fn ends_like_ascii(text: &str) -> bool {
    let is_text = |byte: &u8| byte.is_ascii_graphic() || b" \t\r\n".contains(byte);
    let units = text.chars().rev().map_while(|char| u16::try_from(char).ok()).map(u16::to_be_bytes);
    let units = Vec::from_iter(units.take_while(|unit| unit.iter().all(is_text)));
    let Some(last) = units.first() else { return false };

    // The letters of most scripts share their high byte.
    let is_one_script = units.iter().all(|unit| unit[0] == last[0]);
    let bytes = units.as_flattened();
    let has_delimiter = bytes.iter().any(|byte| b"=,;:|\t".contains(byte));
    !is_one_script && (has_delimiter || last.contains(&b'\n') || bytes.len() >= APPENDED_ASCII_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_input_is_decompressed_unless_it_is_truncated_or_other_bytes_follow() {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(&b"one\n"[..], flate2::Compression::fast())
            .read_to_end(&mut packed)
            .unwrap();
        let read =
            |bytes: Vec<u8>| io::read_to_string(decompress_and_decode(io::Cursor::new(bytes)).unwrap());
        assert_eq!(read(packed.repeat(2)).unwrap(), "one\none\n");
        assert!(read([&packed[..], b"text"].concat()).is_err());
        assert!(
            read([&packed[..], &[0; 512]].concat()).unwrap_err().to_string().contains("padded with zeros")
        );
        packed.pop();
        assert!(read(packed).is_err());
    }

    /// Decodes `bytes`, which arrive in pieces of `piece` bytes as they may through a pipe.
    fn decode_in_pieces(bytes: &[u8], piece: usize) -> io::Result<Vec<u8>> {
        let mut input: Box<dyn Read + Send> = Box::new(io::empty());
        for piece in bytes.chunks(piece) {
            input = Box::new(input.chain(io::Cursor::new(piece.to_vec())));
        }

        let mut found = Vec::new();
        decompress_and_decode(input)?.read_to_end(&mut found)?;
        Ok(found)
    }

    #[test]
    fn input_with_a_byte_order_mark_becomes_utf_8_without_the_mark() {
        for sample in ["", "😀größe \u{fffd}\u{feff}€\r\n😀"] {
            let marked = format!("\u{feff}{sample}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [[b"\xff\xfe", &little[..]].concat(), little, big, marked.into()] {
                for piece in 1..=12 {
                    assert_eq!(decode_in_pieces(&bytes, piece).unwrap(), sample.as_bytes(), "{bytes:x?}");
                }
            }
        }
        assert_eq!(decode_in_pieces(b"\xff\x00 no text", 1).unwrap(), b"\xff\x00 no text");
        assert_eq!(decode_in_pieces(b"\xef\xbb\xbf\xfc", 1).unwrap(), b"\xfc");
    }

    #[test]
    fn utf_16_with_half_of_a_character_is_an_error() {
        for end in [&b"\xd8\x3d\0b"[..], b"\xde\x00", b"\xd8\x3d", b"\0"] {
            for piece in 1..=8 {
                let error = decode_in_pieces(&[b"\xfe\xff\0a", end].concat(), piece).unwrap_err();
                assert!(error.to_string().contains("UTF-16"), "{error}");
            }
        }
    }
}
