//! Reads and writes histories: the operations that clients have performed, which the linearizability checker examines.
//!
//! Each line is one operation, with the fields `client`, `operation`, `key`, `value`, `invoked_ns`, `returned_ns`,
//! `result` and `index`. `raftmap check --help` describes them. Bytes that are not UTF-8 are written as base64, under a
//! field name with the suffix `_base64`.
//!
//! A recorder that must not lose an operation, even if it crashes, writes two lines for it. The *invocation line* is
//! written before the request is sent, and has no result. The second line follows once the outcome is known:
//!
//! ```text
//! {"client":3,"operation":"put","key":"k","value":"x","invoked_ns":10}
//! {"client":3,"operation":"put","key":"k","value":"x","invoked_ns":10,"returned_ns":20,"result":{"version":7}}
//! ```
//!
//! The reader merges the two by `client` and `invoked_ns`. Without a second line, the outcome stays unknown.
//!
//! To save memory, an operation holds only a fingerprint of its value. The exception is each key's *final read*, its
//! newest get, whose full value shows the checker the order of all appends.
//!
//! # Types
//!
//! An [`Operation`] of the checker has a [`Call`], which is what the client asked for, and an [`Outcome`]. The outcome
//! is unknown, refused without any effect, or done with a [`Reply`]. A *compare* stores a value only if the key has a
//! given *version*, the log index of its last change.
//!
//! An error of the reader is worded to follow the line's number, as in "line 7: returned before it was invoked".

use std::collections::BTreeMap;
use std::io::BufRead;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{LineError, decode_bytes_field, insert_bytes_field, next_line};
use crate::check::{Call, KeyId, Operation, OperationHistory, Outcome, Reply, ValueFingerprint};

/// The maximum number of operations read from one file, at about 100 bytes of memory each.
const HISTORY_OPERATIONS_MAX: usize = 20_000_000;

/// Returns an operation's line, without the newline. `value` is the value to write, or the value that a get has read.
pub fn operation_to_json_line(operation: &Operation, key: &[u8], value: Option<&[u8]>) -> String {
    let mut object = Map::new();
    object.insert("client".into(), operation.client.into());
    object.insert("operation".into(), call_name(operation.call).into());
    insert_bytes_field(&mut object, "key", key);

    match operation.call {
        Call::Put(_) | Call::Append(_) => insert_bytes_field(&mut object, "value", value.unwrap_or_default()),
        Call::Compare { version, .. } => {
            object.insert("value".into(), versioned_json(version, value.unwrap_or_default()));
        }
        Call::Delete | Call::Get => {
            object.insert("value".into(), Value::Null);
        }
    }

    object.insert("invoked_ns".into(), operation.invoked_ns.into());
    object.insert("returned_ns".into(), json!(operation.returned_ns()));
    object.insert("result".into(), outcome_json(operation.outcome, value.unwrap_or_default()));
    object.insert("index".into(), json!(operation.log_index()));
    Value::from(object).to_string()
}

fn call_name(call: Call) -> &'static str {
    match call {
        Call::Put(_) => "put",
        Call::Append(_) => "append",
        Call::Compare { .. } => "compare",
        Call::Delete => "delete",
        Call::Get => "get",
    }
}

/// Returns an object with a version and a value, as the argument of a compare and the result of a get have them.
fn versioned_json(version: u64, value: &[u8]) -> Value {
    let mut object = Map::new();
    object.insert("version".into(), version.into());
    insert_bytes_field(&mut object, "value", value);
    object.into()
}

/// Returns the field `result`, which is null if the outcome is unknown. `value` is what a get has read.
fn outcome_json(outcome: Outcome, value: &[u8]) -> Value {
    match outcome {
        Outcome::Unknown => Value::Null,
        Outcome::Refused { .. } => "refused".into(),
        Outcome::Done { reply, .. } => match reply {
            Reply::Stored { version } => json!({ "version": version }),
            Reply::Mismatch { current } => json!({ "mismatch": current }),
            Reply::Deleted { existed } => json!({ "existed": existed }),
            Reply::Absent => json!({ "version": 0, "value": null }),
            Reply::Found { version, .. } => versioned_json(version, value),
        },
    }
}

/// Reads a whole history. The newest get of each key is recorded as that key's final read.
///
/// # Errors
/// The first invalid line, and what is wrong with it.
pub fn read_history(input: impl BufRead) -> Result<OperationHistory, LineError> {
    let mut whole = OperationHistory::default();
    read_partitioned_history(input, |_| 0, 1, |history| whole = history)?;
    Ok(whole)
}

/// Reads a history that is too large for memory, and passes it to `done` in parts.
///
/// `part` maps a key to the number of its part. At most `open` parts are kept in memory: when a further part begins,
/// the part with the lowest number is closed and passed to `done`. The remaining parts follow at the end of the input.
///
/// # Errors
/// The errors of [`read_history`]. It is also an error if an operation belongs to a part that is already closed.
pub fn read_partitioned_history(
    mut input: impl BufRead,
    part: impl Fn(&[u8]) -> u64,
    open: usize,
    mut done: impl FnMut(OperationHistory),
) -> Result<(), LineError> {
    let mut parsers = BTreeMap::<u64, HistoryParser>::new();
    // All parts below this number are closed.
    let mut first_open_part = 0;
    let mut bytes = Vec::new();

    for line in 1.. {
        let error = |reason: String| LineError { line, reason };
        if !next_line(&mut input, &mut bytes).map_err(error)? {
            break;
        }
        if bytes.trim_ascii().is_empty() {
            continue;
        }

        let raw: UnvalidatedHistoryLine =
            serde_json::from_slice(&bytes).map_err(|cause| error(describe_json_error(&cause, &bytes)))?;
        let key = decode_bytes_field("key", raw.key.as_deref(), raw.key_base64.as_deref()).map_err(error)?;

        let part = part(&key);
        if part < first_open_part {
            return Err(error(format!("belongs to part {part}, which is already closed")));
        }
        parsers.entry(part).or_default().add_line(line, &raw, &key).map_err(error)?;

        if parsers.len() > open
            && let Some((first, parser)) = parsers.pop_first()
        {
            first_open_part = first + 1;
            done(parser.finish());
        }
    }

    for parser in parsers.into_values() {
        done(parser.finish());
    }
    Ok(())
}

/// Describes why the line `bytes` is not valid JSON. An unfinished last line gets advice of its own.
fn describe_json_error(cause: &serde_json::Error, bytes: &[u8]) -> String {
    if cause.is_eof() && !bytes.ends_with(b"\n") {
        return "is cut off, as if its writer had stopped: remove it to check the other lines".into();
    }
    cause.to_string()
}

/// A line's JSON fields, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UnvalidatedHistoryLine {
    client: u32,
    operation: String,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<Value>,
    value_base64: Option<String>,
    invoked_ns: u64,
    returned_ns: Option<u64>,
    result: Option<Value>,
    index: Option<u64>,
}

/// How recent a get's result is. Gets are compared by log index, then by the version found, then by invocation time.
type Recency = (u64, u64, u64);

/// The most recent get of a key so far.
struct NewestGet {
    recency: Recency,
    /// The get's position in the history.
    position: usize,
    /// The value that the get has read.
    value: Vec<u8>,
}

/// Builds one history, or one part of a history, from its lines.
#[derive(Default)]
struct HistoryParser {
    history: OperationHistory,
    /// The candidate for the final read of each key.
    newest: BTreeMap<KeyId, NewestGet>,
    /// The position in the history of each operation that has no outcome so far, by client and invocation time.
    unfinished: BTreeMap<(u32, u64), usize>,
}

impl HistoryParser {
    /// Validates the line with the number `line`, and adds its operation. `key` is the line's decoded key.
    fn add_line(&mut self, line: usize, raw: &UnvalidatedHistoryLine, key: &[u8]) -> Result<(), String> {
        if self.history.len() >= HISTORY_OPERATIONS_MAX {
            return Err(format!(
                "is beyond the {HISTORY_OPERATIONS_MAX} operations that can be checked at once"
            ));
        }

        let number = u32::try_from(line).map_err(|_| "has too high a number".to_owned())?;
        let (outcome, value_read) = parse_outcome(raw)?;
        let operation = Operation {
            client: raw.client,
            number,
            key: self.history.intern_key(key),
            call: parse_call(raw)?,
            invoked_ns: raw.invoked_ns,
            outcome,
        };
        check_result_matches_operation(&operation)?;

        let position = self.record_operation(operation);
        if operation.call == Call::Get && operation.reply().is_some() {
            self.track_newest_get(position, operation, value_read);
        }
        Ok(())
    }

    /// Adds an operation to the history, or completes the entry that its invocation line has made. Returns the
    /// operation's position in the history.
    fn record_operation(&mut self, operation: Operation) -> usize {
        let invocation = (operation.client, operation.invoked_ns);
        let has_outcome = operation.outcome != Outcome::Unknown;

        if let Some(position) = self.find_invocation_line(&operation) {
            if has_outcome {
                self.unfinished.remove(&invocation);
            }
            self.history.set_outcome(position, operation.outcome);
            return position;
        }

        let position = self.history.push(operation);
        if !has_outcome {
            self.unfinished.insert(invocation, position);
        }
        position
    }

    /// Returns the position of the unfinished operation that has the same client, time, key and call as `operation`.
    fn find_invocation_line(&self, operation: &Operation) -> Option<usize> {
        let position = *self.unfinished.get(&(operation.client, operation.invoked_ns))?;
        let begun = self.history.operations().get(position)?;
        let is_same = begun.key == operation.key && begun.call == operation.call;
        is_same.then_some(position)
    }

    /// Remembers a completed get if it is the newest of its key. `value_read` is the value that it read.
    fn track_newest_get(&mut self, position: usize, operation: Operation, value_read: Vec<u8>) {
        let version = if let Some(Reply::Found { version, .. }) = operation.reply() { version } else { 0 };
        let recency = (operation.log_index().unwrap_or(0), version, operation.invoked_ns);
        if self.newest.get(&operation.key).is_none_or(|newest| newest.recency <= recency) {
            self.newest.insert(operation.key, NewestGet { recency, position, value: value_read });
        }
    }

    /// Marks the final read of each key, and returns the history.
    fn finish(mut self) -> OperationHistory {
        for NewestGet { position, value, .. } in self.newest.into_values() {
            self.history.set_final_read(position, value);
        }
        self.history
    }
}

/// Returns what the line's client has asked for.
fn parse_call(raw: &UnvalidatedHistoryLine) -> Result<Call, String> {
    let value = || {
        let text = raw.value.as_ref().and_then(Value::as_str);
        decode_bytes_field("value", text, raw.value_base64.as_deref())
            .map(|bytes| ValueFingerprint::of(&bytes))
    };

    match raw.operation.as_str() {
        "put" => Ok(Call::Put(value()?)),
        "append" => Ok(Call::Append(value()?)),
        "compare" => {
            let pair = raw
                .value
                .as_ref()
                .and_then(Value::as_object)
                .ok_or("is a compare, so its `value` must be an object")?;
            let version = parse_version_field(pair)?;
            Ok(Call::Compare { version, value: ValueFingerprint::of(&parse_history_value_field(pair)?) })
        }
        "delete" => Ok(Call::Delete),
        "get" => Ok(Call::Get),
        other => Err(format!("`{other}` is not an operation: put, append, compare, delete or get")),
    }
}

fn parse_version_field(object: &Map<String, Value>) -> Result<u64, String> {
    object
        .get("version")
        .and_then(Value::as_u64)
        .ok_or_else(|| "has no `version` where one is required".into())
}

/// Returns the bytes of an object's field `value` or `value_base64`.
fn parse_history_value_field(object: &Map<String, Value>) -> Result<Vec<u8>, String> {
    let text = |name| object.get(name).and_then(Value::as_str);
    decode_bytes_field("value", text("value"), text("value_base64"))
}

/// Returns the line's outcome, and the value that a get has read. That value is empty for any other outcome.
fn parse_outcome(raw: &UnvalidatedHistoryLine) -> Result<(Outcome, Vec<u8>), String> {
    let (result, returned_ns) = match (&raw.result, raw.returned_ns) {
        (None, None) => return Ok((Outcome::Unknown, Vec::new())),
        (Some(result), Some(returned_ns)) if returned_ns >= raw.invoked_ns => (result, returned_ns),
        (Some(_), Some(_)) => return Err("returned before it was invoked".into()),
        (Some(_), None) | (None, Some(_)) => {
            return Err("has one of `returned_ns` and `result` and not the other".into());
        }
    };

    if result == "refused" {
        return Ok((Outcome::Refused { returned_ns }, Vec::new()));
    }

    let object = result.as_object().ok_or_else(|| format!("`{result}` is not a result"))?;
    let (reply, value_read) = parse_reply(&raw.operation, object)?;
    Ok((Outcome::Done { returned_ns, index: raw.index.unwrap_or(0), reply }, value_read))
}

/// Parses the `result` of a completed operation, whose fields show the kind of reply. Also returns the value that a get
/// has read, or else an empty value.
fn parse_reply(operation: &str, object: &Map<String, Value>) -> Result<(Reply, Vec<u8>), String> {
    let without_value = |reply| Ok((reply, Vec::new()));
    if let Some(current) = object.get("mismatch").and_then(Value::as_u64) {
        return without_value(Reply::Mismatch { current });
    }
    if let Some(existed) = object.get("existed").and_then(Value::as_bool) {
        return without_value(Reply::Deleted { existed });
    }

    // The remaining replies all have a version.
    let version = parse_version_field(object)?;
    if operation != "get" {
        return without_value(Reply::Stored { version });
    }
    if object.get("value").is_some_and(Value::is_null) {
        return without_value(Reply::Absent);
    }
    let value = parse_history_value_field(object)?;
    Ok((Reply::Found { version, value: ValueFingerprint::of(&value) }, value))
}

/// Checks that the result matches the kind of operation.
fn check_result_matches_operation(operation: &Operation) -> Result<(), String> {
    let fits = match (operation.call, operation.reply()) {
        (_, None) => true,
        (Call::Put(_) | Call::Append(_) | Call::Compare { .. }, Some(Reply::Stored { .. })) => true,
        (Call::Compare { .. }, Some(Reply::Mismatch { .. })) => true,
        (Call::Delete, Some(Reply::Deleted { .. })) => true,
        (Call::Get, Some(Reply::Absent | Reply::Found { .. })) => true,
        (_, Some(_)) => false,
    };

    if !fits {
        return Err(format!("has a result that does not fit a {}", call_name(operation.call)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::LINE_BYTES_MAX;
    use super::*;

    fn operation(call: Call, outcome: Outcome) -> Operation {
        Operation { client: 3, number: 1, key: KeyId(0), call, invoked_ns: 10, outcome }
    }

    fn done(reply: Reply) -> Outcome {
        Outcome::Done { returned_ns: 20, index: 7, reply }
    }

    #[test]
    fn every_operation_round_trips_through_a_history_line() {
        let strange: &[u8] = &[0xff, 0, b'"'];
        for value in [b"text\n\"".as_slice(), strange, b""] {
            let content = ValueFingerprint::of(value);
            let compare = Call::Compare { version: 5, value: content };
            let found = Reply::Found { version: 6, value: content };
            for (call, outcome, bytes) in [
                (Call::Put(content), done(Reply::Stored { version: 7 }), Some(value)),
                (Call::Append(content), Outcome::Unknown, Some(value)),
                (Call::Append(content), Outcome::Refused { returned_ns: 11 }, Some(value)),
                (compare, done(Reply::Stored { version: 7 }), Some(value)),
                (compare, done(Reply::Mismatch { current: 0 }), Some(value)),
                (Call::Delete, done(Reply::Deleted { existed: true }), None),
                (Call::Delete, done(Reply::Deleted { existed: false }), None),
                (Call::Get, done(Reply::Absent), None),
                (Call::Get, done(found), Some(value)),
                (Call::Get, Outcome::Unknown, None),
            ] {
                let written = operation(call, outcome);
                let text = operation_to_json_line(&written, strange, bytes);
                let history = read_history(text.as_bytes()).expect("a line that this module wrote");
                assert_eq!(history.operations(), [written], "{text}");
                assert_eq!(history.key_name(KeyId(0)), strange);
                if outcome == done(found) {
                    assert_eq!(history.final_read(KeyId(0)).map(|last| &last.value[..]), Some(value));
                }
            }
        }
    }

    #[test]
    fn a_history_line_has_the_documented_fields() {
        let put = operation(Call::Put(ValueFingerprint::of(b"x")), done(Reply::Stored { version: 7 }));
        let expected = r#"{"client":3,"index":7,"invoked_ns":10,"key":"k","operation":"put","result":{"version":7},"returned_ns":20,"value":"x"}"#;
        assert_eq!(operation_to_json_line(&put, b"k", Some(b"x")), expected);
    }

    #[test]
    fn an_invocation_line_and_a_return_line_merge_into_one_operation() {
        let begun = operation(Call::Put(ValueFingerprint::of(b"x")), Outcome::Unknown);
        let ended = Operation { outcome: done(Reply::Stored { version: 7 }), ..begun };
        let text =
            [begun, ended].map(|operation| operation_to_json_line(&operation, b"k", Some(b"x"))).join("\n");
        assert_eq!(read_history(text.as_bytes()).expect("a history").operations(), [ended]);
        let removal = Operation { call: Call::Delete, outcome: Outcome::Unknown, ..ended };
        let mixed = format!(
            "{}\n{}",
            operation_to_json_line(&begun, b"k", Some(b"x")),
            operation_to_json_line(&removal, b"k", None)
        );
        assert_eq!(
            read_history(mixed.as_bytes()).expect("a history").len(),
            2,
            "another operation with the same invocation time"
        );
    }

    #[test]
    fn the_get_with_the_highest_index_becomes_the_final_read_of_its_key() {
        let get = |index, value: &str| {
            let reply = Reply::Found { version: 2, value: ValueFingerprint::of(value.as_bytes()) };
            let outcome = Outcome::Done { returned_ns: 20, index, reply };
            operation_to_json_line(&operation(Call::Get, outcome), b"k", Some(value.as_bytes()))
        };
        let text = [get(4, "ab"), get(9, "abc"), get(5, "ab")].join("\n");
        let history = read_history(text.as_bytes()).expect("a history");
        let last = history.final_read(KeyId(0)).expect("a last get");
        assert_eq!((last.position, &last.value[..]), (1, b"abc".as_slice()));
    }

    #[test]
    fn an_invalid_history_line_is_reported_with_its_number_and_reason() {
        let good = operation_to_json_line(&operation(Call::Delete, Outcome::Unknown), b"k", None);
        for (bad, expected) in [
            ("{", "EOF"),
            ("[]", "invalid"),
            (&good.replace("\"client\":3,", ""), "missing field `client`"),
            (&good.replace("client\":3", "client\":3,\"more\":1"), "unknown field `more`"),
            (&good.replace("\"key\":\"k\",", ""), "has no `key`"),
            (&good.replace("delete", "remove"), "`remove` is not an operation"),
            (&good.replace("\"result\":null", "\"result\":\"refused\""), "and not the other"),
            (
                &good.replace("null,\"value\"", "5,\"value\"").replace("\"result\":null", "\"result\":{}"),
                "before it was",
            ),
            (
                &good
                    .replace("null,\"value\"", "25,\"value\"")
                    .replace("\"result\":null", "\"result\":{\"mismatch\":1}"),
                "does not fit a delete",
            ),
            (&good.replace("\"delete\"", "\"compare\""), "must be an object"),
            (&good.replace("\"delete\"", "\"put\""), "has no `value`"),
        ] {
            let error = read_history(format!("{good}\n\n{bad}\n").as_bytes()).map(|history| history.len());
            let error = error.expect_err(bad).to_string();
            assert!(error.starts_with("line 3: ") && error.contains(expected), "{bad}: {error}");
        }
    }

    #[test]
    fn a_history_file_may_have_crlf_and_reports_a_truncated_line() {
        let good = operation_to_json_line(&operation(Call::Delete, Outcome::Unknown), b"k", None);
        assert_eq!(read_history(format!("{good}\r\n").as_bytes()).expect("a history").len(), 1);
        let error =
            read_history(format!("{good}\n{}", &good[..40]).as_bytes()).map(|_| ()).expect_err("cut off");
        assert!(error.to_string().starts_with("line 2: is cut off"), "{error}");
    }

    #[test]
    fn an_overlong_line_is_refused() {
        let error = read_history(std::io::Cursor::new(vec![b' '; LINE_BYTES_MAX + 1]))
            .map(|_| ())
            .expect_err("too long");
        assert!(error.to_string().contains("is longer than"), "{error}");
    }
}
