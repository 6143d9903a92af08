//! Reads `.env` files, in the grammar that Docker Compose, python-dotenv and Node's dotenv have in common.
//!
//! The format has no specification, and nothing in a file says which of these *three readers* it was written for. A
//! line on which they differ is therefore refused as a [`DotenvAmbiguity`], with advice on how to rewrite it.
//! `tests/external/imports` compares this module with all three. These are some of the differences:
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
//!
//! [`read_dotenv_pairs`] takes each assignment through three steps: [`split_assignment`] finds the key, further lines
//! are appended while a quote is open, and [`parse_value`] decodes the value. Throughout this module, `written` is a
//! value as the file spells it, with its quotes and comment, and `meant` is the value that the author probably
//! intended.

use std::io::BufRead;

use raftmap::lines::pairs::ImportedPair;

use super::formats::{ImportFileSummary, PairSink};
use super::text::RecordLineReader;

/// The white space that all three readers skip after `export` and around `=`.
const DOTENV_BLANKS: [char; 5] = [' ', '\t', '\u{b}', '\u{c}', '\u{a0}'];
/// The characters that end a line for at least one of the three readers.
const DOTENV_LINE_ENDS: [char; 4] = ['\n', '\r', '\u{2028}', '\u{2029}'];
const DOTENV_QUOTES: [char; 2] = ['\'', '"'];
/// The advice for a pair that no line of a `.env` file expresses.
const DOTENV_USE_OTHER_FORMAT_ADVICE: &str = "import this pair from CSV or JSON";

/// Returns whether `line`, a file's first line that is neither empty nor a comment, is meant as an assignment.
/// Punctuation before the `=` suggests another format.
pub(super) fn looks_like_dotenv_assignment(line: &str) -> bool {
    line.split_once('=').is_some_and(|(name, _)| !name.contains([',', ';', '|', '"', ':', '<']))
}

/// Returns whether `line` is an assignment in which all three readers find the same key and value.
pub(super) fn is_unambiguous_dotenv_assignment(line: &str) -> bool {
    let Ok(Some((_, written))) = split_assignment(line) else { return false };
    parse_value(written).is_ok()
}

/// Reads a `.env` file from `input`, and passes each of its pairs to `sink`.
///
/// `is_guessed` means that only its `KEY=VALUE` lines suggest the format, so the file may also be Java properties, TOML
/// or INI. A line with escapes, quotes or a comment, which those formats read differently, is then refused.
pub(super) fn read_dotenv_pairs(
    input: impl BufRead,
    is_guessed: bool,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    let mut lines = RecordLineReader::new(input);
    let mut text = String::new();

    while let Some(line) = lines.start_record(&mut text)? {
        let refused = |doubt: DotenvAmbiguity| format!("line {line}: {}", doubt.to_text());
        let Some((key, rest)) = split_assignment(&text).map_err(refused)? else { continue };
        let key = key.into();

        // A quoted value may span lines, so read on until its quote is closed.
        let start = text.len() - rest.len();
        if let Some(quote) = opening_quote(rest) {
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
        // Java would keep the quotes and comments that were removed here, and INI starts a comment at ` ;`.
        let differs_elsewhere = value != written.trim_end_matches(['\r', '\n']) || value.contains(" ;");
        if is_guessed && differs_elsewhere {
            return Err(format!(
                "line {line}: has quotes, a comment or blanks at its end, which .env files, Java properties and INI read \
                 differently: name the format with --format env or --format properties, or convert INI or TOML to a JSON object"
            ));
        }
        sink(ImportedPair { line, key, value: value.into(), ttl: None, until: None, version: 0 })?;
    }

    Ok(ImportFileSummary::default())
}

/// Returns the quote with which the value `written` begins, if any.
fn opening_quote(written: &str) -> Option<char> {
    written.chars().next().filter(|first| DOTENV_QUOTES.contains(first))
}

/// Returns whether `written`, a value with its quotes, has a backslash that TOML or Java properties may read
/// differently. TOML agrees with a `.env` file on single quotes, and on `\n` and `\r` in double quotes.
fn has_foreign_escape(written: &str) -> bool {
    let mut escaped = written.match_indices('\\').map(|(at, _)| &written[at + 1..]);
    match written.chars().next() {
        Some('\'') => false,
        Some('"') => escaped.any(|rest| !rest.starts_with(['n', 'r'])),
        _ => escaped.next().is_some(),
    }
}

/// A construct on which the three readers disagree. A variant's `String` is the value that the author probably meant,
/// from which the advice is chosen.
enum DotenvAmbiguity {
    /// A line that is neither an assignment nor a comment.
    NoEqualsSign,
    /// `KEY: VALUE`.
    Colon,
    /// A key that is empty or has unusual characters.
    Name,
    /// A byte order mark after the first line.
    ByteOrderMark,
    /// A character inside a line that some readers take for a line end.
    LineEnd,
    CarriageReturnInQuotes,
    /// A `#` in an unquoted value, without a space before it.
    Hash(String),
    /// A `$` that some readers expand.
    Dollar(String),
    /// A backslash between quotes that only some readers take for an escape.
    Backslash(String),
    /// A value that starts with a backtick, which some readers take for a quote.
    Backtick(String),
    /// A character at either end of an unquoted value that only some readers trim.
    Space(String),
    /// Text after the closing quote.
    AfterQuote(String),
}

impl DotenvAmbiguity {
    /// Returns the error message, with advice on rewriting the line. It never quotes the value, because these files
    /// hold passwords, and messages end up in logs.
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

/// Returns advice on how to write the value `meant` so that all three readers agree on it. A way of quoting is
/// recommended only if parsing it gives `meant` back.
fn quoting_advice(meant: &str) -> &'static str {
    let ways = [
        (format!("'{meant}'"), "put the value in single quotes"),
        (meant.to_owned(), "write the value without quotes"),
        (format!("\"{}\"", meant.replace('\r', "\\r")), "put the value in double quotes"),
    ];

    for (written, advice) in ways {
        if parse_value(&written).is_ok_and(|read| read == meant) {
            return advice;
        }
    }
    DOTENV_USE_OTHER_FORMAT_ADVICE
}

/// Splits a line into its key, and the text from the value's first character on. Returns `None` for an empty line or a
/// comment.
fn split_assignment(line: &str) -> Result<Option<(&str, &str)>, DotenvAmbiguity> {
    let line = line.trim_start_matches(is_space);
    if is_comment_or_empty(line)? {
        return Ok(None);
    }
    if line.starts_with('\u{feff}') {
        return Err(DotenvAmbiguity::ByteOrderMark);
    }

    let line = match line.strip_prefix("export") {
        Some(rest) if rest.starts_with([' ', '\t']) => rest.trim_start_matches(DOTENV_BLANKS),
        _ => line,
    };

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

/// Returns whether all three readers skip `char` at the start of a line, and after a value. U+0085 (next line) is white
/// space for Rust, but not for all of them.
fn is_space(char: char) -> bool {
    char.is_whitespace() && char != '\u{85}' && !DOTENV_LINE_ENDS.contains(&char)
}

/// Returns whether `text`, the rest of a line, is empty or a comment. Fails for a comment that some readers would end
/// early.
fn is_comment_or_empty(text: &str) -> Result<bool, DotenvAmbiguity> {
    let text = text.trim_end_matches(['\r', '\n']);
    if text.starts_with('#') { strip_line_end(text).map(|_| true) } else { Ok(text.is_empty()) }
}

/// Returns `text` without its line end. Fails if another character in `text` ends the line for some reader.
fn strip_line_end(text: &str) -> Result<&str, DotenvAmbiguity> {
    let text = text.trim_end_matches(['\r', '\n']);
    if text.contains(DOTENV_LINE_ENDS) { Err(DotenvAmbiguity::LineEnd) } else { Ok(text) }
}

/// Decodes a value. `text` reaches from the value's first character to the end of its last line.
fn parse_value(text: &str) -> Result<String, DotenvAmbiguity> {
    let Some(quote) = opening_quote(text) else {
        return parse_unquoted(strip_line_end(text)?);
    };

    let text_after_quote = || DotenvAmbiguity::AfterQuote(text.trim_end().to_owned());
    let (inside, after) = text[1..].split_once(quote).ok_or_else(text_after_quote)?;

    // The quote that was found is escaped, so the author probably meant the value to reach the last quote.
    if inside.ends_with('\\') {
        let (inside, _) = text[1..].rsplit_once(quote).ok_or_else(text_after_quote)?;
        return Err(DotenvAmbiguity::Backslash(without_escapes(inside, quote)));
    }

    if !is_comment_or_empty(after.trim_start_matches(is_space))? {
        return Err(text_after_quote());
    }
    if inside.contains('\r') {
        return Err(DotenvAmbiguity::CarriageReturnInQuotes);
    }

    if quote == '"' { parse_double_quoted(inside) } else { parse_single_quoted(inside) }
}

/// Decodes a value without quotes, which ends at a comment or at the end of the line.
fn parse_unquoted(text: &str) -> Result<String, DotenvAmbiguity> {
    let uncommented = text.split_once(" #").map_or(text, |(value, _)| value);
    let value = uncommented.trim_end_matches(is_space);
    // These are the characters that at least one reader trims: white space, ASCII separators and the byte order mark.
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

/// Decodes the text between single quotes. It is literal, except that python-dotenv unescapes `\\` and expands
/// `${NAME}`.
fn parse_single_quoted(inside: &str) -> Result<String, DotenvAmbiguity> {
    if inside.contains("\\\\") {
        Err(DotenvAmbiguity::Backslash(inside.into()))
    } else if inside.split_once("${").is_some_and(|(_, rest)| rest.contains('}')) {
        Err(DotenvAmbiguity::Dollar(inside.into()))
    } else {
        Ok(inside.into())
    }
}

/// Decodes the text between double quotes. `\n` and `\r` are the only escapes that all three readers know. A backslash
/// that none of them takes for an escape is kept.
fn parse_double_quoted(inside: &str) -> Result<String, DotenvAmbiguity> {
    let mut escaped = inside.match_indices('\\').map(|(at, _)| &inside[at + 1..]);
    // At least one reader takes each of these for an escape, and at least one does not.
    if escaped.any(|rest| rest.starts_with(['\\', '\'', '$', '0', 'a', 'b', 'f', 't', 'v'])) {
        return Err(DotenvAmbiguity::Backslash(without_escapes(inside, '"')));
    }

    let value = inside.replace("\\n", "\n").replace("\\r", "\r");
    if has_variable_expansion(&value) { Err(DotenvAmbiguity::Dollar(value)) } else { Ok(value) }
}

/// Returns whether Compose would expand a variable in `text`. Compose matches names ignoring case, so the long s
/// (U+017F) and the Kelvin sign (U+212A) count as letters too.
fn has_variable_expansion(text: &str) -> bool {
    let begins_variable = |char: char| char.is_ascii_alphabetic() || "_{$\u{17f}\u{212a}".contains(char);
    text.match_indices('$').any(|(at, _)| text[at + 1..].starts_with(begins_variable))
}

/// Returns what a user of a shell would mean by `inside`, the text between two `quote` characters. Only the choice of
/// advice depends on the result.
fn without_escapes(inside: &str, quote: char) -> String {
    inside.replace(&format!("\\{quote}"), &quote.to_string()).replace("\\$", "$").replace("\\\\", "\\")
}
