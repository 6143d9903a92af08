//! Decompresses gzip data as `gzip -d` does, for backups and imports.
//!
//! A gzip file is a series of *members*, each of them compressed separately. Tapes and raw volumes pad the file with
//! zeros. [`GzipReader`] reads all members and accepts such padding, but refuses any other bytes after the last member.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::GzDecoder;

/// A reader that yields the decompressed bytes of the gzip data in `R`.
pub struct GzipReader<R> {
    /// The decoder of the current gzip member. `None` after the last member.
    member: Option<GzDecoder<BufReader<R>>>,
}

impl<R: Read> GzipReader<R> {
    /// Creates a reader for `input`, which must begin with a gzip member.
    pub fn new(input: R) -> Self {
        Self { member: Some(GzDecoder::new(BufReader::new(input))) }
    }
}

impl<R: Read> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let length = member.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }

            // This member has ended. Continue with the next member, if there is one.
            let was_last = is_at_padding(member.get_mut())?;
            let ended = self.member.take();
            if !was_last {
                self.member = ended.map(|ended| GzDecoder::new(ended.into_inner()));
            }
        }
        Ok(0)
    }
}

/// Returns whether the rest of `input` is padding, so that no member follows. Consumes the padding, and fails if other
/// bytes follow the zeros.
fn is_at_padding(input: &mut impl BufRead) -> io::Result<bool> {
    // A member never begins with a zero.
    if input.fill_buf()?.first().is_some_and(|first| *first != 0) {
        return Ok(false);
    }

    loop {
        let zeros = input.fill_buf()?;
        if zeros.iter().any(|byte| *byte != 0) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "other bytes follow the gzip data"));
        }

        match zeros.len() {
            0 => return Ok(true),
            length => input.consume(length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_and_padding_are_read_and_other_bytes_are_refused() {
        let mut member = Vec::new();
        flate2::read::GzEncoder::new(&b"one\n"[..], flate2::Compression::fast())
            .read_to_end(&mut member)
            .unwrap();
        let read = |parts: &[&[u8]]| io::read_to_string(GzipReader::new(&parts.concat()[..])).ok();
        assert_eq!(read(&[&member, &member, &[0; 20_000]]).as_deref(), Some("one\none\n"));
        assert_eq!(read(&[&member, &[0; 20_000], &member]), None);
        assert_eq!(read(&[&member, b"text"]), None);
        assert_eq!(read(&[&member[..member.len() - 1]]), None);
    }
}
