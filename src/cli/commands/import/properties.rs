//! Java's `.properties` files. They look like `.env` files, but quotes, `#` and `$` are part of a value.

use std::io::BufRead;

use raftmap::lines::pairs::ImportedPair;

use super::formats::{ImportFileSummary, PairSink};
use super::text::RecordLineReader;

const PROPERTIES_BLANKS: [char; 3] = [' ', '\t', '\u{c}'];
const PROPERTIES_KEY_SEPARATORS: [char; 2] = ['=', ':'];

pub(super) fn read_java_properties(
    input: impl BufRead,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    let (mut lines, mut text, mut first_unlike_env) = (RecordLineReader::new(input), String::new(), None);
    while let Some(line) = lines.start_record(&mut text)? {
        let text = text.trim_start_matches(PROPERTIES_BLANKS).trim_end_matches(['\r', '\n']);
        if text.contains(['\r', '\0', '\u{feff}']) {
            return Err(format!(
                "line {line}: has a carriage return, NUL or byte order mark inside: save the file as UTF-8 with LF or CRLF line ends"
            ));
        }
        if text.is_empty() || text.starts_with(['#', '!']) {
            continue;
        }
        let mut is_escaped = false;
        let end = text.find(|char| {
            let ends_key = !is_escaped
                && (PROPERTIES_BLANKS.contains(&char) || PROPERTIES_KEY_SEPARATORS.contains(&char));
            is_escaped = !is_escaped && char == '\\';
            ends_key
        });
        let (key, rest) = text.split_at(end.unwrap_or(text.len()));
        let value = rest.trim_start_matches(PROPERTIES_BLANKS).strip_prefix(PROPERTIES_KEY_SEPARATORS);
        let value = value.ok_or_else(|| format!("line {line}: has no `=` or `:` after its first word"))?;
        let value = value.trim_start_matches(PROPERTIES_BLANKS);
        if value.starts_with(['"', '\'']) || value.contains(" #") || value.ends_with(PROPERTIES_BLANKS) {
            first_unlike_env.get_or_insert(line);
        }
        let (key, value) = unescape_java_property(key).zip(unescape_java_property(value)).ok_or_else(|| {
            format!(
                "line {line}: has a backslash that escapes no backslash, space, `=`, `:`, `#` or `!`: double it, write what it stands \
                 for, or import this pair from CSV or JSON"
            )
        })?;
        sink(ImportedPair { line, key: key.into(), value: value.into(), ttl: None, version: 0 })?;
    }
    let note = first_unlike_env.map(|line| {
        format!("quotes, ` #` and blanks at the end stay in a value, as in Java, first in line {line}; --format env removes them")
    });
    Ok(ImportFileSummary { lines: lines.line_count(), index: 0, notes: note.into_iter().collect() })
}

/// `None` for any other escape: Java reads `C:\temp` with a tab, which its author hardly meant.
fn unescape_java_property(text: &str) -> Option<String> {
    let (mut chars, mut plain) = (text.chars(), String::new());
    while let Some(char) = chars.next() {
        plain.push(if char == '\\' { chars.next().filter(|next| "\\ =:#!".contains(*next))? } else { char });
    }
    Some(plain)
}
