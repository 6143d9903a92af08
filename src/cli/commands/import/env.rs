//! Pairs in a `.env` file: `KEY=VALUE`, with the quotes and comments of a shell.

use std::io::{BufRead, Read};

use raftmap::lines::pairs::Pair;

use super::formats::{RECORD_BYTES_MAX, Sink};

/// Replaces `$` during parsing, to prevent variable expansion. A Unicode noncharacter, so it does not occur in text.
const DOLLAR: &str = "\u{fdd0}";

/// Whether the first line that is neither empty nor a comment is an assignment.
pub(super) fn begins(head: &str) -> bool {
    let first = head.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    let name = first.and_then(|line| line.trim_start_matches("export ").split_once('='));
    name.is_some_and(|(name, _)| {
        name.trim().chars().all(|char| char.is_ascii_alphanumeric() || "_.".contains(char))
    })
}

/// Returns the number of lines.
pub(super) fn read(mut input: impl BufRead, sink: Sink<'_>) -> Result<usize, String> {
    // The assignment so far, and its first line number. An open quote continues it on the next line.
    let (mut text, mut first, mut number) = (String::new(), 1, 0);
    loop {
        let mut line = Vec::new();
        let room = RECORD_BYTES_MAX.saturating_sub(text.len()) as u64;
        input
            .by_ref()
            .take(room)
            .read_until(b'\n', &mut line)
            .map_err(|error| format!("cannot be read: {error}"))?;
        if line.len() as u64 == room {
            return Err(format!(
                "line {first}: is longer than {RECORD_BYTES_MAX} bytes: is a quote not closed?"
            ));
        }
        if line.is_empty() {
            return if text.is_empty() {
                Ok(number)
            } else {
                Err(format!("line {first}: a quote is not closed"))
            };
        }
        number += 1;
        let line = String::from_utf8(line)
            .map_err(|_| format!("line {number}: is not UTF-8: save the file with that encoding"))?;
        if line.trim_end_matches(['\r', '\n']).contains('\r') {
            return Err(format!(
                "line {number}: has a carriage return inside: save the file with LF or CRLF line ends"
            ));
        }
        let may_end = text.is_empty() || line.contains(['"', '\'']);
        text.push_str(line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']));
        text.push('\n');
        if !may_end || is_open(&text) {
            continue;
        }
        if let Some((key, value)) = assignment(&text).map_err(|why| format!("line {first}: {why}"))? {
            sink(Pair { line: first, key: key.into(), value: value.into(), ttl: None, version: 0 })?;
        }
        (text, first) = (String::new(), number + 1);
    }
}

fn parse(text: &str) -> Option<dotenvy::Result<(String, String)>> {
    dotenvy::Iter::new(text.as_bytes()).next()
}

/// Whether `text` would be a valid assignment with a closing quote added.
fn is_open(text: &str) -> bool {
    let closes = |quote| matches!(parse(&format!("{}{quote}", text.replace('$', DOLLAR))), Some(Ok(_)));
    text.contains(['"', '\'']) && matches!(parse(text), Some(Err(_))) && ['"', '\''].into_iter().any(closes)
}

/// `None`: an empty line, or a comment.
fn assignment(text: &str) -> Result<Option<(String, String)>, &'static str> {
    let unclear = "is not a KEY=VALUE line that all tools read alike: put a value with blanks, quotes or backslashes in single quotes";
    let literal = text.replace('$', DOLLAR).replace(&format!("\\{DOLLAR}"), "\\$");
    let Some((key, value)) = parse(&literal).transpose().map_err(|_| unclear)? else { return Ok(None) };
    let value = value.replace(DOLLAR, "$");
    match parse(text) {
        Some(Ok((_, expanded))) if expanded == value => Ok(Some((key, value))),
        Some(_) | None => Err(
            "has a `$`, which some tools expand and others keep: put the value in single quotes, or write what it stands for",
        ),
    }
}
