//! `.env` files, in the grammar that Docker Compose, python-dotenv and Node's dotenv have in common.
//!
//! The format has no specification, and nothing in a file says which of these readers it was written for. So a line on which they
//! differ is refused. `tests/imports` compares this module with all three.
//!
//! | line | Compose | python-dotenv | Node's dotenv |
//! |---|---|---|---|
//! | `A=x#y` | `x#y` | `x#y` | `x` |
//! | `A= # y` | `# y` | empty | empty |
//! | `A=$B` | expanded | `$B` | `$B` |
//! | `A='${B}'` | `${B}` | expanded | `${B}` |
//! | `A="x\"y"` | `x"y` | `x"y` | `x\"y` |
//! | `A='x\\y'` | `x\\y` | `x\y` | `x\\y` |
//! | `A: x` | `x` | ignored | `x` |

use std::io::BufRead;

use raftmap::lines::pairs::ImportedPair;

use super::formats::{ImportFileSummary, PairSink};
use super::text::RecordLineReader;

/// The white space that all three skip after `export` and around `=`.
const DOTENV_BLANKS: [char; 5] = [' ', '\t', '\u{b}', '\u{c}', '\u{a0}'];
/// Each of these ends a line for some of the three.
const DOTENV_LINE_ENDS: [char; 4] = ['\n', '\r', '\u{2028}', '\u{2029}'];
const DOTENV_QUOTES: [char; 2] = ['\'', '"'];
/// The advice for a pair that no line of a `.env` file expresses.
const DOTENV_USE_OTHER_FORMAT_ADVICE: &str = "import this pair from CSV or JSON";

/// Whether `line`, the first that is neither empty nor a comment, is meant as an assignment.
pub(super) fn looks_like_dotenv_assignment(line: &str) -> bool {
    line.split_once('=').is_some_and(|(name, _)| !name.contains([',', ';', '|', '"', ':', '<']))
}

/// Whether all three readers take `line` for one assignment.
pub(super) fn is_unambiguous_dotenv_assignment(line: &str) -> bool {
    split_assignment(line).is_ok_and(|parts| parts.is_some_and(|(_, rest)| parse_value(rest).is_ok()))
}

/// `is_guessed`: the file may as well be Java properties, TOML or INI. A line with escapes that those read otherwise is then
/// refused, and one with quotes or a comment gets a note.
pub(super) fn read_dotenv_pairs(
    input: impl BufRead,
    is_guessed: bool,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    let mut first_unlike_properties = None;
    let mut lines = RecordLineReader::new(input);
    let mut text = String::new();
    while let Some(line) = lines.start_record(&mut text)? {
        let refused = |doubt: DotenvAmbiguity| format!("line {line}: {}", doubt.to_text());
        let Some((key, rest)) = split_assignment(&text).map_err(refused)? else { continue };
        let key = key.into();
        let start = text.len() - rest.len();
        if let Some(quote) = rest.chars().next().filter(|first| DOTENV_QUOTES.contains(first)) {
            let mut searched = start + 1;
            while !text[searched..].contains(quote) {
                searched = text.len();
                if !lines.append_line(&mut text)? {
                    return Err(format!("line {line}: a quote is not closed"));
                }
            }
        }
        let written = &text[start..];
        if is_guessed && has_foreign_escape(written) {
            return Err(format!(
                "line {line}: has a backslash, which .env files, Java properties and TOML read differently: name the format with \
                 --format env or --format properties, or convert TOML to a JSON object"
            ));
        }
        let value = parse_value(written).map_err(refused)?;
        if is_guessed && (value != written.trim_end_matches(['\r', '\n']) || value.contains(" ;")) {
            first_unlike_properties.get_or_insert(line);
        }
        sink(ImportedPair { line, key, value: value.into(), ttl: None, version: 0 })?;
    }
    let note = first_unlike_properties.map(|line| {
        format!("is read as a .env file, and Java properties or INI would have another value in line {line}; --format says which is meant")
    });
    Ok(ImportFileSummary { lines: lines.line_count(), index: 0, notes: note.into_iter().collect() })
}

/// TOML agrees with a `.env` file on single quotes, and on `\n` and `\r` in double quotes.
fn has_foreign_escape(written: &str) -> bool {
    let mut escaped = written.match_indices('\\').map(|(at, _)| &written[at + 1..]);
    match written.chars().next() {
        Some('\'') => false,
        Some('"') => escaped.any(|rest| !rest.starts_with(['n', 'r'])),
        _ => escaped.next().is_some(),
    }
}

/// What the three readers disagree on. A `String` is the value that the author is likely to have meant.
enum DotenvAmbiguity {
    NoEqualsSign,
    Colon,
    Name,
    ByteOrderMark,
    LineEnd,
    CarriageReturnInQuotes,
    Hash(String),
    Dollar(String),
    Backslash(String),
    Backtick(String),
    Space(String),
    AfterQuote(String),
}

impl DotenvAmbiguity {
    /// Quotes no value: these files hold passwords, and messages end up in logs.
    fn to_text(&self) -> String {
        let (what, advice) = match self {
            Self::NoEqualsSign => {
                ("a line without `=`", "write KEY=VALUE, or start a comment with `#`".into())
            }
            Self::Colon => ("`KEY: VALUE`", "write KEY=VALUE".into()),
            Self::Name => (
                "this key",
                format!(
                    "use only ASCII letters, digits, `_`, `.` and `-`, or {DOTENV_USE_OTHER_FORMAT_ADVICE}"
                ),
            ),
            Self::ByteOrderMark => ("a byte order mark after the first line", "remove it".into()),
            Self::LineEnd => (
                "a carriage return or Unicode line separator inside a line",
                "save the file with LF or CRLF line ends".into(),
            ),
            Self::CarriageReturnInQuotes => (
                "a carriage return between quotes",
                "save the file with LF line ends, or write line ends as \\n or \\r\\n in double quotes"
                    .into(),
            ),
            Self::Hash(meant) => (
                "a `#` that does not follow a value and a space",
                format!(
                    "write a comment as KEY=VALUE # … or KEY='' # …; to keep the `#`, {}",
                    quoting_advice(meant)
                ),
            ),
            Self::Dollar(meant) => (
                "expanding this `$`",
                format!("write what the variable stands for; to keep the `$`, {}", quoting_advice(meant)),
            ),
            Self::Backslash(meant) => {
                ("this backslash between quotes", format!("use no escapes, and {}", quoting_advice(meant)))
            }
            Self::Backtick(meant) => (
                "a value that starts with a backtick",
                format!("quote with ' instead; to keep the backtick, {}", quoting_advice(meant)),
            ),
            Self::Space(meant) => (
                "an invisible character at either end of a value",
                format!("remove it; to keep it, {}", quoting_advice(meant)),
            ),
            Self::AfterQuote(meant) => (
                "text after a closing quote",
                format!(
                    "close the quote at the end of the value; to keep the quotes, {}",
                    quoting_advice(meant)
                ),
            ),
        };
        format!("Docker Compose, python-dotenv and Node's dotenv disagree on {what}: {advice}")
    }
}

/// How to write `meant` so that all three read it. Each way is tried before it is recommended.
fn quoting_advice(meant: &str) -> &'static str {
    let ways = [
        (format!("'{meant}'"), "put the value in single quotes"),
        (meant.to_owned(), "write the value without quotes"),
        (format!("\"{}\"", meant.replace('\r', "\\r")), "put the value in double quotes"),
    ];
    let mut working =
        ways.into_iter().filter(|(written, _)| parse_value(written).is_ok_and(|read| read == meant));
    working.next().map_or(DOTENV_USE_OTHER_FORMAT_ADVICE, |(_, advice)| advice)
}

/// Splits a line into its key, and the text from the value's first character on. `None`: an empty line, or a comment.
fn split_assignment(line: &str) -> Result<Option<(&str, &str)>, DotenvAmbiguity> {
    let line = line.trim_start_matches(is_space);
    if is_comment_or_empty(line)? {
        return Ok(None);
    }
    if line.starts_with('\u{feff}') {
        return Err(DotenvAmbiguity::ByteOrderMark);
    }
    let exported = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let line = exported.map_or(line, |rest| rest.trim_start_matches(DOTENV_BLANKS));
    let is_in_key = |char: char| char.is_ascii_alphanumeric() || "_.-".contains(char);
    let (key, rest) = line.split_at(line.find(|char| !is_in_key(char)).unwrap_or(line.len()));
    let rest = rest.trim_start_matches(DOTENV_BLANKS);
    match rest.strip_prefix('=') {
        // JavaScript drops the key `__proto__`.
        Some(_) if key.is_empty() || key == "__proto__" => Err(DotenvAmbiguity::Name),
        Some(value) => Ok(Some((key, value.trim_start_matches(DOTENV_BLANKS)))),
        None if rest.starts_with(": ") => Err(DotenvAmbiguity::Colon),
        None if rest.contains('=') => Err(DotenvAmbiguity::Name),
        None => Err(DotenvAmbiguity::NoEqualsSign),
    }
}

/// The white space that all three skip at the start of a line, and after a value.
fn is_space(char: char) -> bool {
    char.is_whitespace() && char != '\u{85}' && !DOTENV_LINE_ENDS.contains(&char)
}

fn is_comment_or_empty(text: &str) -> Result<bool, DotenvAmbiguity> {
    let text = text.trim_end_matches(['\r', '\n']);
    if text.starts_with('#') { strip_line_end(text).map(|_| true) } else { Ok(text.is_empty()) }
}

/// `text` without its line end.
fn strip_line_end(text: &str) -> Result<&str, DotenvAmbiguity> {
    let text = text.trim_end_matches(['\r', '\n']);
    if text.contains(DOTENV_LINE_ENDS) { Err(DotenvAmbiguity::LineEnd) } else { Ok(text) }
}

/// `text` reaches from the value's first character to the end of its last line.
fn parse_value(text: &str) -> Result<String, DotenvAmbiguity> {
    let Some(quote) = text.chars().next().filter(|first| DOTENV_QUOTES.contains(first)) else {
        return parse_unquoted(strip_line_end(text)?);
    };
    let whole = || DotenvAmbiguity::AfterQuote(text.trim_end().to_owned());
    let (inside, after) = text[1..].split_once(quote).ok_or_else(whole)?;
    if inside.ends_with('\\') {
        let (inside, _) = text[1..].rsplit_once(quote).ok_or_else(whole)?;
        return Err(DotenvAmbiguity::Backslash(without_escapes(inside, quote)));
    }
    if !is_comment_or_empty(after.trim_start_matches(is_space))? {
        return Err(whole());
    }
    if inside.contains('\r') {
        return Err(DotenvAmbiguity::CarriageReturnInQuotes);
    }
    if quote == '"' { parse_double_quoted(inside) } else { parse_single_quoted(inside) }
}

fn parse_unquoted(text: &str) -> Result<String, DotenvAmbiguity> {
    let uncommented = text.split_once(" #").map_or(text, |(value, _)| value);
    let value = uncommented.trim_end_matches(is_space);
    let is_space_to_some =
        |char: char| char.is_whitespace() || matches!(char, '\u{1c}'..='\u{1f}' | '\u{feff}');
    if value.starts_with('`') {
        Err(DotenvAmbiguity::Backtick(value.into()))
    } else if value.contains('#') {
        Err(DotenvAmbiguity::Hash(value.into()))
    } else if has_variable_expansion(value) {
        Err(DotenvAmbiguity::Dollar(value.into()))
    } else if value.starts_with(is_space_to_some) || value.ends_with(is_space_to_some) {
        Err(DotenvAmbiguity::Space(value.into()))
    } else {
        Ok(value.into())
    }
}

fn parse_single_quoted(inside: &str) -> Result<String, DotenvAmbiguity> {
    if inside.contains("\\\\") {
        Err(DotenvAmbiguity::Backslash(inside.into()))
    } else if inside.split_once("${").is_some_and(|(_, rest)| rest.contains('}')) {
        Err(DotenvAmbiguity::Dollar(inside.into()))
    } else {
        Ok(inside.into())
    }
}

/// `\n` and `\r` are the escapes that all three know. A backslash that none of them takes for an escape is kept.
fn parse_double_quoted(inside: &str) -> Result<String, DotenvAmbiguity> {
    let mut escaped = inside.match_indices('\\').map(|(at, _)| &inside[at + 1..]);
    if escaped.any(|rest| rest.starts_with(['\\', '\'', '$', '0', 'a', 'b', 'f', 't', 'v'])) {
        return Err(DotenvAmbiguity::Backslash(without_escapes(inside, '"')));
    }
    let value = inside.replace("\\n", "\n").replace("\\r", "\r");
    if has_variable_expansion(&value) { Err(DotenvAmbiguity::Dollar(value)) } else { Ok(value) }
}

/// Whether Compose expands something in `text`. Its names ignore case, so the long s and the Kelvin sign are letters too.
fn has_variable_expansion(text: &str) -> bool {
    let begins_variable = |char: char| char.is_ascii_alphabetic() || "_{$\u{17f}\u{212a}".contains(char);
    text.match_indices('$').any(|(at, _)| text[at + 1..].starts_with(begins_variable))
}

/// What a shell's user means by `inside`. Only the choice of advice depends on it.
fn without_escapes(inside: &str, quote: char) -> String {
    inside.replace(&format!("\\{quote}"), &quote.to_string()).replace("\\$", "$").replace("\\\\", "\\")
}
