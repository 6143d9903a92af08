//! Opens the text files that commands read, which may be gzipped or in UTF-16.
//!
//! The format is detected from the first two bytes and not from the file's name, so it also works for a pipe. A pipe
//! cannot seek, so the bytes that were inspected are chained back in front of the remaining input.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use super::utf16::Utf16Reader;

/// The two bytes with which every gzip file begins.
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

/// A reader of a file's text, after decompression and conversion to UTF-8.
pub(crate) type TextReader = Box<dyn BufRead + Send>;

/// Opens a text file; `-` is stdin. Decompresses gzip, and converts UTF-16 (which PowerShell's `>` writes) to UTF-8.
pub(crate) fn open_text_file(file: &Path) -> io::Result<TextReader> {
    if file == Path::new("-") {
        decompress_and_decode(io::stdin())
    } else {
        decompress_and_decode(File::open(file)?)
    }
}

/// Returns the text in `bytes`: decompressed if it is gzip, and then converted to UTF-8 if it is UTF-16.
pub(crate) fn decompress_and_decode(bytes: impl Read + Send + 'static) -> io::Result<TextReader> {
    let (head, bytes) = read_first_two_bytes::<Box<dyn Read + Send>>(Box::new(bytes))?;
    let is_gzip = head == GZIP_MAGIC;

    let bytes = io::Cursor::new(head).chain(bytes);
    if is_gzip {
        decode_utf16_if_marked(Box::new(MultiGzDecoder::new(bytes)))
    } else {
        decode_utf16_if_marked(Box::new(bytes))
    }
}

/// Converts the input to UTF-8 if it begins with a byte order mark of UTF-16, and drops that mark. Any other input
/// passes through unchanged.
fn decode_utf16_if_marked(bytes: Box<dyn Read + Send>) -> io::Result<TextReader> {
    let (head, bytes) = read_first_two_bytes(BufReader::new(bytes))?;
    Ok(match head[..] {
        [0xff, 0xfe] => Box::new(BufReader::new(Utf16Reader::new(bytes, u16::from_le_bytes))),
        [0xfe, 0xff] => Box::new(BufReader::new(Utf16Reader::new(bytes, u16::from_be_bytes))),
        _ => Box::new(BufReader::new(io::Cursor::new(head).chain(bytes))),
    })
}

/// Returns the first two bytes, or fewer if the input is shorter, and the reader of the remaining input.
fn read_first_two_bytes<R: Read>(mut bytes: R) -> io::Result<(Vec<u8>, R)> {
    let mut head = Vec::new();
    bytes.by_ref().take(2).read_to_end(&mut head)?;
    Ok((head, bytes))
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
        packed.pop();
        assert!(read(packed).is_err());
    }

    #[test]
    fn input_with_a_utf_16_byte_order_mark_is_converted_to_utf_8() {
        let sample = "{\"key\":\"größe €\"}\r\n";
        let read = |bytes: Vec<u8>| {
            let mut found = Vec::new();
            decode_utf16_if_marked(Box::new(io::Cursor::new(bytes)))
                .unwrap()
                .read_to_end(&mut found)
                .map(|_| found)
                .unwrap()
        };
        let marked = format!("\u{feff}{sample}");
        let encoded = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        for bytes in [encoded(u16::to_le_bytes), encoded(u16::to_be_bytes), marked.clone().into()] {
            assert_eq!(String::from_utf8(read(bytes)).unwrap().trim_start_matches('\u{feff}'), sample);
        }
        assert_eq!(read(b"\xff\x00 no text".into()), b"\xff\x00 no text");
    }
}
