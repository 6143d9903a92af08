//! Reads a transaction from a JSON Lines file, for `raftmap transact`.
//!
//! Each line is one *clause*: a condition, which has the field `when`, or a step, which has the field `do`. The steps
//! are applied only if all conditions hold. This file changes a key if it is still at version 7:
//!
//! ```text
//! {"when":"at","key":"color","version":7}
//! {"do":"put","key":"color","value":"green","for_ms":60000}
//! ```
//!
//! A key's *version* is the log index of its last change, and `for_ms` is a TTL in milliseconds.

use std::io::BufRead;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::Deserialize;

use super::{LineError, decode_bytes_field, next_line};

/// The hint shown after a malformed line.
const EXAMPLE_TRANSACTION_LINE: &str = r#"a line has one part: {"do":"put","key":"color","value":"green"} or {"when":"at","key":"color","version":7}"#;

/// The maximum total size of a transaction's keys and values in any cluster: the longest key plus the longest value.
pub const TRANSACTION_INPUT_BYTES_MAX: usize = (1 << 20) + (64 << 10);

/// A condition or a step, with its argument. The key that it applies to is in [`ClauseLine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Clause {
    /// Condition: the key has this version. Version 0 means that the key is absent.
    At(u64),
    /// Condition: the key exists.
    Present,
    /// Condition: the key has this value.
    Holds(Vec<u8>),
    /// Step: store this value.
    Put(Vec<u8>),
    /// Step: append these bytes to the key's value.
    Append(Vec<u8>),
    /// Step: remove the key.
    Delete,
    /// Step: add this amount to the key's number.
    Add(i64),
    /// Step: store this value under a new key, which begins with the line's key.
    Push(Vec<u8>),
    /// Step: remove all keys that begin with the line's key.
    Clear,
    /// Step: set the key's TTL.
    Touch,
}

impl Clause {
    /// Returns the value that the clause carries, which is empty for a clause without one.
    fn value(&self) -> &[u8] {
        match self {
            Self::Holds(value) | Self::Put(value) | Self::Append(value) | Self::Push(value) => value,
            Self::At(_) | Self::Present | Self::Delete | Self::Add(_) | Self::Clear | Self::Touch => &[],
        }
    }
}

/// A validated line of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClauseLine {
    /// The line number, from 1.
    pub line: usize,
    /// The key, or for `Push` and `Clear` the prefix of keys.
    pub key: Vec<u8>,
    /// The condition or step for the key.
    pub part: Clause,
    /// The TTL that the step gives to the key, if the line has `for_ms`.
    pub ttl: Option<Duration>,
}

impl ClauseLine {
    /// Returns whether the line is a condition, as opposed to a step.
    pub fn is_condition(&self) -> bool {
        use Clause::{At, Holds, Present};
        matches!(self.part, At(_) | Present | Holds(_))
    }
}

/// A line's JSON fields, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UnvalidatedTransactionLine {
    when: Option<String>,
    #[serde(rename = "do")]
    step: Option<String>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// For `at`: the version that the key must have.
    version: Option<u64>,
    /// For `add`: the amount to add.
    by: Option<i64>,
    for_ms: Option<NonZeroU64>,
    /// For `clear`: clear the whole map. Such a line has no key.
    #[serde(default)]
    all: bool,
}

impl UnvalidatedTransactionLine {
    /// Returns the line's clause. Fails if a field that the clause needs is missing, or if a field does not apply to
    /// it.
    fn parse_condition_or_step(&self) -> Result<Clause, String> {
        let value = || decode_bytes_field("value", self.value.as_deref(), self.value_base64.as_deref());
        let part = match (self.when.as_deref(), self.step.as_deref()) {
            (Some("at"), None) => Clause::At(self.version.ok_or("has no `version`")?),
            (Some("absent"), None) => Clause::At(0),
            (Some("present"), None) => Clause::Present,
            (Some("holds"), None) => Clause::Holds(value()?),
            (Some(other), None) => {
                return Err(format!("`when` is `{other}`, it can be at, absent, present or holds"));
            }
            (None, Some("put")) => Clause::Put(value()?),
            (None, Some("append")) => Clause::Append(value()?),
            (None, Some("delete")) => Clause::Delete,
            (None, Some("add")) => Clause::Add(self.by.ok_or("has no `by`")?),
            (None, Some("push" | "insert")) => Clause::Push(value()?),
            (None, Some("clear")) => Clause::Clear,
            (None, Some("touch")) if self.for_ms.is_none() => return Err("has no `for_ms`".into()),
            (None, Some("touch")) => Clause::Touch,
            (None, Some(other)) => {
                return Err(format!(
                    "`do` is `{other}`, it can be put, append, delete, add, push, clear or touch"
                ));
            }
            (None, None) | (Some(_), Some(_)) => {
                return Err(format!("needs either `when` or `do`; {EXAMPLE_TRANSACTION_LINE}"));
            }
        };

        self.check_fields_apply_to(&part)?;
        Ok(part)
    }

    /// Refuses fields that do not apply to the line's clause `part`, which would otherwise be silently ignored.
    fn check_fields_apply_to(&self, part: &Clause) -> Result<(), String> {
        let takes_value =
            matches!(part, Clause::Holds(_) | Clause::Put(_) | Clause::Append(_) | Clause::Push(_));
        let has_value = self.value.is_some() || self.value_base64.is_some();
        let takes_ttl = matches!(part, Clause::Put(_) | Clause::Add(_) | Clause::Push(_) | Clause::Touch);
        let takes_version = self.when.as_deref() == Some("at");
        let takes_all = *part == Clause::Clear && self.key.is_none() && self.key_base64.is_none();

        for (name, has, takes) in [
            ("value", has_value, takes_value),
            ("version", self.version.is_some(), takes_version),
            ("by", self.by.is_some(), matches!(part, Clause::Add(_))),
            ("for_ms", self.for_ms.is_some(), takes_ttl),
            ("all", self.all, takes_all),
        ] {
            if has && !takes {
                return Err(format!("has a `{name}`, which does not apply here"));
            }
        }

        Ok(())
    }
}

/// Reads a transaction, one condition or step per line. Empty lines are skipped.
///
/// # Errors
/// [`LineError`] names the first invalid line. There may be at most `each_max` conditions and as many steps, with
/// [`TRANSACTION_INPUT_BYTES_MAX`] bytes in total.
pub fn read_transaction_lines(
    mut input: impl BufRead,
    each_max: usize,
) -> Result<Vec<ClauseLine>, LineError> {
    let mut lines = Vec::new();
    let mut bytes = Vec::new();
    let mut number = 0;
    let mut total_bytes = 0;
    let mut conditions = 0;
    let mut steps = 0;

    loop {
        number += 1;
        let line_error = |reason| LineError { line: number, reason };
        if !next_line(&mut input, &mut bytes).map_err(line_error)? {
            return Ok(lines);
        }

        if bytes.trim_ascii().is_empty() {
            continue;
        }
        let line = parse_transaction_line(number, &bytes).map_err(line_error)?;

        let count = if line.is_condition() { &mut conditions } else { &mut steps };
        *count += 1;
        if *count > each_max {
            return Err(line_error(format!(
                "is one too many: a transaction has {each_max} conditions and {each_max} steps at most"
            )));
        }

        total_bytes += line.key.len() + line.part.value().len();
        if total_bytes > TRANSACTION_INPUT_BYTES_MAX {
            return Err(line_error(format!(
                "is too much: the keys and values of a transaction have {TRANSACTION_INPUT_BYTES_MAX} bytes at most"
            )));
        }

        lines.push(line);
    }
}

/// Parses and validates the line with the number `line`.
fn parse_transaction_line(line: usize, text: &[u8]) -> Result<ClauseLine, String> {
    // Leave out serde's position, which would always name line 1.
    let malformed = |error: serde_json::Error| {
        let message = error.to_string();
        format!("{}; {EXAMPLE_TRANSACTION_LINE}", message.split(" at line ").next().unwrap_or_default())
    };
    let raw: UnvalidatedTransactionLine = serde_json::from_slice(text).map_err(malformed)?;

    let key = if raw.all {
        Vec::new()
    } else {
        decode_bytes_field("key", raw.key.as_deref(), raw.key_base64.as_deref())?
    };
    let part = raw.parse_condition_or_step()?;

    // Only a prefix may be empty. Clearing the empty prefix must be spelled out, because it removes every key.
    if key.is_empty() && part == Clause::Clear && !raw.all {
        return Err(r#"has an empty key, which would clear the whole map: if that is meant, write {"do":"clear","all":true}"#.into());
    }
    if key.is_empty() && !matches!(part, Clause::Push(_) | Clause::Clear) {
        return Err("has an empty key".into());
    }

    Ok(ClauseLine { line, key, part, ttl: raw.for_ms.map(|ms| Duration::from_millis(ms.get())) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_transaction_condition_and_step_parses_from_its_json_line() {
        let check = |text: &str, part: Clause| {
            let lines = read_transaction_lines(text.as_bytes(), 9).unwrap();
            assert_eq!(lines, [ClauseLine { line: 1, key: b"k".to_vec(), part, ttl: None }], "{text}");
        };
        check(r#"{"when":"at","key":"k","version":7}"#, Clause::At(7));
        check(r#"{"when":"absent","key":"k"}"#, Clause::At(0));
        check(r#"{"when":"present","key":"k"}"#, Clause::Present);
        check(r#"{"when":"holds","key":"k","value":"v"}"#, Clause::Holds(b"v".to_vec()));
        check(r#"{"do":"put","key_base64":"aw==","value_base64":"/w=="}"#, Clause::Put(vec![0xff]));
        check(r#"{"do":"append","key":"k","value":""}"#, Clause::Append(vec![]));
        check(r#"{"do":"delete","key":"k"}"#, Clause::Delete);
        check(r#"{"do":"add","key":"k","by":-3}"#, Clause::Add(-3));
        check(r#"{"do":"push","key":"k","value":"v"}"#, Clause::Push(b"v".to_vec()));
        check(r#"{"do":"insert","key":"k","value":"v"}"#, Clause::Push(b"v".to_vec()));
        check(r#"{"do":"clear","key":"k"}"#, Clause::Clear);
    }

    #[test]
    fn an_invalid_transaction_line_is_reported_with_its_number_and_reason() {
        let check = |text: &str, message: &str| {
            let error = read_transaction_lines(
                format!("{{\"do\":\"delete\",\"key\":\"k\"}}\n\n{text}\n").as_bytes(),
                2,
            )
            .unwrap_err();
            let reported = error.to_string();
            assert!(reported.starts_with("line 3: ") && reported.contains(message), "{text}: {reported}");
        };
        check("{", "EOF");
        check("{}", "has no `key`");
        check(r#"{"key":"k"}"#, "`when` or `do`");
        check(r#"{"when":"at","do":"put","key":"k"}"#, "`when` or `do`");
        check(r#"{"do":"put","key":"k"}"#, "has no `value`");
        check(r#"{"do":"remove","key":"k"}"#, "`do` is `remove`");
        check(r#"{"when":"is","key":"k"}"#, "`when` is `is`");
        check(r#"{"when":"at","key":"k"}"#, "has no `version`");
        check(r#"{"do":"add","key":"k","by":1.5}"#, "invalid type");
        check(r#"{"do":"delete","key":"k","value":"v"}"#, "has a `value`");
        check(r#"{"do":"put","key":"k","value":"v","version":7}"#, "has a `version`");
        check(r#"{"do":"put","key":"k","value":"v","vertion":7}"#, "unknown field");
        check(r#"{"do":"touch","key":"k"}"#, "has no `for_ms`");
        check(r#"{"do":"touch","key":"k","for_ms":0}"#, "nonzero");
        check(r#"{"do":"delete","key":"k","for_ms":5}"#, "has a `for_ms`");
        check(r#"{"do":"clear","key":""}"#, "would clear the whole map");
        check(r#"{"do":"clear","key":"k","all":true}"#, "has a `all`");
        check(
            &format!(r#"{{"do":"put","key":"k","value":"{}"}}"#, "x".repeat(TRANSACTION_INPUT_BYTES_MAX)),
            "is too much",
        );
        let three = "{\"do\":\"clear\",\"all\":true}\n".repeat(3);
        assert!(
            read_transaction_lines(three.as_bytes(), 2)
                .unwrap_err()
                .to_string()
                .starts_with("line 3: is one too many")
        );
    }
}
