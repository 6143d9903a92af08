//! Reads gzip data as `gzip -d` does: any number of members, and then any number of zeros, with which tapes and raw volumes pad it.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::GzDecoder;

/// The decompressed bytes of `R`.
pub struct GzipReader<R> {
    /// `None` after the last member.
    member: Option<GzDecoder<BufReader<R>>>,
}

impl<R: Read> GzipReader<R> {
    /// `input` begins with the first member.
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
            let has_next = !is_at_padding(member.get_mut())?;
            self.member =
                self.member.take().filter(|_| has_next).map(|ended| GzDecoder::new(ended.into_inner()));
        }
        Ok(0)
    }
}

/// Whether no member follows. Reads the padding to its end.
fn is_at_padding(input: &mut impl BufRead) -> io::Result<bool> {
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
