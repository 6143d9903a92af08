//! Prints the results of commands to stdout: as text for people, or with `--json` as one object on the last line.
//! Everything that is not a result goes to stderr.
//!
//! A command prints a single result with [`OutputStyle::print`], and a long list with a [`ListPrinter`]. These rules
//! apply:
//!
//! - Keys and values are bytes. In JSON, valid UTF-8 appears under the field's name (`"value"`), and other bytes as
//!   base64 under the name plus `_base64` (`"value_base64"`). Text tables escape the characters that would break a
//!   line.
//! - Stored data could contain escape sequences, so a terminal receives only text that the module [`printable`] has
//!   escaped. A pipe or a file receives values and lists unchanged.
//! - A broken pipe (`| head`, `| grep -q`) is not a failure, and is not reported.

use std::io::{self, BufWriter, ErrorKind, IsTerminal, Write};
use std::time::Duration;

use raftmap::admin::printable;
pub(crate) use raftmap::lines::insert_bytes_field;
use serde_json::{Map, Value};

use super::stderr;

/// Part of the line that `serve` prints once its log is open. `torture` looks for this text in the output of its nodes.
pub(crate) const SERVE_LISTENING_MESSAGE: &str = "listens on";

/// The delay before retrying a write that would block.
const OUTPUT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputStyle {
    /// Text for people.
    Human,
    /// One JSON object on one line.
    Json,
}

impl OutputStyle {
    /// Prints a result: the text from `human` or the object from `json`. Only the closure for this style is called.
    pub(crate) fn print(
        self,
        human: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        match self {
            Self::Human => print_line(&human()),
            Self::Json => print_line(&json().to_string()),
        }
    }
}

/// Prints `text` and a newline, with control characters escaped. An empty text prints nothing.
pub(crate) fn print_line(text: &str) -> io::Result<()> {
    if text.is_empty() {
        return Ok(());
    }
    write_to_stdout(&[printable::escape_controls(text).as_bytes(), b"\n"])
}

/// Prints bytes unchanged, or escaped if stdout is a terminal.
pub(crate) fn print_bytes(bytes: &[u8]) -> io::Result<()> {
    write_to_stdout(&[bytes])
}

/// Writes `parts` one after another and flushes stdout. A broken pipe counts as success.
fn write_to_stdout(parts: &[&[u8]]) -> io::Result<()> {
    let mut out = stdout();
    let written = parts.iter().try_for_each(|part| out.write_all(part));
    match written.and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Locks stdout and returns a writer for it. Flushes stderr first, so that earlier messages appear before the result.
pub(crate) fn stdout() -> TerminalEscapingStdout {
    stderr::flush_stderr();
    let out = io::stdout().lock();
    TerminalEscapingStdout { is_terminal: out.is_terminal(), out: RetryingWriter(out) }
}

/// The locked stdout, through which all results pass. If stdout is a terminal, each write is escaped by itself, so a
/// write must not end in the middle of a UTF-8 character.
pub(crate) struct TerminalEscapingStdout {
    out: RetryingWriter<io::StdoutLock<'static>>,
    is_terminal: bool,
}

impl Write for TerminalEscapingStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }

        self.out.write_all(printable::escape_bytes(bytes).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// How the items of a [`ListPrinter`] are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListOutputStyle {
    /// One human-readable line per item.
    Human,
    /// An array within a single JSON object.
    Json,
    /// One JSON object per line.
    JsonLines,
}

impl From<OutputStyle> for ListOutputStyle {
    fn from(style: OutputStyle) -> Self {
        match style {
            OutputStyle::Human => Self::Human,
            OutputStyle::Json => Self::Json,
        }
    }
}

/// Streams items to stdout, because the whole list may not fit in memory.
pub(crate) struct ListPrinter {
    out: BufWriter<TerminalEscapingStdout>,
    style: ListOutputStyle,
    /// The start of the JSON object, up to the array's opening bracket. It is written with the first element, and is
    /// `None` from then on. So a command that fails before its first item prints only its error object.
    json_opening: Option<String>,
}

impl ListPrinter {
    /// Locks stdout and begins a list. `name` is the array's key in the JSON object.
    pub(crate) fn new(style: ListOutputStyle, name: &str) -> Self {
        Self { out: BufWriter::new(stdout()), style, json_opening: Some(format!("{{\"{name}\":[")) }
    }

    /// Prints an item: the text from `human` or the object from `json`. Only the closure for the list's style is
    /// called.
    pub(crate) fn push(
        &mut self,
        human: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        match self.style {
            ListOutputStyle::Human => writeln!(self.out, "{}", human()),
            ListOutputStyle::JsonLines => writeln!(self.out, "{}", json()),
            ListOutputStyle::Json => {
                let opening = self.json_opening.take();
                let before = opening.as_deref().unwrap_or(",");
                write!(self.out, "{before}{}", json())
            }
        }
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Completes the list and flushes it. In the style `Json`, `fields` follow the array in the enclosing object.
    pub(crate) fn end(mut self, fields: &[(&str, Value)]) -> io::Result<()> {
        if self.style == ListOutputStyle::Json {
            // An empty list has not written its opening yet.
            let before = self.json_opening.as_deref().unwrap_or("");
            write!(self.out, "{before}]")?;
            fields.iter().try_for_each(|(name, value)| write!(self.out, ",\"{name}\":{value}"))?;
            writeln!(self.out, "}}")?;
        }
        self.out.flush()
    }

    /// Abandons an incomplete list after a failure. Ends the line of an unfinished JSON array, so that the error object
    /// starts on a new line.
    pub(crate) fn abandon(mut self) {
        if self.style == ListOutputStyle::Json && self.json_opening.is_none() {
            // The caller reports the original failure anyway.
            let _ignored = writeln!(self.out);
        }
    }
}

/// Prints an informational line to stderr without blocking.
pub(crate) fn print_note(text: &str) {
    stderr::queue_stderr_message(text, false);
}

/// A writer that retries on `WouldBlock`. That error can occur on stdout and stderr, because another process may have
/// made a shared pipe or terminal non-blocking.
pub(crate) struct RetryingWriter<W>(pub(crate) W);

impl<W> RetryingWriter<W> {
    /// Calls `act` on the inner writer until the result is anything but `WouldBlock`.
    fn retry<T>(&mut self, mut act: impl FnMut(&mut W) -> io::Result<T>) -> io::Result<T> {
        loop {
            match act(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(OUTPUT_RETRY_DELAY),
                done => return done,
            }
        }
    }
}

impl<W: Write> Write for RetryingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|out| out.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(W::flush)
    }
}

/// Returns a JSON object that holds `key` in the field `key`, or in `key_base64` if it is not UTF-8.
pub(crate) fn json_object_with_key(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes_field(&mut object, "key", key);
    object
}

/// Formats bytes on one line. Control characters and invalid UTF-8 get escapes that `printf %b` in bash and zsh decodes.
pub(crate) fn escape_for_terminal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                printable if !printable.is_control() => text.push(printable),
                control => push_hex_escapes(control.encode_utf8(&mut [0; 4]).as_bytes(), &mut text),
            }
        }
        push_hex_escapes(chunk.invalid(), &mut text);
    }
    text
}

/// Appends each byte to `text` as an escape of the form `\xNN`.
fn push_hex_escapes(bytes: &[u8], text: &mut String) {
    text.extend(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
}

/// Formats `rows` as a text table below the column titles in `heading`. The first `left` columns are left-aligned, and
/// the others right-aligned.
pub(crate) fn format_text_table(heading: &[&str], rows: &[Vec<String>], left: usize) -> String {
    let mut table: Vec<Vec<String>> = vec![heading.iter().map(|title| (*title).to_owned()).collect()];
    for row in rows {
        table.push(row.iter().map(|cell| printable::escape_to_one_line(cell).into_owned()).collect());
    }

    // Each column is as wide as its widest cell, including the title.
    let mut widths = vec![0_usize; heading.len()];
    for row in &table {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let lines: Vec<String> = table.iter().map(|row| align_row(row, &widths, left)).collect();
    lines.join("\n")
}

/// Pads each cell of a row to its column's width, and joins the cells. The first `left` cells are left-aligned.
fn align_row(row: &[String], widths: &[usize], left: usize) -> String {
    let cells = row.iter().zip(widths).enumerate().map(|(column, (cell, width))| {
        let width = *width;
        if column < left { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
    });
    cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_is_not_utf_8_is_printed_as_base64_in_json() {
        let mut object = json_object_with_key(b"color");
        insert_bytes_field(&mut object, "value", &[0xff, 0x00, b'a']);
        assert_eq!(Value::from(object).to_string(), r#"{"key":"color","value_base64":"/wBh"}"#);
    }

    #[test]
    fn control_characters_and_invalid_utf_8_are_escaped() {
        assert_eq!(escape_for_terminal("grün".as_bytes()), "grün");
        assert_eq!(escape_for_terminal(b"a\tb\nc\\d\x1b[1m"), "a\\tb\\nc\\\\d\\x1b[1m");
        assert_eq!(escape_for_terminal(b"\xff\xfeok\0"), "\\xff\\xfeok\\x00");
        assert_eq!(escape_for_terminal("\u{85}\r".as_bytes()), "\\xc2\\x85\\r");
    }

    #[test]
    fn table_columns_are_padded_to_their_widest_cell() {
        let rows =
            vec![vec!["1".into(), "leader".into(), "1200".into()], vec!["2".into(), "-".into(), "7".into()]];
        let expected = "id  role    last\n1   leader  1200\n2   -          7";
        assert_eq!(format_text_table(&["id", "role", "last"], &rows, 2), expected);
        assert_eq!(
            format_text_table(&["a", "b"], &[vec!["\n".into(), "c".into()]], 2),
            "a       b\n\\u000a  c"
        );
    }
}
