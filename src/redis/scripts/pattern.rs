//! The string patterns of Lua 5.1 (reference manual, 5.4.1), for `string.find`, `match`, `gmatch` and `gsub` in
//! scripts.
//!
//! Lua's own matcher cannot be interrupted and recurses without a bound, so one pattern could occupy a thread for years
//! or overflow its stack. This matcher bounds its recursion, and charges its work to the script's [`ScriptBudget`],
//! which stops it when the script has done too much.
//!
//! The matcher backtracks. Where a pattern offers a choice, as in `a*b`, it tries each option by matching the rest of
//! the pattern recursively. The `match_*` methods share these conventions:
//!
//! - `at` is an offset into the text, counted from 0.
//! - `rest` is the pattern after the current item, and `depth` is the depth of the recursion.
//! - A *class* is a part of the pattern that matches one byte: `a`, `.`, `%d` or `[a-z]`.
//! - The result is the offset at which the match ends, or `None` if there is no match.

use std::ops::Range;

use super::budget::{ScriptBudget, ScriptBudgetExceeded};

/// The deepest recursion of the matcher, as in Lua 5.2.
const LUA_PATTERN_DEPTH_MAX: usize = 200;
/// The most captures in one pattern, as in Lua 5.2.
const LUA_PATTERN_CAPTURES_MAX: usize = 32;
/// How many bytes a plain comparison covers for the cost of one step of the budget.
const COMPARED_BYTES_PER_STEP: u64 = 256;

/// What a pair of parentheses in the pattern has captured.
#[derive(Clone, Debug)]
pub(super) enum LuaPatternCapture {
    /// A capture that began at this offset, and whose `)` has not been reached yet.
    Open(usize),
    /// A finished capture of this range of the text.
    Text(Range<usize>),
    /// The offset that an empty capture, `()`, has recorded.
    Position(usize),
}

/// Why a search has ended without an answer.
pub(super) enum LuaPatternFailure {
    /// The pattern is invalid or too complex. Holds the message that Lua gives.
    Malformed(&'static str),
    /// The script's budget has run out.
    Stopped(ScriptBudgetExceeded),
}

impl From<ScriptBudgetExceeded> for LuaPatternFailure {
    fn from(why: ScriptBudgetExceeded) -> Self {
        Self::Stopped(why)
    }
}

/// Searches one text.
pub(super) struct LuaPatternMatcher<'a> {
    text: &'a [u8],
    budget: &'a ScriptBudget,
    /// The captures of the latest match, in the order of their opening parentheses.
    pub(super) captures: Vec<LuaPatternCapture>,
}

impl<'a> LuaPatternMatcher<'a> {
    pub(super) fn new(text: &'a [u8], budget: &'a ScriptBudget) -> Self {
        Self { text, budget, captures: Vec::new() }
    }

    /// Returns the first occurrence of the literal bytes `needle` at or after the offset `from`.
    pub(super) fn find_plain(
        &self,
        needle: &[u8],
        from: usize,
    ) -> Result<Option<Range<usize>>, LuaPatternFailure> {
        for start in from..=self.text.len() {
            self.budget.spend_steps(1 + needle.len() as u64 / COMPARED_BYTES_PER_STEP)?;
            if self.text[start..].starts_with(needle) {
                return Ok(Some(start..start + needle.len()));
            }
        }
        Ok(None)
    }

    /// Returns the first match of `pattern` at or after the offset `from`.
    pub(super) fn find(
        &mut self,
        pattern: &[u8],
        from: usize,
    ) -> Result<Option<Range<usize>>, LuaPatternFailure> {
        self.budget.spend_steps(pattern.len() as u64)?;

        // Lua 5.1 treats a pattern as a C string, which ends at the first zero byte.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();

        // A pattern that is anchored with `^` can match only at `from`.
        let (pattern, last_start) = match pattern.strip_prefix(b"^") {
            Some(rest) => (rest, from),
            None => (pattern, self.text.len()),
        };

        for start in from..=last_start.min(self.text.len()) {
            if let Some(end) = self.match_at(start, pattern, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Matches `pattern` at exactly the offset `at`. If there is no match, the captures are left as they were.
    fn match_at(
        &mut self,
        mut at: usize,
        mut pattern: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        if depth > LUA_PATTERN_DEPTH_MAX {
            return Err(LuaPatternFailure::Malformed("pattern too complex"));
        }

        // An item that may need backtracking recurses, and so finishes the match. Any other item yields the offset
        // after it, or `None` for a mismatch, and the loop goes on with the rest of the pattern.
        loop {
            self.budget.spend_steps(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => {
                    return self.open_capture(LuaPatternCapture::Position(at), at, rest, depth);
                }
                [b'(', rest @ ..] => return self.open_capture(LuaPatternCapture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close_capture(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.match_balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(LuaPatternFailure::Malformed("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.match_frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.match_back_reference(at, *digit)?, rest),
                _ => match split_character_class(pattern)? {
                    (class, [b'*', rest @ ..]) => {
                        return self.match_greedy(at, class, 0..usize::MAX, rest, depth);
                    }
                    (class, [b'+', rest @ ..]) => {
                        return self.match_greedy(at, class, 1..usize::MAX, rest, depth);
                    }
                    (class, [b'?', rest @ ..]) => return self.match_greedy(at, class, 0..2, rest, depth),
                    (class, [b'-', rest @ ..]) => return self.match_lazy(at, class, rest, depth),
                    (class, rest) => (self.is_class_match_at(at, class)?.then_some(at + 1), rest),
                },
            };

            let Some(next) = next else { return Ok(None) };
            at = next;
            pattern = rest;
        }
    }

    /// Returns whether the text has a byte at `at`, and that byte is in `class`.
    fn is_class_match_at(&self, at: usize, class: &[u8]) -> Result<bool, LuaPatternFailure> {
        self.budget.spend_steps(class.len() as u64)?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_character_class(*byte, class)))
    }

    /// Matches `class*`, `class+` or `class?`, and then `rest`. `counts` holds the permitted numbers of repetitions, of
    /// which the highest is tried first.
    fn match_greedy(
        &mut self,
        at: usize,
        class: &[u8],
        counts: Range<usize>,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        let mut count_max = 0;
        while count_max + 1 < counts.end && self.is_class_match_at(at + count_max, class)? {
            count_max += 1;
        }

        for count in (counts.start..=count_max).rev() {
            if let Some(end) = self.match_at(at + count, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Matches `class-` and then `rest`, with as few repetitions as possible.
    fn match_lazy(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        loop {
            let end = self.match_at(at, rest, depth + 1)?;
            if end.is_some() || !self.is_class_match_at(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    /// Adds `capture`, and matches `rest`. Removes the capture again if there is no match.
    fn open_capture(
        &mut self,
        capture: LuaPatternCapture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        if self.captures.len() == LUA_PATTERN_CAPTURES_MAX {
            return Err(LuaPatternFailure::Malformed("too many captures"));
        }

        self.captures.push(capture);
        let end = self.match_at(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    /// Ends the innermost open capture at `at`, and matches `rest`. Reopens the capture if there is no match.
    fn close_capture(
        &mut self,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        let innermost = self.captures.iter().enumerate().rev().find_map(|(index, capture)| match capture {
            LuaPatternCapture::Open(start) => Some((index, *start)),
            LuaPatternCapture::Text(_) | LuaPatternCapture::Position(_) => None,
        });
        let (index, start) = innermost.ok_or(LuaPatternFailure::Malformed("invalid pattern capture"))?;

        self.captures[index] = LuaPatternCapture::Text(start..at);
        let end = self.match_at(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = LuaPatternCapture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%bxy`: text from the byte `open` to the byte `close` that balances it, such as `(a(b))` for `%b()`.
    fn match_balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>, LuaPatternFailure> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }

        let mut unclosed = 1_usize;
        for (offset, byte) in self.text.iter().enumerate().skip(at + 1) {
            self.budget.spend_steps(1)?;
            if *byte == close {
                unclosed -= 1;
            } else if *byte == open {
                unclosed += 1;
            }
            if unclosed == 0 {
                return Ok(Some(offset + 1));
            }
        }
        Ok(None)
    }

    /// Matches `%f[set]`, the empty text between a byte outside the set and a byte in it. `pattern` starts at the `[`.
    /// Returns the result of the match, and the pattern after the set.
    fn match_frontier<'p>(
        &self,
        at: usize,
        pattern: &'p [u8],
    ) -> Result<(Option<usize>, &'p [u8]), LuaPatternFailure> {
        if !pattern.starts_with(b"[") {
            return Err(LuaPatternFailure::Malformed("missing '[' after '%f' in pattern"));
        }
        let (set, rest) = split_character_class(pattern)?;
        self.budget.spend_steps(set.len() as u64)?;

        // Beyond either end of the text, the byte counts as zero.
        let previous = if at == 0 { None } else { self.text.get(at - 1) };
        let previous = previous.copied().unwrap_or(0);
        let current = self.text.get(at).copied().unwrap_or(0);
        let is_frontier = !is_in_character_class(previous, set) && is_in_character_class(current, set);
        Ok((is_frontier.then_some(at), rest))
    }

    /// Matches `%1` to `%9`: a repetition of the text of the capture that `digit` names.
    fn match_back_reference(&self, at: usize, digit: u8) -> Result<Option<usize>, LuaPatternFailure> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(LuaPatternCapture::Text(range)) => {
                self.budget.spend_steps(range.len() as u64 / COMPARED_BYTES_PER_STEP)?;
                Ok(self.text[at..].starts_with(&self.text[range.clone()]).then_some(at + range.len()))
            }
            Some(LuaPatternCapture::Position(_)) => Ok(None),
            Some(LuaPatternCapture::Open(_)) | None => {
                Err(LuaPatternFailure::Malformed("invalid capture index"))
            }
        }
    }
}

/// Splits a pattern into its first class and the rest. The class is a byte, an escape such as `%d`, or a set in
/// brackets.
fn split_character_class(pattern: &[u8]) -> Result<(&[u8], &[u8]), LuaPatternFailure> {
    let length = match pattern {
        [b'%'] => return Err(LuaPatternFailure::Malformed("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // A `]` directly after `[` or `[^` is a member, so each iteration skips a member before it looks for the
            // end.
            let mut end = 1 + usize::from(rest.starts_with(b"^"));
            loop {
                let member = pattern
                    .get(end)
                    .ok_or(LuaPatternFailure::Malformed("malformed pattern (missing ']')"))?;
                end += if *member == b'%' { 2 } else { 1 };
                if pattern.get(end) == Some(&b']') {
                    break end + 1;
                }
            }
        }
        _ => pattern.len().min(1),
    };

    Ok(pattern.split_at(length))
}

/// Returns whether `byte` is in a class that [`split_character_class`] has split off.
fn is_in_character_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_in_escape_class(byte, *letter),
        [b'[', b'^', members @ .., b']'] => !is_in_character_set(byte, members),
        [b'[', members @ .., b']'] => is_in_character_set(byte, members),
        _ => class == [byte],
    }
}

/// Returns whether `byte` is in a set. `members` is the text between the set's brackets.
fn is_in_character_set(byte: u8, mut members: &[u8]) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_in_escape_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

/// Returns whether `byte` is in the class `%letter`. An upper-case letter means the complement of its class. Any byte
/// that names no class stands for itself.
fn is_in_escape_class(byte: u8, letter: u8) -> bool {
    let is_in_class = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == letter,
    };

    if letter.is_ascii_uppercase() { !is_in_class } else { is_in_class }
}
