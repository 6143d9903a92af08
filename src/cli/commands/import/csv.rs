//! CSV input, as people and spreadsheets save it: a header with the columns `key`, `value` and optionally `for_ms`.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::num::NonZeroU64;
use std::time::Duration;

use raftmap::lines::pairs::Pair;

use super::formats::{Bounded, HEAD_BYTES, Sink};

const DELIMITERS: [u8; 3] = [b',', b';', b'\t'];
/// Maximum number of lines above the header, such as a title, empty rows, or Excel's `sep=;`.
const ABOVE_HEADER_MAX: usize = 10;
/// A sentinel row appended to the input. An unclosed quote swallows it.
const LAST_ROW: &str = "\u{0}end";

struct Header {
    delimiter: u8,
    /// In lower case.
    names: Vec<String>,
    /// The header has spaces after its delimiters, so the other rows are taken to be padded too.
    is_padded: bool,
}

impl Header {
    fn find(head: &str) -> Option<Self> {
        head.split(['\r', '\n']).filter(|line| !line.is_empty()).take(ABOVE_HEADER_MAX).find_map(Self::of)
    }

    fn of(line: &str) -> Option<Self> {
        let line = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        DELIMITERS.into_iter().find_map(|delimiter| {
            let cells: Vec<&str> = line.split(char::from(delimiter)).collect();
            let names: Vec<String> =
                cells.iter().map(|cell| cell.trim().trim_matches('"').trim().to_lowercase()).collect();
            let is_padded = cells.iter().skip(1).all(|cell| cell.starts_with(' '));
            let is_header = ["key", "value"].iter().all(|name| names.iter().any(|found| found == name));
            is_header.then_some(Self { delimiter, names, is_padded })
        })
    }

    fn check(&self) -> Result<(), String> {
        for (at, name) in self.names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
            if !["key", "value", "for_ms"].contains(&name.as_str()) {
                return Err(format!(
                    "the column `{name}` would be lost: remove it, or name it key, value or for_ms"
                ));
            }
            if self.names[..at].contains(name) {
                return Err(format!("two columns are named `{name}`"));
            }
        }
        Ok(())
    }

    fn pair(&self, line: usize, row: &csv::ByteRecord) -> Result<Pair, String> {
        let text = |cell| std::str::from_utf8(cell).map_err(|_| "is not UTF-8: save the file as CSV UTF-8");
        let cells = row.iter().map(text).collect::<Result<Vec<_>, _>>()?;
        let is_unnamed = |at: usize| self.names.get(at).is_none_or(String::is_empty);
        if cells.iter().enumerate().any(|(at, cell)| is_unnamed(at) && !cell.trim().is_empty()) {
            return Err("has a cell outside the header's columns: put a value that holds the delimiter in double quotes".into());
        }
        if self.is_padded
            && cells.iter().any(|cell| cell.starts_with(' ') && cell.trim_start().starts_with('"'))
        {
            return Err(
                "has a blank before a quote, which makes the quote part of the value: remove the blanks"
                    .into(),
            );
        }
        let cell = |name: &str| {
            let cell = *cells.get(self.names.iter().position(|found| found == name)?)?;
            Some(if self.is_padded { cell.trim() } else { cell })
        };
        let (key, value) = (cell("key").ok_or("has no key")?, cell("value").ok_or("has no value")?);
        let ttl = cell("for_ms").map(str::trim).filter(|text| !text.is_empty()).map(|text| {
            let millis = text
                .parse::<NonZeroU64>()
                .map_err(|_| format!("`for_ms` is `{text}`: write whole milliseconds"))?;
            Ok::<_, String>(Duration::from_millis(millis.get()))
        });
        Ok(Pair { line, key: key.into(), value: value.into(), ttl: ttl.transpose()?, version: 0 })
    }
}

pub(super) fn has_header(head: &str) -> bool {
    Header::find(head).is_some()
}

/// Returns the number of lines.
pub(super) fn read(mut input: impl BufRead, sink: Sink<'_>) -> Result<usize, String> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(|error| error.to_string())?;
    let header = Header::find(&String::from_utf8_lossy(&head));
    let header =
        header.ok_or("has no header: make its first row `key,value`, or `value,key` if that is the order")?;
    header.check()?;

    let (read, last_row) = (Cell::new(0), format!("\n{LAST_ROW}\n"));
    let input = io::Cursor::new(head).chain(input).chain(last_row.as_bytes());
    let mut rows = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(header.delimiter)
        .from_reader(Bounded { input, read: &read });
    let (mut row, mut is_below_header, mut line) = (csv::ByteRecord::new(), false, 0);
    while rows.read_byte_record(&mut row).map_err(|error| format!("after line {line}: {error}"))? {
        read.set(0);
        line = row.position().map_or(0, |position| position.line() as usize).max(line + 1);
        let mut filled = row.iter().filter(|cell| !cell.trim_ascii().is_empty());
        match filled.clone().count() {
            1 if filled.next() == Some(LAST_ROW.as_bytes()) => return Ok(line - 1),
            0 => {}
            _ if row.as_slice().ends_with(last_row.as_bytes()) => break,
            _ if is_below_header => {
                sink(header.pair(line, &row).map_err(|why| format!("line {line}: {why}"))?)?
            }
            1 => {}
            _ if row.iter().any(|cell| cell.trim_ascii().eq_ignore_ascii_case(b"key")) => {
                is_below_header = true
            }
            _ => {
                return Err(format!(
                    "line {line}: has several cells, and stands above the header: move the header to the top"
                ));
            }
        }
    }
    Err(format!("line {line}: a double quote is not closed"))
}
