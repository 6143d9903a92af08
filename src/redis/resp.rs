//! Parses the commands that Redis clients send, which have the same form in RESP2 and RESP3.
//!
//! A command is a list of *words*: its name, and then its arguments. It arrives in one of two forms:
//!
//! ```text
//! *2\r\n$3\r\nGET\r\n$5\r\ncolor\r\n    an array: the number of words, then each word after its length
//! GET "color"\r\n                       an inline command, as a person types it
//! ```
//!
//! The input is untrusted, so no memory is allocated for a declared length before its bytes arrive.

use bytes::{Buf, Bytes, BytesMut};

use super::reply::{ErrorReply, not_an_integer_error};

/// The bytes that each word counts for, in addition to its length, so that a limit on bytes also bounds the number of
/// empty words.
pub const ARG_OVERHEAD_BYTES: usize = 32;
/// The longest line: an inline command, or a length header.
const RESP_LINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes of a word that are compared with a keyword, or quoted in an error.
const KEYWORD_BYTES_MAX: usize = 64;

/// A protocol error, after which the rest of the connection's input cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Protocol error: {0}")]
pub struct RespProtocolError(&'static str);

const COMMAND_TOO_LONG_ERROR: RespProtocolError =
    RespProtocolError("the command is too long: a value has 1 MiB at most, a command 4 MiB");

/// An incremental command parser. Input may arrive in arbitrary fragments.
#[derive(Debug, Default)]
pub struct RespParser {
    /// The words of the current command that have been parsed so far.
    args: Vec<Bytes>,
    /// The number of words still missing from the current command.
    missing: usize,
    /// The size of the current command: the overhead of all its declared words, plus the lengths of those in `args`.
    bytes: usize,
}

impl RespParser {
    /// Removes the next command from `input`, and returns its words, of which there is at least one. The words may have
    /// `bytes_max` bytes in total.
    ///
    /// Returns `None` if the command is not complete yet. The parser keeps the words that it has consumed, and the next
    /// call continues with them.
    ///
    /// # Errors
    /// See [`RespProtocolError`].
    pub fn next_command(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Vec<Bytes>>, RespProtocolError> {
        let line_max = RESP_LINE_BYTES_MAX.min(bytes_max);

        // Each iteration consumes one line. An empty command is skipped.
        while self.missing > 0 || self.args.is_empty() {
            let Some(line_end) = input.iter().take(line_max).position(|byte| *byte == b'\n') else {
                if input.len() < line_max {
                    return Ok(None);
                }
                return Err(RespProtocolError("too big inline request"));
            };
            let line = input[..line_end].strip_suffix(b"\r").unwrap_or(&input[..line_end]);
            let mut consumed = line_end + 1;

            match (self.missing, line) {
                (0, [b'*', count @ ..]) => self.begin_array(count, bytes_max)?,
                (0, inline) => {
                    self.args = split_inline_command(inline)
                        .ok_or(RespProtocolError("unbalanced quotes in request"))?
                }
                (_, [b'$', length @ ..]) => {
                    // The length's line stays in the input until the whole word and its CRLF have arrived.
                    let length = self.parse_word_length(length, bytes_max)?;
                    let word_end = consumed + length + b"\r\n".len();
                    let Some(word) = input.get(consumed..word_end) else { return Ok(None) };
                    let word = word
                        .strip_suffix(b"\r\n")
                        .ok_or(RespProtocolError("a word is longer than its length"))?;

                    self.args.push(Bytes::copy_from_slice(word));
                    self.missing -= 1;
                    self.bytes += length;
                    consumed = word_end;
                }
                (_, _) => return Err(RespProtocolError("expected '$'")),
            }

            input.advance(consumed);
        }

        Ok(Some(std::mem::take(&mut self.args)))
    }

    /// Begins a command whose number of words is given by the digits `count`. A negative number counts as 0.
    #[inline]
    fn begin_array(&mut self, count: &[u8], bytes_max: usize) -> Result<(), RespProtocolError> {
        let count = parse_canonical_integer(count).ok_or(RespProtocolError("invalid multibulk length"))?;
        self.missing = usize::try_from(count).unwrap_or(0);

        let overhead = self.missing.saturating_mul(ARG_OVERHEAD_BYTES);
        if overhead > bytes_max {
            return Err(COMMAND_TOO_LONG_ERROR);
        }
        self.bytes = overhead;
        Ok(())
    }

    /// Parses the declared length of a word, and checks that the command stays within `bytes_max` with that word.
    #[inline]
    fn parse_word_length(&self, digits: &[u8], bytes_max: usize) -> Result<usize, RespProtocolError> {
        let length = parse_canonical_integer(digits).and_then(|length| usize::try_from(length).ok());
        let length = length.ok_or(RespProtocolError("invalid bulk length"))?;
        if length > bytes_max.saturating_sub(self.bytes) {
            return Err(COMMAND_TOO_LONG_ERROR);
        }
        Ok(length)
    }
}

/// Splits an inline command into words. Returns `None` if a quote is not closed, or closes before the end of its word.
fn split_inline_command(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut args = Vec::new();
    loop {
        line = line.trim_ascii_start();

        let arg;
        (arg, line) = match line {
            [] => return Some(args),
            [quote @ (b'"' | b'\''), rest @ ..] => read_quoted_arg(*quote, rest)?,
            _ => read_unquoted_arg(line),
        };
        args.push(arg.into());
    }
}

/// Reads a word that does not begin with a quote. Returns the word and the rest of the line.
///
/// The word may end with a quoted part, as in `key="a b"`. Any other quote in the word is an ordinary byte.
fn read_unquoted_arg(line: &[u8]) -> (Vec<u8>, &[u8]) {
    let end = line.iter().position(u8::is_ascii_whitespace).unwrap_or(line.len());
    if let Some(at) = line[..end].iter().position(|byte| b"\"'".contains(byte))
        && let Some((tail, rest)) = read_quoted_arg(line[at], &line[at + 1..])
    {
        return ([&line[..at], &tail].concat(), rest);
    }

    (line[..end].to_vec(), &line[end..])
}

/// Reads a quoted word from `line`, which starts after the opening `quote`. Returns the word and the rest of the line,
/// or `None` if the quote is not closed at the end of a word.
///
/// Double quotes allow escapes such as `\n` and `\x41`. Within single quotes, only the quote itself can be escaped.
fn read_quoted_arg(quote: u8, mut line: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut arg = Vec::new();
    let digit = |byte: &u8| char::from(*byte).to_digit(16);

    loop {
        let byte;
        (byte, line) = match (quote, line) {
            (b'"', [b'\\', b'x', high, low, rest @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                ((digit(high)? * 16 + digit(low)?) as u8, rest)
            }
            (b'"', [b'\\', b'n', rest @ ..]) => (b'\n', rest),
            (b'"', [b'\\', b'r', rest @ ..]) => (b'\r', rest),
            (b'"', [b'\\', b't', rest @ ..]) => (b'\t', rest),
            (b'"', [b'\\', b'a', rest @ ..]) => (0x07, rest),
            (b'"', [b'\\', b'b', rest @ ..]) => (0x08, rest),
            (_, [b'\\', byte, rest @ ..]) if quote == b'"' || *byte == quote => (*byte, rest),
            (_, [byte, rest @ ..]) if *byte == quote => {
                let ends_word = rest.first().is_none_or(u8::is_ascii_whitespace);
                return ends_word.then_some((arg, rest));
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        arg.push(byte);
    }
}

/// Parses a decimal integer in the canonical form that Redis demands: without a plus sign or a leading zero.
pub(super) fn parse_canonical_integer(digits: &[u8]) -> Option<i64> {
    let is_plain = matches!(digits, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if is_plain { str::from_utf8(digits).ok()?.parse().ok() } else { None }
}

/// Parses a command's argument as a canonical integer, or returns Redis's error for it.
pub(super) fn parse_integer_arg(arg: &[u8]) -> Result<i64, ErrorReply> {
    parse_canonical_integer(arg).ok_or_else(not_an_integer_error)
}

/// Returns the first 64 bytes of a client's word in upper case, to compare it with a keyword or to quote it in an
/// error.
pub(super) fn upper_case_arg(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg.get(..KEYWORD_BYTES_MAX).unwrap_or(arg)).to_ascii_uppercase()
}
