//! Splits a table into rows and cells, as RFC 4180 does, and refuses quotes that do not fit.
//!
//! A lenient parser repairs a stray quote by guessing, which changes values and swallows rows. The `csv` crate has no other mode.
//! A quote inside a cell that does not start with one, as in `5" disk`, has one meaning and is kept.

use std::io::BufRead;

use super::formats::IMPORT_RECORD_BYTES_MAX;
use super::text::{line_too_long_message, not_utf8_message};

/// Maximum cells in a row; a spreadsheet has no more columns.
const CSV_ROW_CELLS_MAX: usize = 16_384;
const CSV_QUOTING_ADVICE: &str = "put the whole cell in double quotes, and double each quote inside it";

pub(super) struct CsvCell {
    pub(super) text: String,
    pub(super) is_quoted: bool,
}

impl CsvCell {
    pub(super) fn is_blank(&self) -> bool {
        if self.is_quoted { self.text.is_empty() } else { self.text.trim_ascii().is_empty() }
    }
}

pub(super) struct CsvRow {
    /// The line on which it starts.
    pub(super) line: usize,
    pub(super) cells: Vec<CsvCell>,
}

pub(super) struct CsvRowReader<R> {
    input: R,
    delimiter: u8,
    /// Spaces at the start of a cell are padding.
    is_padded: bool,
    /// The line of the next byte, and that of the current row's first.
    line: usize,
    first: usize,
    /// Bytes in the current row's cells.
    bytes: usize,
    /// Whether the first row ended in a carriage return alone, as on old Macs. `None` before its end.
    has_mac_line_ends: Option<bool>,
}

impl<R: BufRead> CsvRowReader<R> {
    pub(super) fn new(input: R, delimiter: u8, is_padded: bool) -> Self {
        Self { input, delimiter, is_padded, line: 1, first: 1, bytes: 0, has_mac_line_ends: None }
    }

    /// The number of lines read.
    pub(super) fn line_count(&self) -> usize {
        self.line - 1
    }

    /// `None` at the end of the input.
    pub(super) fn next_row(&mut self) -> Result<Option<CsvRow>, String> {
        self.first = self.line;
        self.bytes = 0;
        if self.peek()?.is_none() {
            return Ok(None);
        }
        let mut cells = vec![self.read_cell()?];
        while self.consume_if(self.delimiter)? {
            if cells.len() == CSV_ROW_CELLS_MAX {
                return Err(format!("line {}: has more than {CSV_ROW_CELLS_MAX} cells", self.first));
            }
            cells.push(self.read_cell()?);
        }
        self.end_row()?;
        Ok(Some(CsvRow { line: self.first, cells }))
    }

    fn read_cell(&mut self) -> Result<CsvCell, String> {
        while self.is_padded && self.consume_if(b' ')? {}
        let mut bytes = Vec::new();
        let delimiter = self.delimiter;
        let line = self.line;
        let ends_cell = |byte| byte == delimiter || byte == b'\r' || byte == b'\n';
        let is_quoted = self.consume_if(b'"')?;
        if is_quoted {
            self.read_quoted(&mut bytes)?;
            if !self.peek()?.is_none_or(ends_cell) {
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

    /// Reads from after the opening quote to after the closing one.
    fn read_quoted(&mut self, bytes: &mut Vec<u8>) -> Result<(), String> {
        loop {
            self.read_until(|byte| byte == b'"', bytes)?;
            if !self.consume_if(b'"')? {
                return Err(format!(
                    "line {}: a double quote is not closed: {CSV_QUOTING_ADVICE}",
                    self.line
                ));
            }
            if !self.consume_if(b'"')? {
                break;
            }
            bytes.push(b'"');
            self.bytes += 1;
        }
        let line_end = if self.has_mac_line_ends == Some(true) { b'\r' } else { b'\n' };
        self.line += bytes.iter().filter(|byte| **byte == line_end).count();
        Ok(())
    }

    /// Several carriage returns before a line feed end one line: a program on Windows may write two.
    fn end_row(&mut self) -> Result<(), String> {
        let mut returns = 0;
        while self.consume_if(b'\r')? {
            returns += 1;
        }
        let is_mac = !self.consume_if(b'\n')? && self.peek()?.is_some();
        if !*self.has_mac_line_ends.get_or_insert(is_mac) && is_mac {
            return Err(format!("line {}: has a carriage return inside: {CSV_QUOTING_ADVICE}", self.line));
        }
        self.line += if is_mac { returns } else { 1 };
        Ok(())
    }

    /// Appends the bytes before the first that `ends`, or before the end of the input.
    fn read_until(&mut self, ends: impl Fn(u8) -> bool, bytes: &mut Vec<u8>) -> Result<(), String> {
        while self.bytes <= IMPORT_RECORD_BYTES_MAX {
            let buffer = self.buffer()?;
            let length = buffer.iter().position(|byte| ends(*byte)).unwrap_or(buffer.len());
            if length == 0 {
                return Ok(());
            }
            bytes.extend_from_slice(&buffer[..length]);
            self.input.consume(length);
            self.bytes += length;
        }
        Err(line_too_long_message(self.first))
    }

    /// Consumes the next byte if it is `byte`.
    fn consume_if(&mut self, byte: u8) -> Result<bool, String> {
        let is_next = self.peek()? == Some(byte);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    fn peek(&mut self) -> Result<Option<u8>, String> {
        Ok(self.buffer()?.first().copied())
    }

    fn buffer(&mut self) -> Result<&[u8], String> {
        let line = self.line;
        self.input.fill_buf().map_err(|error| format!("line {line}: cannot be read: {error}"))
    }
}
