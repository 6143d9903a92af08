//! Numbered lines of UTF-8, of bounded length.

use std::io::{BufRead, Read};

use super::formats::IMPORT_RECORD_BYTES_MAX;

/// Reads records of one line or more.
pub(super) struct RecordLineReader<R> {
    input: R,
    count: usize,
    /// The first line of the current record.
    first: usize,
    /// A record that begins with one of these is a comment, and may have any encoding.
    comment_starts: &'static [u8],
}

impl<R: BufRead> RecordLineReader<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, count: 0, first: 1, comment_starts: b"" }
    }

    pub(super) fn with_comments_in_any_encoding(self, comment_starts: &'static [u8]) -> Self {
        Self { comment_starts, ..self }
    }

    /// The number of lines read.
    pub(super) fn line_count(&self) -> usize {
        self.count
    }

    /// Replaces `record` with the next line, and returns its number. `None` at the end of the input.
    pub(super) fn start_record(&mut self, record: &mut String) -> Result<Option<usize>, String> {
        record.clear();
        self.first = self.count + 1;
        Ok(self.append_line(record)?.then_some(self.first))
    }

    /// Appends the next line to `record`, with its line end. `false` at the end of the input.
    pub(super) fn append_line(&mut self, record: &mut String) -> Result<bool, String> {
        let number = self.count + 1;
        let room = IMPORT_RECORD_BYTES_MAX.saturating_sub(record.len());
        let mut line = Vec::new();
        let read = self.input.by_ref().take(room as u64).read_until(b'\n', &mut line);
        match read.map_err(|error| format!("line {number}: cannot be read: {error}"))? {
            length if length == room => return Err(line_too_long_message(self.first)),
            0 => return Ok(false),
            _ => self.count = number,
        }
        let start = line.trim_ascii_start().first();
        let line = match record.is_empty() && start.is_some_and(|start| self.comment_starts.contains(start)) {
            true => String::from_utf8_lossy(&line).into_owned(),
            false => String::from_utf8(line).map_err(|_| not_utf8_message(number))?,
        };
        record.push_str(line.strip_prefix('\u{feff}').filter(|_| number == 1).unwrap_or(&line));
        Ok(true)
    }
}

pub(super) fn line_too_long_message(line: usize) -> String {
    format!("line {line}: is longer than {IMPORT_RECORD_BYTES_MAX} bytes: is a quote not closed?")
}

pub(super) fn not_utf8_message(line: usize) -> String {
    format!(
        "line {line}: is not UTF-8: save the file with that encoding, or convert it, as with `iconv -f WINDOWS-1252 -t UTF-8`"
    )
}
