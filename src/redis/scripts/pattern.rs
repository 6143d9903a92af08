//! The string patterns of Lua 5.1 (reference manual, 5.4.1). Lua's own matcher cannot be interrupted and recurses without a
//! bound, so one pattern could occupy a thread for years or overflow its stack. This one charges each step to the budget.

use std::ops::Range;

use super::budget::{ScriptBudget, ScriptBudgetExceeded};

/// The limits of Lua 5.2.
const LUA_PATTERN_DEPTH_MAX: usize = 200;
const LUA_PATTERN_CAPTURES_MAX: usize = 32;

#[derive(Clone, Debug)]
pub(super) enum LuaPatternCapture {
    /// Begun at this offset, and not closed yet.
    Open(usize),
    Text(Range<usize>),
    /// The offset of `()`.
    Position(usize),
}

pub(super) enum LuaPatternFailure {
    /// With Lua's message.
    Malformed(&'static str),
    Stopped(ScriptBudgetExceeded),
}

impl From<ScriptBudgetExceeded> for LuaPatternFailure {
    fn from(why: ScriptBudgetExceeded) -> Self {
        Self::Stopped(why)
    }
}

pub(super) struct LuaPatternMatcher<'a> {
    text: &'a [u8],
    budget: &'a ScriptBudget,
    /// Those of the latest match.
    pub(super) captures: Vec<LuaPatternCapture>,
}

impl<'a> LuaPatternMatcher<'a> {
    pub(super) fn new(text: &'a [u8], budget: &'a ScriptBudget) -> Self {
        Self { text, budget, captures: Vec::new() }
    }

    /// The first occurrence of `needle` at or after `from`.
    pub(super) fn find_plain(
        &self,
        needle: &[u8],
        from: usize,
    ) -> Result<Option<Range<usize>>, LuaPatternFailure> {
        for start in from..=self.text.len() {
            self.budget.spend_steps(1 + needle.len() as u64 / 256)?;
            if self.text[start..].starts_with(needle) {
                return Ok(Some(start..start + needle.len()));
            }
        }
        Ok(None)
    }

    /// The first match at or after `from`.
    pub(super) fn find(
        &mut self,
        pattern: &[u8],
        from: usize,
    ) -> Result<Option<Range<usize>>, LuaPatternFailure> {
        self.budget.spend_steps(pattern.len() as u64)?;
        // A pattern is a C string.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        let (pattern, last) =
            pattern.strip_prefix(b"^").map_or((pattern, self.text.len()), |rest| (rest, from));
        for start in from..=last.min(self.text.len()) {
            if let Some(end) = self.match_at(start, pattern, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// The end of a match that starts at `at`. Without a match, the captures are as before.
    fn match_at(
        &mut self,
        mut at: usize,
        mut pattern: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        if depth > LUA_PATTERN_DEPTH_MAX {
            return Err(LuaPatternFailure::Malformed("pattern too complex"));
        }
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

    fn is_class_match_at(&self, at: usize, class: &[u8]) -> Result<bool, LuaPatternFailure> {
        self.budget.spend_steps(class.len() as u64)?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_character_class(*byte, class)))
    }

    fn match_greedy(
        &mut self,
        at: usize,
        class: &[u8],
        counts: Range<usize>,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, LuaPatternFailure> {
        let mut most = 0;
        while most + 1 < counts.end && self.is_class_match_at(at + most, class)? {
            most += 1;
        }
        for count in (counts.start..=most).rev() {
            if let Some(end) = self.match_at(at + count, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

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

    /// `%b()`.
    fn match_balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>, LuaPatternFailure> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1_usize;
        for (offset, byte) in self.text.iter().enumerate().skip(at + 1) {
            self.budget.spend_steps(1)?;
            unclosed = if *byte == close { unclosed - 1 } else { unclosed + usize::from(*byte == open) };
            if unclosed == 0 {
                return Ok(Some(offset + 1));
            }
        }
        Ok(None)
    }

    /// `%f[set]`. Also returns the pattern after the set.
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
        let has = |at: Option<usize>| {
            is_in_character_class(*at.and_then(|at| self.text.get(at)).unwrap_or(&0), set)
        };
        Ok(((!has(at.checked_sub(1)) && has(Some(at))).then_some(at), rest))
    }

    /// `%1` to `%9`.
    fn match_back_reference(&self, at: usize, digit: u8) -> Result<Option<usize>, LuaPatternFailure> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(LuaPatternCapture::Text(range)) => {
                self.budget.spend_steps(range.len() as u64 / 256)?;
                Ok(self.text[at..].starts_with(&self.text[range.clone()]).then_some(at + range.len()))
            }
            Some(LuaPatternCapture::Position(_)) => Ok(None),
            Some(LuaPatternCapture::Open(_)) | None => {
                Err(LuaPatternFailure::Malformed("invalid capture index"))
            }
        }
    }
}

/// Splits off the first character class: a byte, an escape or a set.
fn split_character_class(pattern: &[u8]) -> Result<(&[u8], &[u8]), LuaPatternFailure> {
    let length = match pattern {
        [b'%'] => return Err(LuaPatternFailure::Malformed("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // The first member may be `]`.
            let mut end = 1 + usize::from(rest.starts_with(b"^"));
            loop {
                let member = pattern
                    .get(end)
                    .ok_or(LuaPatternFailure::Malformed("malformed pattern (missing ']')"))?;
                end += 1 + usize::from(*member == b'%');
                if pattern.get(end) == Some(&b']') {
                    break end + 1;
                }
            }
        }
        _ => pattern.len().min(1),
    };
    Ok(pattern.split_at(length))
}

fn is_in_character_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_in_escape_class(byte, *letter),
        [b'[', b'^', members @ .., b']'] => !is_in_character_set(byte, members),
        [b'[', members @ .., b']'] => is_in_character_set(byte, members),
        _ => class == [byte],
    }
}

fn is_in_character_set(byte: u8, mut members: &[u8]) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_in_escape_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [own, rest @ ..] => (*own == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

fn is_in_escape_class(byte: u8, letter: u8) -> bool {
    let is_authenticated = match letter.to_ascii_lowercase() {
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
    is_authenticated != letter.is_ascii_uppercase()
}
