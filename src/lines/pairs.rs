//! The format of `raftmap export` and `raftmap import`: a map's pairs, one per line.
//!
//! ```text
//! {"key":"color","value":"green","version":7}
//! {"key":"code","value":"4711","version":9,"for_ms":60000,"until_ms":1800000060000}
//! {"pairs":2,"index":9}
//! ```
//!
//! `version` is the log index of the key's last change. `for_ms` is its remaining TTL, and `until_ms` the Unix time in
//! milliseconds at which that TTL ends. Exports of 0.8.0 and earlier lack `until_ms`. The last line is the *trailer*.
//! It has the number of pairs, and the log index at which they were read. A file without a trailer is truncated.
//! Several exports may be concatenated, and each trailer then counts the pairs since the previous one.
//!
//! [`ExportReader`] reads this format. It also accepts lines with *foreign* pairs, which were exported by etcd or
//! Consul.
//!
//! The fields tell the three kinds of pairs apart. Each of these lines has the key `a` and the value `b`:
//!
//! | source  | line                                             |
//! |---------|--------------------------------------------------|
//! | raftmap | `{"key":"a","value":"b"}`                        |
//! | etcd    | `{"key":"YQ==","value":"Yg==","mod_revision":5}` |
//! | Consul  | `{"key":"a","value":"Yg==","flags":0}`           |
//!
//! A *lossy* import accepts foreign pairs with properties that raftmap cannot store, and drops those properties. An
//! error is worded to follow the line's number, as in "line 7: has no `key`".

use std::io::BufRead;
use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::{LineError, decode_bytes_field, insert_bytes_field, next_line};

/// The hint shown after a malformed line.
const EXAMPLE_PAIR_LINE: &str = r#"a line has one pair: {"key":"color","value":"green"}; for other files see --format, as in --format json"#;
/// The fields of raftmap's own format.
const EXPORT_LINE_FIELDS: [&str; 9] =
    ["key", "key_base64", "value", "value_base64", "version", "for_ms", "until_ms", "pairs", "index"];
/// The first bytes of a backup file, which a user may mistake for an export.
const BACKUP_FILE_MAGIC: &[u8] = b"RAFTSNP";

/// Returns the JSON object of one pair, which had the TTL `ttl` left at the time `read_at`. A TTL is written as at least
/// 1 ms, because the format does not allow 0.
pub fn pair_to_json(
    key: &[u8],
    value: &[u8],
    version: u64,
    ttl: Option<Duration>,
    read_at: SystemTime,
) -> Value {
    let mut object = Map::new();
    insert_bytes_field(&mut object, "key", key);
    insert_bytes_field(&mut object, "value", value);
    object.insert("version".into(), version.into());

    if let Some(ttl) = ttl {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        object.insert("for_ms".into(), millis(ttl).max(1).into());
        object.insert("until_ms".into(), millis(unix_time(read_at).saturating_add(ttl)).into());
    }

    object.into()
}

fn unix_time(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns the trailer for `pairs` pairs, which were read at the applied index `index` or later.
pub fn export_trailer_json(pairs: u64, index: u64) -> Value {
    json!({ "pairs": pairs, "index": index })
}

/// A pair that was read from a file.
#[derive(Debug, PartialEq, Eq)]
pub struct ImportedPair {
    /// The line number, from 1.
    pub line: usize,
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
    /// The TTL that the key had left when the file was written, if the file gives one.
    pub ttl: Option<Duration>,
    /// The Unix time at which the key expires, if the file gives one.
    pub until: Option<Duration>,
    /// The key's version in the cluster that it was exported from, or 0 if the file gives none.
    pub version: u64,
}

impl ImportedPair {
    /// Returns the TTL that is left at the time `now`: zero if the key has expired, and `None` if it never does. A clock
    /// that is behind the exporter's does not lengthen it beyond `ttl`.
    pub fn ttl_at(&self, now: SystemTime) -> Option<Duration> {
        let by_date = self.until.map(|until| until.saturating_sub(unix_time(now)));
        self.ttl.into_iter().chain(by_date).min()
    }
}

/// Returns whether a file that starts with the bytes `head` is meant to be in this format: its first line has a key or
/// a value, or is a trailer.
///
/// A pair that is spread over several lines also counts. The reader then refuses the file, which would otherwise be
/// taken for a single JSON object, and imported as one pair per field.
pub fn starts_like_export(head: &[u8]) -> bool {
    // `members` is all the text after the opening brace, and `line` is the part of it in the same line.
    let head = String::from_utf8_lossy(head);
    let Some(members) = head.trim_start().strip_prefix('{') else { return false };
    let line = members.lines().next().unwrap_or_default();

    match serde_json::from_str::<Map<String, Value>>(&format!("{{{line}")) {
        Ok(object) => is_like_trailer(&object) || is_like_pair(&object),
        // The first line is no complete object: it is cut off or malformed, or the object goes on in further lines.
        // Judge by the name of the first field.
        Err(_) => {
            let Some(quoted) = members.trim_start().strip_prefix('"') else { return false };
            let Some((first_name, _)) = quoted.split_once('"') else { return false };
            let begins_in_first_line = !line.trim().is_empty();
            EXPORT_LINE_FIELDS.contains(&first_name) && (begins_in_first_line || members.contains("\"value"))
        }
    }
}

/// Returns whether `object` has the field `pairs`, and at most a numeric `index` besides.
fn is_like_trailer(object: &Map<String, Value>) -> bool {
    let has_only_trailer_fields = object.keys().all(|name| name == "pairs" || name == "index");
    let is_index_numeric = match object.get("index") {
        Some(Value::String(text)) => text.parse::<f64>().is_ok(),
        Some(index) => index.is_number(),
        None => true,
    };
    object.contains_key("pairs") && has_only_trailer_fields && is_index_numeric
}

/// Returns whether `object` is meant as a pair: it has a value, or is etcd's, or has a key and no unknown fields.
fn is_like_pair(object: &Map<String, Value>) -> bool {
    let has_value = object.contains_key("value") || object.contains_key("value_base64");
    let has_key = object.contains_key("key") || object.contains_key("key_base64");
    let is_from_etcd = object.contains_key("key") && object.contains_key("mod_revision");
    let has_only_known_fields = object.keys().all(|name| EXPORT_LINE_FIELDS.contains(&name.as_str()));
    has_value || is_from_etcd || (has_key && has_only_known_fields)
}

/// A pair as etcd or Consul export it. Both encode values as base64, and etcd also encodes keys.
///
/// The capitalized names are those of Consul's HTTP API. The fields that begin with `_` are accepted and ignored.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForeignPair {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Value")]
    value: Option<String>,
    /// Consul's number for an application's own use. Its presence marks the pair as Consul's.
    #[serde(alias = "Flags")]
    flags: Option<u64>,
    /// etcd's revision of the key. Only its presence matters, which marks the pair as etcd's.
    mod_revision: Option<IgnoredAny>,
    /// The id of the key's lease in etcd, as a number or a text. 0 means no lease.
    lease: Option<Value>,
    #[serde(alias = "Namespace")]
    namespace: Option<String>,
    #[serde(alias = "Partition")]
    partition: Option<String>,
    #[serde(rename = "create_revision", alias = "CreateIndex")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "version", alias = "ModifyIndex")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "LockIndex")]
    _lock_index: Option<IgnoredAny>,
}

impl ForeignPair {
    /// Returns the decoded key and value. raftmap cannot store etcd's lease or Consul's flags: they are dropped if
    /// `lossy` is set, and make the pair an error otherwise.
    ///
    /// # Errors
    /// A message that says what is wrong with the pair.
    pub fn decode_key_and_value(self, lossy: bool) -> Result<(Vec<u8>, Vec<u8>), String> {
        let decode = |name, text: &str| {
            STANDARD.decode(text).map_err(|error| format!("`{name}` is not base64: {error}"))
        };

        // etcd's keys are base64, and Consul's are plain text.
        let key = match (self.mod_revision, self.flags) {
            (Some(_), None) => decode("key", &self.key)?,
            (None, Some(_)) => self.key.into(),
            _ => {
                return Err("has neither etcd's `mod_revision` nor Consul's `flags`, so nothing says whether its value is base64; \
                            if it is, pass --format consul or --format etcd; if not, make lines of the list with `jq -c '.[]'`"
                    .into());
            }
        };

        if !lossy && self.lease.is_some_and(|lease| lease != 0 && lease != "0") {
            return Err(
                "has an etcd lease, whose TTL is not in the export; --lossy stores it without a TTL".into()
            );
        }
        if !lossy && self.flags.is_some_and(|flags| flags != 0) {
            return Err(
                "has Consul flags, which raftmap does not support; --lossy stores it without them".into()
            );
        }

        Ok((key, decode("value", self.value.as_deref().unwrap_or_default())?))
    }
}

/// Decodes the pairs of one export of etcd or Consul, and checks the properties that concern several pairs.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ForeignExportDecoder {
    /// Consul's partition and namespace of the first pair, as `partition/namespace`. Keys of different scopes could
    /// collide in one map.
    scope: Option<String>,
    /// Whether all pairs so far are etcd's and lack a value. `None` before the first pair.
    has_only_keys: Option<bool>,
    /// The program that the export is known to come from. If `None`, each pair must show that by its fields.
    source: Option<ForeignSource>,
}

/// A program whose exports can be imported.
#[derive(Clone, Copy, Debug)]
enum ForeignSource {
    Etcd,
    Consul,
}

impl ForeignExportDecoder {
    /// Returns a decoder for a file that is known to be etcd's, whose pairs therefore need no `mod_revision`.
    pub fn for_etcd() -> Self {
        Self { source: Some(ForeignSource::Etcd), ..Self::default() }
    }

    /// Returns a decoder for a file that is known to be Consul's, whose pairs therefore need no `flags`.
    pub fn for_consul() -> Self {
        Self { source: Some(ForeignSource::Consul), ..Self::default() }
    }

    /// Returns the key and the value of the export's next pair, as [`ForeignPair::decode_key_and_value`] does.
    ///
    /// # Errors
    /// The errors of [`ForeignPair::decode_key_and_value`]. Unless `lossy` is set, it is also an error if the pair is
    /// from another Consul partition or namespace than the first pair.
    pub fn decode_next_pair(
        &mut self,
        mut pair: ForeignPair,
        lossy: bool,
    ) -> Result<(Vec<u8>, Vec<u8>), String> {
        // A file that was written by hand omits the field that tells the two programs apart.
        if pair.mod_revision.is_none() && pair.flags.is_none() {
            match self.source {
                Some(ForeignSource::Etcd) => pair.mod_revision = Some(IgnoredAny),
                Some(ForeignSource::Consul) => pair.flags = Some(0),
                None => {}
            }
        }

        // All pairs must be in the scope of the first pair. A missing or empty name means `default`.
        let [partition, namespace] = [&pair.partition, &pair.namespace]
            .map(|name| name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default"));
        let scope = format!("{partition}/{namespace}");
        let first = self.scope.get_or_insert_with(|| scope.clone());
        if !lossy && *first != scope {
            return Err(format!(
                "is in Consul's partition and namespace `{scope}`, and the first pair in `{first}`: export each by itself; \
                 --lossy merges them"
            ));
        }

        let is_only_key = pair.mod_revision.is_some() && pair.value.is_none();
        self.has_only_keys = Some(self.has_only_keys.unwrap_or(true) && is_only_key);
        pair.decode_key_and_value(lossy)
    }

    /// Returns whether there were pairs, and all of them were etcd's and lacked a value. That is what
    /// `etcdctl get --keys-only` prints, but also how etcd exports values that are all empty.
    pub fn is_keys_only_export(&self) -> bool {
        self.has_only_keys == Some(true)
    }
}

/// An iterator over the pairs of an export, which reads one line at a time. After the last pair,
/// [`Self::has_read_trailer`] tells whether the file was complete.
pub struct ExportReader<R> {
    input: R,
    /// The current line.
    bytes: Vec<u8>,
    /// The number of the current line, from 1.
    line: usize,
    /// The number of pairs since the last trailer.
    pairs_since_trailer: u64,
    /// Whether a trailer has been read, and no pair after it.
    is_complete: bool,
    /// Whether lines may have been removed on purpose, so that the trailer's count is not checked.
    partial: bool,
    /// Whether a foreign pair's lease or flags are dropped instead of refused.
    lossy: bool,
    foreign: ForeignExportDecoder,
    /// The highest `index` of any trailer so far.
    index: u64,
}

/// A line's JSON fields, before validation. A line with the field `pairs` is a trailer.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UnvalidatedExportLine {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    pairs: Option<Value>,
    index: Option<Value>,
    for_ms: Option<NonZeroU64>,
    until_ms: Option<u64>,
    version: Option<Value>,
}

impl<R: BufRead> ExportReader<R> {
    /// Returns a reader that begins at the first line of `input`.
    pub fn new(input: R) -> Self {
        Self {
            input,
            bytes: Vec::new(),
            line: 0,
            pairs_since_trailer: 0,
            is_complete: false,
            partial: false,
            lossy: false,
            foreign: ForeignExportDecoder::default(),
            index: 0,
        }
    }

    /// If `partial` is set, accepts the pairs even if a trailer gives a different count.
    #[must_use]
    pub fn allow_count_mismatch(self, partial: bool) -> Self {
        Self { partial, ..self }
    }

    /// If `lossy` is set, accepts pairs of etcd and Consul that have leases or flags, and drops those.
    #[must_use]
    pub fn allow_dropping_metadata(self, lossy: bool) -> Self {
        Self { lossy, ..self }
    }

    /// Returns whether a trailer has followed the last pair, which marks the file as complete.
    pub fn has_read_trailer(&self) -> bool {
        self.is_complete
    }

    /// Returns the log index that the exporting cluster had reached, according to the trailers so far, or 0 if no
    /// trailer has given an index.
    pub fn log_index_from_trailers(&self) -> u64 {
        self.index
    }

    /// Returns [`ForeignExportDecoder::is_keys_only_export`] for the foreign pairs so far. Lines in raftmap's own
    /// format do not count.
    pub fn is_keys_only_export(&self) -> bool {
        self.foreign.is_keys_only_export()
    }

    /// Returns the next pair, or `None` at the end of the input. Trailers are checked and skipped. An error concerns
    /// the line `self.line`.
    fn read(&mut self) -> Result<Option<ImportedPair>, String> {
        while self.advance_line()? {
            let text = self.bytes.as_slice();
            if text.trim_ascii().is_empty() {
                continue;
            }

            if text.starts_with(BACKUP_FILE_MAGIC) {
                return Err("is a backup: `raftmap export --from` converts it to JSON lines".into());
            }
            std::str::from_utf8(text).map_err(|_| "is not UTF-8: save the file with that encoding")?;

            let raw: UnvalidatedExportLine = match serde_json::from_slice(text) {
                Ok(raw) => raw,
                // A line that is not in raftmap's format may be etcd's or Consul's.
                Err(error) => {
                    let foreign = parse_foreign_line(text).ok_or_else(|| describe_json_error(&error))?;
                    let (key, value) = self.foreign.decode_next_pair(foreign, self.lossy)?;
                    return Ok(Some(self.count_and_build_pair(key, value, None)));
                }
            };

            // The line is a trailer.
            if let Some(declared) = raw.pairs {
                if raw.key.is_some() || raw.key_base64.is_some() {
                    return Err("has both a key and `pairs`: the count has a line of its own".into());
                }
                self.check_trailer_pair_count(&declared)?;
                self.index = self.index.max(raw.index.and_then(|index| index.as_u64()).unwrap_or(0));
                continue;
            }

            let key = decode_bytes_field("key", raw.key.as_deref(), raw.key_base64.as_deref())?;
            let value = decode_bytes_field("value", raw.value.as_deref(), raw.value_base64.as_deref())?;
            let version = raw.version.and_then(|version| version.as_u64()).unwrap_or(0);
            let until = raw.until_ms.map(Duration::from_millis);
            return Ok(Some(ImportedPair {
                version,
                until,
                ..self.count_and_build_pair(key, value, raw.for_ms)
            }));
        }
        Ok(None)
    }

    /// Reads the next line into `bytes`, and returns `false` at the end of the input. A line that cannot be read is
    /// counted too, so that the error names it.
    fn advance_line(&mut self) -> Result<bool, String> {
        let has_line = next_line(&mut self.input, &mut self.bytes);
        if !matches!(has_line, Ok(false)) {
            self.line += 1;
        }
        has_line
    }

    /// Counts a pair towards the next trailer, and returns it without a version.
    fn count_and_build_pair(
        &mut self,
        key: Vec<u8>,
        value: Vec<u8>,
        for_ms: Option<NonZeroU64>,
    ) -> ImportedPair {
        self.pairs_since_trailer += 1;
        self.is_complete = false;

        ImportedPair {
            line: self.line,
            key,
            value,
            ttl: for_ms.map(|millis| Duration::from_millis(millis.get())),
            until: None,
            version: 0,
        }
    }

    /// Checks a trailer's count, `declared`, against the pairs since the previous trailer, and marks the file as
    /// complete.
    fn check_trailer_pair_count(&mut self, declared: &Value) -> Result<(), String> {
        let counted = std::mem::take(&mut self.pairs_since_trailer);

        // Spreadsheets and scripts may have rewritten 3 as 3.0, or as a text.
        let number = declared.as_str().map_or_else(|| declared.to_string(), str::to_owned);
        if !self.partial && number.strip_suffix(".0").unwrap_or(&number) != counted.to_string() {
            return Err(format!(
                "the count in this line is {declared} pairs, but {counted} precede it: the file was cut or edited, see --partial"
            ));
        }

        self.is_complete = true;
        Ok(())
    }
}

/// Parses a line as a pair of etcd or Consul. Returns `None` unless the line has a field that marks it as theirs.
fn parse_foreign_line(text: &[u8]) -> Option<ForeignPair> {
    let pair = serde_json::from_slice::<ForeignPair>(text).ok()?;
    let is_marked = pair.flags.is_some() || pair.mod_revision.is_some();
    is_marked.then_some(pair)
}

/// Describes a malformed line. This leaves out serde's line number, because the caller reports the line of the file.
fn describe_json_error(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let reason = message.split(" at line ").next().unwrap_or_default();
    format!("{reason} in column {}; {EXAMPLE_PAIR_LINE}", error.column())
}

impl<R: BufRead> Iterator for ExportReader<R> {
    type Item = Result<ImportedPair, LineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let read = self.read().map_err(|reason| LineError { line: self.line.max(1), reason });
        read.transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type KeysAndValues = Vec<(Vec<u8>, Vec<u8>)>;

    /// Also returns whether the file is complete.
    fn read(text: &[u8]) -> (KeysAndValues, bool) {
        let mut pairs = ExportReader::new(text);
        let found = pairs.by_ref().map(|pair| pair.map(|pair| (pair.key, pair.value)));
        (found.collect::<Result<_, _>>().expect("a file of pairs"), pairs.has_read_trailer())
    }

    #[test]
    fn exported_pairs_round_trip_and_a_missing_trailer_is_detected() {
        let strange: &[u8] = &[0xff, 0, b'"'];
        let pairs = [(b"a\n".to_vec(), b"x".to_vec()), (strange.to_vec(), strange.to_vec())];
        let mut lines: Vec<String> = pairs
            .iter()
            .map(|(key, value)| pair_to_json(key, value, 7, None, SystemTime::UNIX_EPOCH).to_string())
            .collect();
        assert_eq!(read(lines.join("\n").as_bytes()), (pairs.to_vec(), false), "cut off");
        lines.push(export_trailer_json(2, 9).to_string());
        assert_eq!(read(lines.join("\n").as_bytes()), (pairs.to_vec(), true));
    }

    #[test]
    fn a_ttl_is_kept_and_lines_of_etcd_and_consul_are_decoded() {
        let check = |line: &str, ttl| {
            let found = ExportReader::new(line.as_bytes()).next().map(|pair| ImportedPair {
                version: 0,
                until: None,
                ..pair.expect(line)
            });
            assert_eq!(
                found,
                Some(ImportedPair {
                    line: 1,
                    key: b"a".into(),
                    value: b"x".into(),
                    ttl,
                    until: None,
                    version: 0
                })
            );
        };
        let ttl = Some(Duration::from_millis(1_500));
        check(&pair_to_json(b"a", b"x", 7, ttl, SystemTime::UNIX_EPOCH).to_string(), ttl);
        check(
            &pair_to_json(b"a", b"x", 7, Some(Duration::ZERO), SystemTime::UNIX_EPOCH).to_string(),
            Some(Duration::from_millis(1)),
        );
        check(r#"{"key":"a","flags":0,"value":"eA=="}"#, None);
        check(r#"{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"eA=="}"#, None);
    }

    #[test]
    fn a_ttl_runs_on_from_the_date_of_its_export() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let dated = pair_to_json(b"a", b"x", 7, Some(Duration::from_secs(60)), at(1_000)).to_string();
        assert_eq!(dated, r#"{"for_ms":60000,"key":"a","until_ms":1060000,"value":"x","version":7}"#);

        let left = |line: &str, now| {
            let pair = ExportReader::new(line.as_bytes()).next().unwrap().unwrap();
            pair.ttl_at(at(now)).map(|left| left.as_secs())
        };
        assert_eq!([900, 1_045, 2_000].map(|now| left(&dated, now)), [Some(60), Some(15), Some(0)]);
        assert_eq!(left(r#"{"key":"a","value":"x","until_ms":1060000}"#, 1_045), Some(15));
        assert_eq!(left(r#"{"key":"a","value":"x","for_ms":60000}"#, 2_000), Some(60));
        assert_eq!(left(r#"{"key":"a","value":"x"}"#, 2_000), None);
    }

    #[test]
    fn an_export_resaved_with_crlf_or_other_number_formats_is_read() {
        let expected = (vec![(b"a".to_vec(), b"x".to_vec())], true);
        for text in [
            "{\"key\":\"a\",\"value\":\"x\",\"version\":3}\n{\"pairs\":1,\"index\":3}\n",
            "{\"key\":\"a\",\"value\":\"x\"}\r\n\r\n{\"pairs\":1}\r\n \r\n",
            "{\"value\":\"x\",\"key\":\"a\",\"version\":\"3\"}\n{\"index\":3.0,\"pairs\":1.0}",
            "{\"key\":\"a\",\"value\":\"x\"}\n{\"pairs\":\"1\"}",
        ] {
            assert_eq!(read(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn an_invalid_export_line_is_reported_with_its_number_and_reason() {
        let good = r#"{"key":"a","value":"x"}"#;
        for (bad, message) in [
            ("[", "a line has one pair"),
            ("```", "a line has one pair"),
            (r#"{"key":"a","value":12}"#, "integer `12`"),
            (r#"{"key":"a","value":"x","ttl":5}"#, "unknown field `ttl`"),
            (r#"{"key":"a"}"#, "has no `value`"),
            (r#"{"key_base64":"?","value":"x"}"#, "not base64"),
            (r#"{"pairs":3}"#, "is 3 pairs, but 1 precede it"),
            (r#"{"pairs":1,"key":"b","value":"x"}"#, "has both a key and `pairs`"),
            (r#"{"pairs":null,"key":"a"}"#, "has no `value`"),
        ] {
            let text = format!("{good}\n\n{bad}\n");
            let error = ExportReader::new(text.as_bytes()).find_map(Result::err).expect(bad).to_string();
            assert!(error.starts_with("line 3: ") && error.contains(message), "{bad}: {error}");
        }
    }
}
