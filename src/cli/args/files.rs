//! Opens input text files, which may be gzipped or in UTF-16.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use super::utf16::Utf16;

/// The gzip magic bytes.
const GZIP: &[u8] = &[0x1f, 0x8b];

/// A file's text in UTF-8.
pub(crate) type Text = Box<dyn BufRead + Send>;

/// Opens a text file; `-` is stdin. Decompresses gzip, and converts UTF-16 (which PowerShell's `>` writes) to UTF-8.
pub(crate) fn open(file: &Path) -> io::Result<Text> {
    if file == Path::new("-") { unpacked(io::stdin()) } else { unpacked(File::open(file)?) }
}

pub(crate) fn unpacked(bytes: impl Read + Send + 'static) -> io::Result<Text> {
    let (head, bytes) = first_two(bytes)?;
    let (is_packed, bytes) = (head == GZIP, io::Cursor::new(head).chain(bytes));
    if is_packed { text(MultiGzDecoder::new(bytes)) } else { text(bytes) }
}

/// Input without a byte order mark of UTF-16 passes through unchanged.
fn text(bytes: impl Read + Send + 'static) -> io::Result<Text> {
    let (head, bytes) = first_two(BufReader::new(bytes))?;
    Ok(match head[..] {
        [0xff, 0xfe] => Box::new(BufReader::new(Utf16::new(bytes, u16::from_le_bytes))),
        [0xfe, 0xff] => Box::new(BufReader::new(Utf16::new(bytes, u16::from_be_bytes))),
        _ => Box::new(BufReader::new(io::Cursor::new(head).chain(bytes))),
    })
}

fn first_two<R: Read>(mut bytes: R) -> io::Result<(Vec<u8>, R)> {
    let mut head = Vec::new();
    bytes.by_ref().take(2).read_to_end(&mut head)?;
    Ok((head, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_unpacked_and_a_cut_one_is_an_error() {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(&b"one\n"[..], flate2::Compression::fast())
            .read_to_end(&mut packed)
            .unwrap();
        let read = |bytes: Vec<u8>| io::read_to_string(unpacked(io::Cursor::new(bytes)).unwrap());
        assert_eq!(read(packed.repeat(2)).unwrap(), "one\none\n");
        packed.pop();
        assert!(read(packed).is_err());
    }

    #[test]
    fn text_that_says_so_is_read_from_utf_16() {
        let words = "{\"key\":\"größe €\"}\r\n";
        let read = |bytes: Vec<u8>| {
            let mut found = Vec::new();
            text(io::Cursor::new(bytes)).unwrap().read_to_end(&mut found).map(|_| found).unwrap()
        };
        let marked = format!("\u{feff}{words}");
        let encoded = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        for bytes in [encoded(u16::to_le_bytes), encoded(u16::to_be_bytes), marked.clone().into()] {
            assert_eq!(String::from_utf8(read(bytes)).unwrap().trim_start_matches('\u{feff}'), words);
        }
        assert_eq!(read(b"\xff\x00 no text".into()), b"\xff\x00 no text");
    }
}
