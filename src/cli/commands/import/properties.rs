//! Java's `.properties` files, without their escapes. They look like `.env` files, but quotes, `#` and `$` are part of a value.

use std::io::BufRead;

use raftmap::lines::pairs::Pair;

use super::formats::Sink;
use super::text::Lines;

const BLANKS: [char; 3] = [' ', '\t', '\u{c}'];
const SEPARATORS: [char; 2] = ['=', ':'];

/// Returns the number of lines.
pub(super) fn read(input: impl BufRead, sink: Sink<'_>) -> Result<usize, String> {
    let (mut lines, mut text) = (Lines::new(input), String::new());
    while let Some(line) = lines.start(&mut text)? {
        let text = text.trim_start_matches(BLANKS).trim_end_matches(['\r', '\n']);
        if text.contains(['\r', '\0', '\u{feff}']) {
            return Err(format!(
                "line {line}: has a carriage return, NUL or byte order mark inside: save the file as UTF-8 with LF or CRLF line ends"
            ));
        }
        if text.is_empty() || text.starts_with(['#', '!']) {
            continue;
        }
        if text.contains('\\') {
            return Err(format!(
                "line {line}: has a backslash, and Java's escapes are not supported: write what it stands for, or import this \
                 pair from CSV or JSON"
            ));
        }
        let end = text.find(|char| BLANKS.contains(&char) || SEPARATORS.contains(&char));
        let (key, rest) = text.split_at(end.unwrap_or(text.len()));
        let value = rest.trim_start_matches(BLANKS).strip_prefix(SEPARATORS);
        let value = value.ok_or_else(|| format!("line {line}: has no `=` or `:` after its first word"))?;
        let value = value.trim_start_matches(BLANKS).into();
        sink(Pair { line, key: key.into(), value, ttl: None, version: 0 })?;
    }
    Ok(lines.count())
}
