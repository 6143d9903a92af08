//! What goes to standard output: words for people, or with `--json` one object on one line, the last thing
//! printed. Everything else goes to standard error.
//!
//! Keys and values are bytes. In JSON, bytes that are UTF-8 stand under their name (`"value"`), others as
//! base64 under the name with `_base64` behind it (`"value_base64"`). In tables for people, what would break
//! a line is escaped.
//!
//! Whoever closes the pipe has read enough (`| head`, `| grep -q`): that is no failure, and nothing is said
//! about it.

use std::borrow::Cow;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::time::Duration;

pub(crate) use raftmap::lines::insert_bytes;
use serde_json::{Map, Value};

use super::stderr;

/// Between two tries to write where there is no room.
const ROOM_PAUSE: Duration = Duration::from_millis(5);

/// Where results go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// For people.
    Human,
    /// One object on one line.
    Json,
}

impl Style {
    /// Prints a result in this style. Only the chosen one is made.
    pub(crate) fn print(
        self,
        human: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        match self {
            Self::Human => line(&human()),
            Self::Json => line(&json().to_string()),
        }
    }
}

/// Prints a line; an empty text prints nothing.
pub(crate) fn line(text: &str) -> io::Result<()> {
    if text.is_empty() {
        return Ok(());
    }
    print(&[printable(text).as_bytes(), b"\n"])
}

/// Prints bytes as they are.
pub(crate) fn bytes(bytes: &[u8]) -> io::Result<()> {
    print(&[bytes])
}

fn print(parts: &[&[u8]]) -> io::Result<()> {
    let mut out = stdout();
    let mut printed = parts.iter().try_for_each(|part| out.write_all(part));
    printed = printed.and_then(|()| out.flush());
    printed.or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Standard output, behind everything that was said before.
pub(crate) fn stdout() -> Patient<io::StdoutLock<'static>> {
    stderr::flush();
    Patient(io::stdout().lock())
}

/// What one of many things is printed as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListStyle {
    /// A line for people.
    Human,
    /// An element of an array in the one object.
    Json,
    /// An object on a line of its own.
    JsonLines,
}

impl From<Style> for ListStyle {
    fn from(style: Style) -> Self {
        match style {
            Style::Human => Self::Human,
            Style::Json => Self::Json,
        }
    }
}

/// Things that are printed as they are found: all of them may be more than memory holds.
pub(crate) struct List {
    out: BufWriter<Patient<io::StdoutLock<'static>>>,
    style: ListStyle,
    /// What stands before the next element, where they are those of an array.
    before: String,
}

impl List {
    /// An empty list; `name` is the array's.
    pub(crate) fn new(style: ListStyle, name: &str) -> Self {
        Self { out: BufWriter::new(stdout()), style, before: format!("{{\"{name}\":[") }
    }

    /// Prints one more. Only the chosen form is made.
    pub(crate) fn push(
        &mut self,
        human: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        match self.style {
            ListStyle::Human => writeln!(self.out, "{}", human()),
            ListStyle::JsonLines => writeln!(self.out, "{}", json()),
            ListStyle::Json => {
                let before = std::mem::replace(&mut self.before, ",".into());
                write!(self.out, "{before}{}", json())
            }
        }
    }

    /// Lets the reader have what was printed so far.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// The list is whole. The object has these fields besides.
    pub(crate) fn end(mut self, fields: &[(&str, Value)]) -> io::Result<()> {
        if self.style == ListStyle::Json {
            let before = if self.before == "," { "" } else { &self.before };
            write!(self.out, "{before}]")?;
            fields.iter().try_for_each(|(name, value)| write!(self.out, ",\"{name}\":{value}"))?;
            writeln!(self.out, "}}")?;
        }
        self.out.flush()
    }

    /// It is not, and never will be: what is said about that has a line of its own.
    pub(crate) fn break_off(mut self) {
        if self.style == ListStyle::Json && self.before == "," {
            // The failure that led here is told anyway.
            let _told = writeln!(self.out);
        }
    }
}

/// Prints to standard error, without waiting for it.
pub(crate) fn note(text: &str) {
    stderr::say(format!("{}\n", printable(text)).as_bytes());
}

/// Text that cannot command a terminal, whatever of a user's is in it. The escapes are those of JSON, so an object stays equal.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    let commands = |character: char| character.is_control() && !matches!(character, '\n' | '\t');
    if !text.contains(commands) {
        return text.into();
    }
    let escaped = |character: char| match commands(character) {
        true => format!("\\u{:04x}", u32::from(character)),
        false => character.into(),
    };
    text.chars().map(escaped).collect::<String>().into()
}

/// Waits for room also where another process has set the pipe or terminal that it shares with us not to wait.
pub(crate) struct Patient<W>(pub(crate) W);

impl<W> Patient<W> {
    fn wait<T>(&mut self, mut act: impl FnMut(&mut W) -> io::Result<T>) -> io::Result<T> {
        loop {
            match act(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(ROOM_PAUSE),
                done => return done,
            }
        }
    }
}

impl<W: Write> Write for Patient<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait(|out| out.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait(W::flush)
    }
}

/// A JSON object that begins with a key.
pub(crate) fn keyed(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    object
}

/// Bytes on one line of a terminal: text as it is, control characters and what is not UTF-8 escaped, in the
/// way that `printf %b` of bash and zsh reads back.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                printable if !printable.is_control() => text.push(printable),
                control => escape_each(control.encode_utf8(&mut [0; 4]).as_bytes(), &mut text),
            }
        }
        escape_each(chunk.invalid(), &mut text);
    }
    text
}

fn escape_each(bytes: &[u8], text: &mut String) {
    text.extend(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
}

/// Rows under a heading, columns aligned; the first `left` columns to the left, the others to the right.
pub(crate) fn table(heading: &[&str], rows: &[Vec<String>], left: usize) -> String {
    let widths: Vec<usize> = heading
        .iter()
        .enumerate()
        .map(|(column, title)| {
            let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
            cells.chain([title.chars().count()]).max().unwrap_or(0)
        })
        .collect();
    let heading: Vec<String> = heading.iter().map(|title| (*title).to_owned()).collect();
    let lines: Vec<String> =
        [&heading].into_iter().chain(rows).map(|row| align(row, &widths, left)).collect();
    lines.join("\n")
}

fn align(row: &[String], widths: &[usize], left: usize) -> String {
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
    fn bytes_that_are_no_text_are_given_as_base64() {
        let mut object = keyed(b"color");
        insert_bytes(&mut object, "value", &[0xff, 0x00, b'a']);
        assert_eq!(Value::from(object).to_string(), r#"{"key":"color","value_base64":"/wBh"}"#);
    }

    #[test]
    fn what_would_break_a_line_is_escaped() {
        assert_eq!(escape("grün".as_bytes()), "grün");
        assert_eq!(escape(b"a\tb\nc\\d\x1b[1m"), "a\\tb\\nc\\\\d\\x1b[1m");
        assert_eq!(escape(b"\xff\xfeok\0"), "\\xff\\xfeok\\x00");
        assert_eq!(escape("\u{85}\r".as_bytes()), "\\xc2\\x85\\r");
    }

    #[test]
    fn columns_are_aligned() {
        let rows =
            vec![vec!["1".into(), "leader".into(), "1200".into()], vec!["2".into(), "-".into(), "7".into()]];
        let expected = "id  role    last\n1   leader  1200\n2   -          7";
        assert_eq!(table(&["id", "role", "last"], &rows, 2), expected);
    }
}
