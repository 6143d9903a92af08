//! Reads Java's `.properties` files, as `Properties.load` does.
//!
//! These files look like `.env` files, but quotes, `#` and `$` are part of a value, and a backslash always escapes.
//! Each pair is read in three steps: join the lines that a final backslash continues, split the result at the first
//! unescaped separator or blank, and decode the escapes in both parts.
//!
//! The reader refuses only text that Java's own writer never produces, and that Java would read against its author's
//! intent. In `C:\temp`, for example, Java reads a tab, and in `\d` it drops the backslash.
//!
//! The crate `java-properties` does not serve here: it refuses the surrogate pairs that Java writes, and replaces
//! malformed text with U+FFFD.

use std::io::BufRead;
use std::str::Chars;

use raftmap::lines::pairs::ImportedPair;

use super::formats::{ImportFileSummary, PairSink};
use super::text::RecordLineReader;

/// The characters that Java takes for white space.
const PROPERTIES_BLANKS: [char; 3] = [' ', '\t', '\u{c}'];
/// The characters that may stand between a key and its value.
const PROPERTIES_KEY_SEPARATORS: [char; 2] = ['=', ':'];

/// Reads a properties file from `input`, and passes each of its pairs to `sink`.
pub(super) fn read_java_properties(
    input: impl BufRead,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    // Java's writer escapes everything but ASCII in pairs, but writes comments in Latin-1.
    let mut lines = RecordLineReader::new(input).with_comments_in_any_encoding(b"#!");
    let mut first_unlike_env = None;
    let mut first_without_separator = None;

    while let Some((line, text)) = read_logical_line(&mut lines)? {
        let (key, rest) = split_after_key(&text);
        let rest = rest.trim_start_matches(PROPERTIES_BLANKS);
        let value = match rest.strip_prefix(PROPERTIES_KEY_SEPARATORS) {
            Some(value) => value,
            None => {
                first_without_separator.get_or_insert(line);
                rest
            }
        };
        let value = value.trim_start_matches(PROPERTIES_BLANKS);

        // Java keeps these characters in the value, which surprises an author who had `.env` files in mind.
        if value.starts_with(['"', '\'']) || value.contains(" #") || value.ends_with(PROPERTIES_BLANKS) {
            first_unlike_env.get_or_insert(line);
        }

        let unescaped = |text| unescape(text).map_err(|why| format!("line {line}: {why}"));
        sink(ImportedPair {
            line,
            key: unescaped(key)?.into(),
            value: unescaped(value)?.into(),
            ttl: None,
            until: None,
            version: 0,
        })?;
    }

    let notes = [
        first_unlike_env.map(|line| {
            format!("quotes, ` #` and blanks at the end stay in a value, as in Java, first in line {line}; --format env removes them")
        }),
        first_without_separator
            .map(|line| format!("without `=` or `:` the first word is the key, as in Java, first in line {line}")),
    ];
    Ok(ImportFileSummary { index: 0, notes: notes.into_iter().flatten().collect() })
}

/// Returns whether `text` begins with the comment that `Properties.store` writes, such as
/// `#Mon Jan 01 12:00:00 UTC 2024`. The date is recognized by the lengths of its words.
pub(super) fn has_java_date(text: &str) -> bool {
    let is_date = |comment: &str| {
        let lengths: Vec<usize> = comment.split(' ').map(str::len).collect();
        matches!(lengths[..], [4, 3, 2, 8, _, 4]) && comment.matches(':').count() >= 2
    };
    text.lines().take_while(|line| line.starts_with('#')).any(is_date)
}

/// Reads the next line that is neither empty nor a comment, and joins it with the lines that continue it. Returns the
/// number of its first line and its text, or `None` at the end of the input.
fn read_logical_line(lines: &mut RecordLineReader<impl BufRead>) -> Result<Option<(usize, String)>, String> {
    let mut record = String::new();
    while let Some(line) = lines.start_record(&mut record)? {
        let mut text = trim_line(&record, line)?.to_owned();
        if text.starts_with(['#', '!']) {
            continue;
        }

        // An odd number of backslashes at the end continues the line. An even number are escaped backslashes.
        while trailing_backslashes(&text) % 2 == 1 {
            text.pop();
            let start = record.len();
            lines.append_line(&mut record)?;
            text.push_str(trim_line(&record[start..], lines.line_count())?);
        }

        if !text.is_empty() {
            return Ok(Some((line, text)));
        }
    }
    Ok(None)
}

fn trailing_backslashes(text: &str) -> usize {
    text.len() - text.trim_end_matches('\\').len()
}

/// Returns `text`, which is line number `line`, without its leading blanks and its line end. Refuses characters that
/// indicate a wrong encoding.
fn trim_line(text: &str, line: usize) -> Result<&str, String> {
    let text = text.trim_start_matches(PROPERTIES_BLANKS).trim_end_matches(['\r', '\n']);
    match text.contains(['\r', '\0', '\u{feff}']) {
        true => Err(format!(
            "line {line}: has a carriage return, NUL or byte order mark inside: save the file as UTF-8 with LF or CRLF line ends"
        )),
        false => Ok(text),
    }
}

/// Splits `text` before its first unescaped blank or separator, into the key and the rest.
fn split_after_key(text: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = text.find(|char| {
        let ends_key =
            !is_escaped && (PROPERTIES_BLANKS.contains(&char) || PROPERTIES_KEY_SEPARATORS.contains(&char));
        is_escaped = !is_escaped && char == '\\';
        ends_key
    });
    text.split_at(end.unwrap_or(text.len()))
}

/// Decodes the escapes in a key or a value.
fn unescape(text: &str) -> Result<String, &'static str> {
    if let [drive, b':', b'\\', next, ..] = text.as_bytes()
        && drive.is_ascii_alphabetic()
        && next.is_ascii_alphanumeric()
    {
        return Err(
            "has a backslash after a drive letter, which Java takes for an escape: double each backslash of the path",
        );
    }

    // Collect UTF-16, because a `\u` escape is one code unit, and two of them may form one character.
    let mut chars = text.chars();
    let mut units = Vec::new();
    while let Some(char) = chars.next() {
        let escaped = if char == '\\' { chars.next() } else { None };
        let char = match escaped {
            None => char,
            Some('u') => {
                units.push(read_code_unit(&mut chars).ok_or("has a `\\u` without four hexadecimal digits")?);
                continue;
            }
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\u{c}',
            Some(other) if other.is_alphanumeric() => {
                return Err("has a backslash that Java would drop: remove it, or double it to keep it");
            }
            Some(other) => other,
        };
        units.extend_from_slice(char.encode_utf16(&mut [0; 2]));
    }

    String::from_utf16(&units).map_err(|_| "has half of a surrogate pair, which is no character")
}

/// Reads the four hexadecimal digits of a `\u` escape.
fn read_code_unit(chars: &mut Chars<'_>) -> Option<u16> {
    (0..4).try_fold(0, |unit, _| Some(unit << 4 | chars.next()?.to_digit(16)? as u16))
}
