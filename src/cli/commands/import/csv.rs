//! Reads pairs from a table (CSV, TSV and the like), as people and spreadsheets save it.
//!
//! `rows` splits the text into cells. This module works out what the cells mean:
//!
//! 1. Find the [`CsvDialect`] in the *head*, the first bytes of the file. Each delimiter is tried on the first lines,
//!    until one splits a line into a header with the key's and the value's column.
//! 2. Skip what stands above the header, and find the [`CsvColumns`] in it. With `--no-header`, the flags give the
//!    columns by number.
//! 3. Turn each further row into a pair.
//!
//! ```text
//! sep=;                       Excel's declaration of the delimiter
//! Settings of May             a title: skipped, with a note
//! Key;Value;for_ms;comment    the header: `comment` is left out, with a note
//! color;green;;ask Ada        a pair
//! token;abc;60000;            a pair with a TTL of a minute
//! ```
//!
//! An import must not change data silently. A row that could be read in two ways is therefore refused, and anything
//! that is left out or looks accidental gets a *note*, a warning to the user. An error is a phrase that the caller
//! prints after the file's name.
//!
//! A *blank* is a space or a tab. Blanks around a cell are normally data, unless the header shows that the author uses
//! them for layout:
//!
//! - After a *padded* header such as `key, value`, spaces at the start of a cell are skipped.
//! - After an *aligned* header such as `key   ,value`, a key or value that ends with a blank is refused as ambiguous. A
//!   padded header counts as aligned too.

use std::io::{self, BufRead, Read};
use std::num::{NonZeroU64, NonZeroUsize};
use std::time::Duration;

use raftmap::lines::pairs::ImportedPair;

use super::formats::{FORMAT_DETECTION_BYTES, ImportFileSummary, ImportOptions, PairSink};
use super::rows::{CsvCell, CsvRow, CsvRowReader};

/// The delimiters that are detected, in the order in which they are tried.
const CSV_DELIMITERS: [u8; 4] = *b",;\t|";
/// Maximum number of lines with text above the header, such as a title or Excel's `sep=;`.
const LINES_ABOVE_CSV_HEADER_MAX: usize = 10;
/// The beginnings of words that mark a column as changing what a pair means, by a TTL or an encoding. Such a column is
/// not left out unless the user names the columns to import.
const UNIGNORABLE_CSV_COLUMN_PREFIXES: [&str; 5] = ["ttl", "expir", "lease", "timeout", "base64"];

/// What is said of a row that begins with `#`.
const COMMENT_ADVICE: &str =
    "looks like a comment, which a table cannot have: remove all comments, as `grep -v '^#'` does";

/// What the user says about a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[group(skip)]
pub(super) struct CsvLayoutArgs {
    /// In a table, the column of the keys: its name, or with --no-header its number. Default: key, or 1
    #[arg(long, value_name = "COLUMN")]
    pub(super) key_column: Option<String>,
    /// In a table, the column of the values. Default: value, or 2
    #[arg(long, value_name = "COLUMN")]
    pub(super) value_column: Option<String>,
    /// The table's first row is a pair
    #[arg(long)]
    pub(super) no_header: bool,
    /// The character between a table's cells, or `tab`. Default: detected
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    pub(super) delimiter: Option<u8>,
}

/// Parses the value of `--delimiter`.
fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("write one ASCII character other than a quote, or `tab`"),
    }
}

/// Returns the form in which names of columns are compared: in lower case, without a byte order mark, surrounding
/// blanks or quotes.
fn normalize_column_name(text: &str) -> String {
    text.trim_start_matches('\u{feff}').trim().trim_matches('"').to_lowercase()
}

/// Returns the delimiter that the first line of `head` declares, if that line is Excel's `sep=;`. A spreadsheet may
/// have padded the line with further delimiters.
fn declared_delimiter(head: &str) -> Option<u8> {
    let first = head.split(['\r', '\n']).next()?.trim_matches('"');
    let (word, rest) = first.split_once('=')?;
    let (delimiter, padding) = rest.as_bytes().split_first()?;

    let is_declaration = word.eq_ignore_ascii_case("sep") && padding.iter().all(|byte| byte == delimiter);
    (is_declaration && CSV_DELIMITERS.contains(delimiter)).then_some(*delimiter)
}

/// Returns whether `head` has a `sep=` line and a header. Such a file is a table, although its first line looks like an
/// assignment in a `.env` file.
pub(super) fn has_declared_header(head: &str) -> bool {
    declared_delimiter(head).is_some() && has_csv_header(head)
}

/// Returns whether `line` contains any delimiter, and so may be a row of a table.
pub(super) fn may_be_csv_row(line: &str) -> bool {
    line.bytes().any(|byte| CSV_DELIMITERS.contains(&byte))
}

/// Returns whether one of the first lines of `head` is a header with the columns `key` and `value`.
pub(super) fn has_csv_header(head: &str) -> bool {
    CsvLayoutArgs::default().dialect(head).is_ok()
}

/// How the cells of a table are separated.
struct CsvDialect {
    delimiter: u8,
    /// Whether spaces at the start of a cell are padding, because the header has spaces after its delimiters.
    is_padded: bool,
    /// Whether the header has blanks around a name. Blanks at the end of a cell may then be either padding or data.
    is_aligned: bool,
}

impl CsvLayoutArgs {
    /// Returns whether the user gave any of these flags, which implies that the file is a table.
    pub(super) fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Returns whether the user has named the key's or the value's column, and so expects other columns to be left out.
    fn has_chosen_column(&self) -> bool {
        self.key_column.is_some() || self.value_column.is_some()
    }

    /// Returns the normalized names of the key's and the value's column. With `--no-header` the flags hold numbers, so
    /// the default names are returned.
    fn column_names(&self) -> [String; 2] {
        [(&self.key_column, "key"), (&self.value_column, "value")].map(|(given, default)| match given {
            Some(given) if !self.no_header => normalize_column_name(given),
            _ => normalize_column_name(default),
        })
    }

    /// Finds the dialect in `head`, the first bytes of the file.
    fn dialect(&self, head: &str) -> Result<CsvDialect, String> {
        let mut lines = head.split(['\r', '\n']).filter(|line| !line.trim().is_empty());
        let declared = declared_delimiter(head);
        if declared.is_some() {
            // The line `sep=` is no row.
            lines.next();
        }

        let known = self.delimiter.or(declared);
        if !self.no_header {
            return self.dialect_of_header(lines, known);
        }

        let delimiter = known
            .or_else(|| delimiter_of_row(lines.next().unwrap_or_default()))
            .ok_or("its first row does not show the delimiter: name it with --delimiter")?;
        Ok(CsvDialect { delimiter, is_padded: false, is_aligned: false })
    }

    /// Searches the first `lines` for a header with both columns, and returns its dialect. Tries only the `known`
    /// delimiter if there is one.
    fn dialect_of_header<'a>(
        &self,
        lines: impl Iterator<Item = &'a str>,
        known: Option<u8>,
    ) -> Result<CsvDialect, String> {
        let delimiters = if known.is_some() { known.as_slice() } else { &CSV_DELIMITERS };
        let names = self.column_names();

        let dialect = lines.take(LINES_ABOVE_CSV_HEADER_MAX + 1).find_map(|line| {
            delimiters.iter().find_map(|delimiter| CsvDialect::of_header(line, *delimiter, &names))
        });

        dialect.ok_or_else(|| {
            let [key, value] = names;
            format!(
                "line 1: starts no header with the columns `{key}` and `{value}`: name the columns with --key-column and \
                 --value-column, or pass --no-header if the table has none"
            )
        })
    }
}

/// Returns the only delimiter that `row` has outside quotes, or `None` if it has none or several.
fn delimiter_of_row(row: &str) -> Option<u8> {
    // The file has no rows, so any delimiter will do.
    if row.is_empty() {
        return Some(b',');
    }

    // Splitting at quotes gives pieces that lie outside and inside quotes in turn.
    let outside_quotes: String = row.split('"').step_by(2).collect();
    let mut found = CSV_DELIMITERS.into_iter().filter(|byte| outside_quotes.as_bytes().contains(byte));
    let first = found.next()?;
    found.next().is_none().then_some(first)
}

impl CsvDialect {
    /// Returns the dialect in which `line` is a header, or `None` unless `delimiter` splits it into cells with both
    /// `names`.
    fn of_header(line: &str, delimiter: u8, names: &[String; 2]) -> Option<Self> {
        let split = |skips_spaces| {
            let row = CsvRowReader::new(line.as_bytes(), delimiter, skips_spaces).next_row();
            row.ok().flatten().map(|row| row.cells)
        };

        // Look for the names with leading spaces skipped. Spaces cannot be skipped if they are the delimiter.
        let unpadded = split(delimiter != b' ')?;
        if !is_header(&unpadded, names) {
            return None;
        }

        // Read the line again, with its leading spaces.
        let is_padded = match split(false) {
            Some(cells) => cells.iter().any(starts_with_space),
            // The reader refuses a space before a quote, which is padding too.
            None => true,
        };
        let is_aligned = is_padded || unpadded.iter().any(ends_with_blank);
        Some(Self { delimiter, is_padded, is_aligned })
    }
}

/// Returns whether `cells` include both `names`.
fn is_header(cells: &[CsvCell], names: &[String; 2]) -> bool {
    names.iter().all(|name| cells.iter().any(|cell| has_name(cell, name)))
}

/// Returns whether `cell` holds the normalized column name `name`.
fn has_name(cell: &CsvCell, name: &str) -> bool {
    // Normalizing copies the text, so first rule out a cell that is far too long. The bound allows for all that
    // normalizing removes: a byte order mark, quotes, and the bytes that a letter loses in lower case.
    let length_max = 4 * name.len() + 8;
    cell.text.trim().len() < length_max && normalize_column_name(&cell.text) == name
}

/// Returns whether `cell` may be part of the line below the header of a Markdown table, as `|---|:-:|`.
fn is_markdown_rule(cell: &CsvCell) -> bool {
    !cell.is_quoted && cell.text.chars().all(|char| " :-".contains(char))
}

/// Returns whether `cell` is unquoted, and has a space before its content.
fn starts_with_space(cell: &CsvCell) -> bool {
    !cell.is_quoted && !cell.is_blank() && cell.text.starts_with(' ')
}

/// Returns whether `cell` is unquoted and ends with a space or a tab.
fn ends_with_blank(cell: &CsvCell) -> bool {
    !cell.is_quoted && cell.text.ends_with([' ', '\t'])
}

/// The positions of a pair's parts in a row, counted from 0.
struct CsvColumns {
    key: usize,
    value: usize,
    /// The position of the column `for_ms`, if the table has one.
    ttl: Option<usize>,
    /// The number of columns, without unnamed ones at the end.
    count: usize,
    /// The fewest cells that a row may have.
    count_min: usize,
    /// Whether the header is aligned, so that a blank at the end of a key or value is ambiguous.
    is_aligned: bool,
}

impl CsvColumns {
    /// Finds the columns in the `header` row. Refuses to leave out a column that changes what a pair means, and adds a
    /// note to `notes` about the other columns that are left out.
    fn of_header(
        header: &CsvRow,
        layout: &CsvLayoutArgs,
        is_aligned: bool,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let names: Vec<String> = header.cells.iter().map(|cell| normalize_column_name(&cell.text)).collect();
        let [key, value] = layout.column_names();
        let (Some(key), Some(value)) = (find_column(&names, &key)?, find_column(&names, &value)?) else {
            return Err("has several cells, and stands above the header: move the header to the top".into());
        };
        let ttl = find_column(&names, "for_ms")?.filter(|ttl| ![key, value].contains(ttl));

        // Spreadsheets append unnamed columns, which do not count.
        let last_of_pair = key.max(value);
        let last_named = names.iter().rposition(|name| !name.is_empty()).unwrap_or(0);
        let count = last_named.max(last_of_pair) + 1;

        let used = [Some(key), Some(value), ttl];
        let unused: Vec<usize> = (0..count).filter(|at| !used.contains(&Some(*at))).collect();
        if !unused.is_empty() && !layout.has_chosen_column() {
            notes.push(unused_columns_note(&names, &unused)?);
        }

        // A short row does not show which cell it lacks. Under the header `id,key,value,note`, the row
        // `color,green,nice` may lack its id or its note. So if an unused column precedes a used one, every row must be
        // complete.
        let last_used = last_of_pair.max(ttl.unwrap_or(0));
        let count_min = if unused.iter().any(|at| *at < last_used) { count } else { last_of_pair + 1 };
        Ok(Self { key, value, ttl, count, count_min, is_aligned })
    }

    /// Takes the columns of a table without a header from the flags. `row` is the table's first row.
    fn from_headerless_row(row: &CsvRow, layout: &CsvLayoutArgs) -> Result<Self, String> {
        let position = |given: &Option<String>, default| match given {
            None => Ok(default),
            Some(text) => text.parse().map(|number: NonZeroUsize| number.get() - 1).map_err(|_| {
                format!("without a header, no column is named `{text}`: give its number, counted from 1")
            }),
        };
        let key = position(&layout.key_column, 0)?;
        let value = position(&layout.value_column, 1)?;

        if !layout.has_chosen_column() && !row.cells.iter().skip(2).all(CsvCell::is_blank) {
            return Err("has more than two cells: pass --key-column 1 --value-column 2 to leave the others out; if they are \
                        part of the value, put that in double quotes"
                .into());
        }

        let count = if layout.has_chosen_column() { row.cells.len() } else { 2 };
        Ok(Self { key, value, ttl: None, count, count_min: count, is_aligned: false })
    }

    /// Returns whether the key or the value of `row` begins or ends with a blank, without quotes to show that the blank
    /// is intended.
    fn has_unquoted_edge_blank(&self, row: &CsvRow) -> bool {
        let mut cells = [self.key, self.value].into_iter().filter_map(|at| row.cells.get(at));
        cells.any(|cell| !cell.is_quoted && cell.text.trim_ascii().len() < cell.text.len())
    }

    /// Returns whether `row` spans lines that would each be a row if its quotes were stray, as in `a,"x` and `b,5"`.
    fn may_be_several_rows(&self, row: &CsvRow, delimiter: u8) -> bool {
        const LINE_ENDS: [char; 2] = ['\r', '\n'];
        if !row.cells.iter().any(|cell| cell.text.contains(LINE_ENDS)) {
            return false;
        }

        let delimiter = char::from(delimiter).to_string();
        let text = Vec::from_iter(row.cells.iter().map(|cell| cell.text.as_str())).join(&delimiter);
        let lines = || text.split(LINE_ENDS).filter(|line| !line.trim().is_empty());
        lines().count() > 1 && lines().all(|line| line.split(&delimiter).count() >= self.count_min)
    }

    /// Turns a row into a pair, or says why the row is ambiguous or invalid.
    fn row_to_pair(&self, CsvRow { line, cells }: CsvRow) -> Result<ImportedPair, String> {
        if !cells.iter().skip(self.count).all(CsvCell::is_blank) {
            return Err(format!(
                "has a cell outside the table's {} columns: put a value that holds the delimiter in double quotes",
                self.count
            ));
        }

        let key = cells.get(self.key).ok_or("has no key")?;
        let is_comment = cells.first().is_some_and(|cell| cell.text.starts_with('#'));
        let value = cells.get(self.value).ok_or(if is_comment { COMMENT_ADVICE } else { "has no value" })?;
        if cells.len() < self.count_min {
            return Err(format!(
                "has {} cells, and the table {}: add the missing ones",
                cells.len(),
                self.count
            ));
        }

        if self.is_aligned && (ends_with_blank(key) || ends_with_blank(value)) {
            return Err(
                "has a blank at the end of a cell, which may be padding as in the header: remove it, or put the cell in double \
                 quotes"
                    .into(),
            );
        }
        if cells.first().is_some_and(|cell| cell.text.starts_with('\u{feff}')) {
            return Err("starts with a byte order mark, as where two files were joined: remove it".into());
        }

        let ttl = match self.ttl.and_then(|at| cells.get(at)) {
            Some(cell) if !cell.is_blank() => Some(parse_ttl(cell)?),
            _ => None,
        };

        let key = key.text.as_str().into();
        let value = value.text.as_str().into();
        Ok(ImportedPair { line, key, value, ttl, until: None, version: 0 })
    }
}

/// Returns the position of the column `wanted` among the header's `names`, or `None` if there is no such column.
/// Fails if there are two.
fn find_column(names: &[String], wanted: &str) -> Result<Option<usize>, String> {
    if names.iter().filter(|name| *name == wanted).count() > 1 {
        return Err(format!("two columns are named `{wanted}`"));
    }
    Ok(names.iter().position(|name| name == wanted))
}

/// Returns the note that the columns at the positions `unused` are left out. Fails if one of them must not be.
fn unused_columns_note(names: &[String], unused: &[usize]) -> Result<String, String> {
    let mut labels = Vec::new();
    for &at in unused {
        let name = &names[at];
        if changes_meaning_of_pair(name) {
            return Err(format!(
                "the column `{name}` would be lost: a TTL is whole milliseconds in a column `for_ms`; --key-column and \
                 --value-column leave other columns out"
            ));
        }
        labels.push(if name.is_empty() { format!("number {}", at + 1) } else { format!("`{name}`") });
    }

    Ok(format!("columns that are not imported: {}", labels.join(", ")))
}

/// Returns whether the `name` of a column suggests that it holds a TTL or names an encoding.
fn changes_meaning_of_pair(name: &str) -> bool {
    let mut words = name.split(|char: char| !char.is_alphanumeric());
    words.any(|word| {
        word == "for"
            || word.ends_with("ttl")
            || UNIGNORABLE_CSV_COLUMN_PREFIXES.iter().any(|start| word.starts_with(start))
    })
}

/// Parses a cell of the column `for_ms`.
fn parse_ttl(cell: &CsvCell) -> Result<Duration, String> {
    match cell.text.trim().parse::<NonZeroU64>() {
        Ok(millis) => Ok(Duration::from_millis(millis.get())),
        Err(_) => Err(format!("`for_ms` is `{}`: write whole milliseconds", cell.text)),
    }
}

/// Returns whether a later line within `cell` has the delimiter. Stray quotes may then have joined several rows.
fn seems_to_contain_rows(cell: &CsvCell, delimiter: u8) -> bool {
    cell.text.lines().skip(1).any(|line| line.as_bytes().contains(&delimiter))
}

/// The first lines that are imported as they are, but may not be what their author meant.
#[derive(Default)]
struct DoubtfulLines {
    /// The first line with blanks around a key or value.
    first_with_blank: Option<usize>,
    /// The first line with a quoted cell that seems to contain rows.
    first_with_rows: Option<usize>,
}

impl DoubtfulLines {
    /// Remembers the line of `row` if it is the first with one of the doubts.
    fn inspect(&mut self, row: &CsvRow, columns: &CsvColumns, delimiter: u8) {
        if row.cells.iter().any(|cell| seems_to_contain_rows(cell, delimiter)) {
            self.first_with_rows.get_or_insert(row.line);
        }
        if columns.has_unquoted_edge_blank(row) {
            self.first_with_blank.get_or_insert(row.line);
        }
    }

    /// Adds a note to `notes` for each kind of doubt that has arisen.
    fn add_notes(&self, notes: &mut Vec<String>) {
        if let Some(line) = self.first_with_blank {
            notes.push(format!("blanks around a key or value are kept, first in line {line}"));
        }
        if let Some(line) = self.first_with_rows {
            notes.push(format!("the quoted cell in line {line} holds further lines with the delimiter: if they are rows, its quotes are stray"));
        }
    }
}

/// Reads a table from `input`, and passes each of its pairs to `sink`.
pub(super) fn read_csv_pairs(
    mut input: impl BufRead,
    ImportOptions { layout, is_format_named, .. }: &ImportOptions,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    let mut head = Vec::new();
    let read = input.by_ref().take(FORMAT_DETECTION_BYTES).read_to_end(&mut head);
    read.map_err(|error| format!("cannot be read: {error}"))?;
    let text = String::from_utf8_lossy(&head);
    if layout.no_header && !is_format_named && text.trim_start().starts_with('#') {
        return Err(format!("its first row {COMMENT_ADVICE}; if it is a pair, pass --format csv"));
    }
    let CsvDialect { delimiter, is_padded, is_aligned } = layout.dialect(&text)?;

    // Read the rows from the start, with the head put back in front of the input.
    let mut rows = CsvRowReader::new(io::BufReader::new(head.as_slice().chain(input)), delimiter, is_padded);
    if declared_delimiter(&text).is_some() {
        rows.next_row()?;
    }

    let names = layout.column_names();
    let mut notes = Vec::new();
    let mut columns = None::<CsvColumns>;
    let mut doubtful = DoubtfulLines::default();

    while let Some(row) = rows.next_row()? {
        let line = row.line;
        let filled_cells = row.cells.iter().filter(|cell| !cell.is_blank()).count();
        let at_line = |why: String| format!("line {line}: {why}");
        let is_header = is_header(&row.cells, &names);

        // Without a header, the first row that has content determines the columns, and is a pair too.
        if columns.is_none() && filled_cells > 0 && layout.no_header {
            columns = Some(CsvColumns::from_headerless_row(&row, layout).map_err(at_line)?);
        }

        // `columns` is `None` until the header has been read.
        match &columns {
            _ if filled_cells == 0 => {}
            // A row with a single cell above the header is a title.
            None if filled_cells == 1 && !is_header => {
                notes.push(format!("line {line} stands above the header, and is not imported"));
            }
            None => {
                columns = Some(CsvColumns::of_header(&row, layout, is_aligned, &mut notes).map_err(at_line)?)
            }
            Some(_) if is_header => {
                return Err(at_line(
                    "is a header, where a pair should be: remove it; if it is a pair, import that one from JSON".into(),
                ));
            }
            Some(_) if delimiter == b'|' && row.cells.iter().all(is_markdown_rule) => {
                return Err(at_line("is the rule of a Markdown table: save the table as CSV".into()));
            }
            Some(columns) if !is_format_named && columns.may_be_several_rows(&row, delimiter) => {
                return Err(at_line(
                    "starts a quoted cell whose lines look like rows: if they are rows, remove the stray quotes; if they are \
                     one cell, pass --format csv"
                        .into(),
                ));
            }
            Some(columns) => {
                doubtful.inspect(&row, columns, delimiter);
                sink(columns.row_to_pair(row).map_err(at_line)?)?;
            }
        }

        // Before the header, each note stands for one skipped line.
        if columns.is_none() && notes.len() > LINES_ABOVE_CSV_HEADER_MAX {
            break;
        }
    }

    // The dialect was found in a header line, so a missing header row must lie inside a quoted cell.
    if columns.is_none() && !layout.no_header {
        return Err(
            "line 1: starts a quoted cell that swallows the header: remove the lines above the header".into(),
        );
    }

    doubtful.add_notes(&mut notes);
    Ok(ImportFileSummary { index: 0, notes })
}
