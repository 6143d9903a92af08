//! Patterns of keys and channels: `*`, `?`, `[a-c]`, `[^a]` and `\`, over bytes.

use bytes::Bytes;

use super::reply::{ErrorReply, err_reply};

/// The longest pattern. Matching takes up to pattern length times key length steps.
const GLOB_PATTERN_BYTES_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct Glob(Bytes);

impl Glob {
    pub(super) fn new(pattern: &Bytes) -> Result<Self, ErrorReply> {
        match pattern.len() {
            ..=GLOB_PATTERN_BYTES_MAX => Ok(Self(pattern.clone())),
            _ => Err(err_reply(format!("a pattern has {GLOB_PATTERN_BYTES_MAX} bytes at most"))),
        }
    }

    /// The literal prefix of every match.
    pub(super) fn literal_prefix(&self) -> &[u8] {
        self.0.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default()
    }

    pub(super) fn matches(&self, mut text: &[u8]) -> bool {
        // Backtrack only to the latest star, letting it consume one more byte.
        let mut pattern = &self.0[..];
        let mut star = None;
        loop {
            if let [b'*', rest @ ..] = pattern {
                pattern = rest;
                star = Some((rest, text));
                continue;
            }
            let [byte, behind @ ..] = text else { return pattern.is_empty() };
            match (match_glob_byte(pattern, *byte), star) {
                (Some(rest), _) => {
                    pattern = rest;
                    text = behind;
                }
                (None, Some((rest, [_, again @ ..]))) => {
                    pattern = rest;
                    text = again;
                    star = Some((rest, again));
                }
                (None, _) => return false,
            }
        }
    }
}

/// If the pattern's first element matches `byte`, returns the rest of the pattern.
fn match_glob_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (fits, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (is_among, rest) = match_glob_class(rest, byte);
            (!is_among, rest)
        }
        [b'[', rest @ ..] => match_glob_class(rest, byte),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => (*own == byte, rest),
    };
    fits.then_some(rest)
}

fn match_glob_class(mut pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_among = false;
    loop {
        let (one, other, rest) = match pattern {
            [b']', rest @ ..] | rest @ [] => return (is_among, rest),
            [b'\\', own, rest @ ..] => (own, own, rest),
            [one, b'-', other, rest @ ..] => (one, other, rest),
            [own, rest @ ..] => (own, own, rest),
        };
        is_among |= (one.min(other)..=one.max(other)).contains(&&byte);
        pattern = rest;
    }
}
