//! Splits a table into rows and cells, as RFC 4180 does. What the cells mean is left to the `csv` module beside this
//! one.
//!
//! A cell that starts with a double quote reaches to the closing quote. It may contain delimiters and line ends, and a
//! doubled quote stands for one. A quote inside any other cell, as in `5" disk`, is unambiguous and is kept.
//!
//! All other quotes are refused. A lenient parser would repair them by guessing, which changes values and swallows
//! rows. The `csv` crate is not used because it is always lenient.

use std::io::BufRead;

use super::formats::IMPORT_RECORD_BYTES_MAX;
use super::text::{line_too_long_message, not_utf8_message};

/// The most cells in a row. A spreadsheet has no more columns than this.
const CSV_ROW_CELLS_MAX: usize = 16_384;
const CSV_QUOTING_ADVICE: &str = "put the whole cell in double quotes, and double each quote inside it";

/// One cell of a row.
pub(super) struct CsvCell {
    /// The cell's content, without its enclosing quotes.
    pub(super) text: String,
    pub(super) is_quoted: bool,
}

impl CsvCell {
    /// Returns whether the cell has no content. White space counts as content only between quotes.
    pub(super) fn is_blank(&self) -> bool {
        if self.is_quoted { self.text.is_empty() } else { self.text.trim_ascii().is_empty() }
    }
}

/// One row of a table, which spans several lines if a quoted cell contains line ends.
pub(super) struct CsvRow {
    /// The number of the line on which the row starts, counted from 1.
    pub(super) line: usize,
    pub(super) cells: Vec<CsvCell>,
}

/// Reads a table row by row. An error is a message for the user that starts with the line's number.
pub(super) struct CsvRowReader<R> {
    input: R,
    delimiter: u8,
    /// Whether spaces at the start of a cell are padding, and are skipped.
    is_padded: bool,
    /// The number of the line that is being read.
    line: usize,
    /// The number of the line on which the current row starts.
    row_line: usize,
    /// The bytes in the current row's cells so far, which [`IMPORT_RECORD_BYTES_MAX`] bounds.
    row_bytes: usize,
    /// Whether lines end in a carriage return alone, as on old Macs. The end of the first row decides, and until then
    /// this is `None`.
    has_mac_line_ends: Option<bool>,
}

impl<R: BufRead> CsvRowReader<R> {
    pub(super) fn new(input: R, delimiter: u8, is_padded: bool) -> Self {
        Self { input, delimiter, is_padded, line: 1, row_line: 1, row_bytes: 0, has_mac_line_ends: None }
    }

    /// Reads the next row, or returns `None` at the end of the input.
    pub(super) fn next_row(&mut self) -> Result<Option<CsvRow>, String> {
        self.row_line = self.line;
        self.row_bytes = 0;
        if self.peek()?.is_none() {
            return Ok(None);
        }

        let mut cells = vec![self.read_cell()?];
        while self.consume_if(self.delimiter)? {
            if cells.len() == CSV_ROW_CELLS_MAX {
                return Err(format!("line {}: has more than {CSV_ROW_CELLS_MAX} cells", self.row_line));
            }
            cells.push(self.read_cell()?);
        }

        self.end_row()?;
        Ok(Some(CsvRow { line: self.row_line, cells }))
    }

    /// Reads one cell, up to but not including the delimiter or line end after it.
    fn read_cell(&mut self) -> Result<CsvCell, String> {
        while self.is_padded && self.consume_if(b' ')? {}

        let mut bytes = Vec::new();
        let delimiter = self.delimiter;
        let line = self.line;
        let ends_cell = |byte| byte == delimiter || byte == b'\r' || byte == b'\n';

        let is_quoted = self.consume_if(b'"')?;
        if is_quoted {
            self.read_quoted(&mut bytes)?;
            let is_at_cell_end = self.peek()?.is_none_or(ends_cell);
            if !is_at_cell_end {
                return Err(match self.line {
                    last if last == line => {
                        format!("line {line}: has text after a closing quote: {CSV_QUOTING_ADVICE}")
                    }
                    last => format!(
                        "line {line}: a double quote is not closed before the next one in line {last}: {CSV_QUOTING_ADVICE}"
                    ),
                });
            }
        } else {
            self.read_until(ends_cell, &mut bytes)?;
            if bytes.trim_ascii_start().starts_with(b"\"") {
                return Err(format!(
                    "line {line}: has a blank before a quote, which makes the quote part of the value: remove the blank"
                ));
            }
        }

        if bytes.contains(&0) {
            return Err(format!(
                "line {line}: has a NUL byte: was UTF-16 appended to the file? Save it as UTF-8"
            ));
        }
        Ok(CsvCell { text: String::from_utf8(bytes).map_err(|_| not_utf8_message(line))?, is_quoted })
    }

    /// Appends the content of a quoted cell to `bytes`. The opening quote is already consumed, and this consumes the
    /// closing one.
    fn read_quoted(&mut self, bytes: &mut Vec<u8>) -> Result<(), String> {
        loop {
            self.read_until(|byte| byte == b'"', bytes)?;
            if !self.consume_if(b'"')? {
                return Err(format!(
                    "line {}: a double quote is not closed: {CSV_QUOTING_ADVICE}",
                    self.line
                ));
            }

            // A second quote directly after the first stands for a quote in the text.
            if !self.consume_if(b'"')? {
                break;
            }
            bytes.push(b'"');
            self.row_bytes += 1;
        }

        // Count the lines inside the cell.
        let line_end = if self.has_mac_line_ends == Some(true) { b'\r' } else { b'\n' };
        self.line += bytes.iter().filter(|byte| **byte == line_end).count();
        Ok(())
    }

    /// Consumes the line end after a row, and counts the line.
    fn end_row(&mut self) -> Result<(), String> {
        // Several carriage returns before a line feed end only one line: a program on Windows may write two.
        let mut returns = 0;
        while self.consume_if(b'\r')? {
            returns += 1;
        }

        // A carriage return alone ends a row only in a file whose first row ended that way.
        let has_line_feed = self.consume_if(b'\n')?;
        let is_mac = !has_line_feed && self.peek()?.is_some();
        let has_mac_line_ends = *self.has_mac_line_ends.get_or_insert(is_mac);
        if is_mac && !has_mac_line_ends {
            return Err(format!("line {}: has a carriage return inside: {CSV_QUOTING_ADVICE}", self.line));
        }

        self.line += if is_mac { returns } else { 1 };
        Ok(())
    }

    /// Appends the input to `bytes`, up to the first byte for which `ends` is true, or the end of the input. Fails if
    /// the row becomes too long.
    fn read_until(&mut self, ends: impl Fn(u8) -> bool, bytes: &mut Vec<u8>) -> Result<(), String> {
        while self.row_bytes <= IMPORT_RECORD_BYTES_MAX {
            let buffer = self.buffer()?;
            let length = buffer.iter().position(|byte| ends(*byte)).unwrap_or(buffer.len());
            if length == 0 {
                return Ok(());
            }

            bytes.extend_from_slice(&buffer[..length]);
            self.input.consume(length);
            self.row_bytes += length;
        }

        Err(line_too_long_message(self.row_line))
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    fn consume_if(&mut self, byte: u8) -> Result<bool, String> {
        let is_next = self.peek()? == Some(byte);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    /// Returns the next byte without consuming it, or `None` at the end of the input.
    fn peek(&mut self) -> Result<Option<u8>, String> {
        Ok(self.buffer()?.first().copied())
    }

    /// Returns the buffered input, which is empty only at the end of the input.
    fn buffer(&mut self) -> Result<&[u8], String> {
        let line = self.line;
        self.input.fill_buf().map_err(|error| format!("line {line}: cannot be read: {error}"))
    }
}
