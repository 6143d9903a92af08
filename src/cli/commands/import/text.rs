//! Reads a text file line by line, for the readers of `.env` and Java properties files.
//!
//! In both formats one pair may span several lines, which together are a *record*. The caller starts a record, and
//! appends lines to it until its grammar says that the record is complete. This module counts the lines for error
//! messages, checks that they are UTF-8, and bounds a record's length, so that an unclosed quote cannot pull a whole
//! file into memory.

use std::io::{BufRead, Read};

use super::formats::IMPORT_RECORD_BYTES_MAX;

/// Reads records of one line or more. An error is a message for the user that starts with the line's number.
pub(super) struct RecordLineReader<R> {
    input: R,
    /// The number of lines read so far.
    count: usize,
    /// The number of the current record's first line, counted from 1.
    first: usize,
    /// The characters that start a comment in which invalid UTF-8 is tolerated.
    comment_starts: &'static [u8],
}

impl<R: BufRead> RecordLineReader<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, count: 0, first: 1, comment_starts: b"" }
    }

    /// Tolerates any encoding in a record that begins with one of the characters in `comment_starts`.
    pub(super) fn with_comments_in_any_encoding(self, comment_starts: &'static [u8]) -> Self {
        Self { comment_starts, ..self }
    }

    /// Returns the number of lines read so far.
    pub(super) fn line_count(&self) -> usize {
        self.count
    }

    /// Replaces `record` with the next line, and returns that line's number. Returns `None` at the end of the input.
    pub(super) fn start_record(&mut self, record: &mut String) -> Result<Option<usize>, String> {
        record.clear();
        self.first = self.count + 1;
        Ok(self.append_line(record)?.then_some(self.first))
    }

    /// Appends the next line to `record`, with its line end. Returns `false` at the end of the input.
    pub(super) fn append_line(&mut self, record: &mut String) -> Result<bool, String> {
        let number = self.count + 1;

        let bytes_left = IMPORT_RECORD_BYTES_MAX.saturating_sub(record.len());
        let mut line = Vec::new();
        let read = self.input.by_ref().take(bytes_left as u64).read_until(b'\n', &mut line);
        match read.map_err(|error| format!("line {number}: cannot be read: {error}"))? {
            length if length == bytes_left => return Err(line_too_long_message(self.first)),
            0 => return Ok(false),
            _ => self.count = number,
        }

        let first_byte = line.trim_ascii_start().first();
        let is_comment =
            record.is_empty() && first_byte.is_some_and(|byte| self.comment_starts.contains(byte));
        let line = if is_comment {
            String::from_utf8_lossy(&line).into_owned()
        } else {
            String::from_utf8(line).map_err(|_| not_utf8_message(number))?
        };
        record.push_str(&line);
        Ok(true)
    }
}

/// Returns the error for a record that starts in `line`, and exceeds [`IMPORT_RECORD_BYTES_MAX`].
pub(super) fn line_too_long_message(line: usize) -> String {
    format!("line {line}: is longer than {IMPORT_RECORD_BYTES_MAX} bytes: is a quote not closed?")
}

/// Returns the error for a `line` that is not valid UTF-8.
pub(super) fn not_utf8_message(line: usize) -> String {
    format!(
        "line {line}: is not UTF-8: save the file with that encoding, or convert it, as with `iconv -f WINDOWS-1252 -t UTF-8`"
    )
}
