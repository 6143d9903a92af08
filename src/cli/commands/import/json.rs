//! Reads pairs from a file that is one JSON document. Three shapes are known:
//!
//! ```text
//! an object          {"color": "green", "size": 3}
//! etcd's export      {"header": {…}, "kvs": [{"key": "…", "value": "…"}, …], "count": 2}
//! Consul's export    [{"key": "…", "flags": 0, "value": "…"}, …]
//! ```
//!
//! The document may be larger than memory, so it is never built as a value. Instead [`JsonPairReader`] is a serde
//! visitor that passes each pair on as soon as it is parsed. The library's [`ForeignExportDecoder`] decodes the entries
//! of etcd and Consul. Messages name a pair by its number, since the whole document may be one line.
//!
//! serde calls the visitor in this order:
//!
//! - An object: `visit_map`, in which each member is a pair.
//! - Consul's export: `visit_seq`, in which each element is a pair.
//! - etcd's export: `visit_map`, which checks the outer fields and reaches `visit_seq` for the field `kvs`.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, BufReader};

use encoding_rs_rw::{DecodingReader, MalformedError};
use raftmap::lines::pairs::{ForeignExportDecoder, ForeignPair, ImportedPair};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::formats::{ImportFormat, ImportOptions, LimitedReader, PairSink};
use super::text::not_utf8_message;

/// A serde visitor for the whole document, and also for the list `kvs` inside etcd's export.
struct JsonPairReader<'a, 'b> {
    format: ImportFormat,
    options: &'a ImportOptions,
    /// Decodes the entries of etcd's or Consul's list.
    export: ForeignExportDecoder,
    /// Receives each pair.
    sink: PairSink<'b>,
    /// The number of bytes read since the last pair. The [`LimitedReader`] counts them and fails if they are too many,
    /// so the visitor must reset the count after each pair.
    read: &'a Cell<usize>,
    /// The number of pairs read so far.
    pairs: usize,
    /// The error with which the sink stopped the reading. It is kept here so that it is not reported as a parse error.
    sink_error: Option<String>,
}

/// Reads a JSON document in `format` from `input`, and passes each pair to `sink`.
pub(super) fn read_json_pairs(
    format: ImportFormat,
    input: impl BufRead,
    options: &ImportOptions,
    sink: PairSink<'_>,
) -> Result<(), String> {
    let read = Cell::new(0);
    let input = DecodingReader::new(input, encoding_rs::UTF_8.new_decoder_without_bom_handling());
    let mut input = BufReader::new(LimitedReader { input, read: &read });
    let mut document = serde_json::Deserializer::from_reader(&mut input);
    let mut reader = JsonPairReader {
        format,
        options,
        // The default decoder tells etcd's entries from Consul's by their fields.
        export: match format {
            ImportFormat::Etcd => ForeignExportDecoder::for_etcd(),
            ImportFormat::Consul => ForeignExportDecoder::for_consul(),
            _ => ForeignExportDecoder::default(),
        },
        sink,
        read: &read,
        pairs: 0,
        sink_error: None,
    };

    let (name, ended) = match format {
        ImportFormat::Consul => ("Consul's export", document.deserialize_seq(&mut reader)),
        ImportFormat::GuessedList => ("a list of pairs", document.deserialize_seq(&mut reader)),
        // The input is either etcd's whole document, or only its list `kvs`.
        ImportFormat::Etcd => ("etcd's export", document.deserialize_any(&mut reader)),
        ImportFormat::Json
        | ImportFormat::Jsonl
        | ImportFormat::Csv
        | ImportFormat::Env
        | ImportFormat::GuessedEnv
        | ImportFormat::Properties => ("a JSON object", document.deserialize_map(&mut reader)),
    };

    // `end` fails if anything but white space follows the document.
    match ended.and_then(|()| document.end()) {
        Ok(()) => options.reject_keys_only_export(reader.export.is_keys_only_export()),
        // The parser has taken the first slash of a comment.
        Err(error) if error.is_syntax() && matches!(input.fill_buf(), Ok([b'/' | b'*', ..])) => Err(format!(
            "line {}: has a comment, and import reads a JSON object without comments: remove them all",
            error.line()
        )),
        Err(error) if error.is_io() => {
            let (line, error) = (error.line().max(1), io::Error::from(error));
            Err(MalformedError::wrapped_in(&error).map_or(format!("line {line}: {error}"), |_| not_utf8_message(line)))
        }
        Err(error) if error.is_data() && format == ImportFormat::GuessedList && reader.pairs == 0 => {
            Err("is a list, and no export of etcd or Consul: convert it to one object whose members are the pairs, as \
                 `jq 'map({(.name): .role}) | add'` does with the fields `name` and `role`"
                .into())
        }
        Err(error) => Err(reader.sink_error.unwrap_or_else(|| format!("as {name}: {error}"))),
    }
}

impl JsonPairReader<'_, '_> {
    /// Passes the next pair to the sink. `pair` is the key and the value, or the reason why they could not be decoded.
    fn send_pair_to_sink<E: de::Error>(&mut self, pair: Result<(Vec<u8>, Vec<u8>), String>) -> Result<(), E> {
        self.read.set(0);
        self.pairs += 1;
        let (key, value) = pair.map_err(|why| E::custom(format!("pair {}: {why}", self.pairs)))?;

        // serde can be stopped only by an error. The text "stopped" is never shown, because `sink_error` replaces it.
        self.sink_error =
            (self.sink)(ImportedPair { line: self.pairs, key, value, ttl: None, until: None, version: 0 })
                .err();
        if self.sink_error.is_some() { Err(E::custom("stopped")) } else { Ok(()) }
    }

    /// Reads the outer object of etcd's export. Without `--partial`, it fails if the object shows that pairs are
    /// missing.
    fn read_etcd_members<'de, A: MapAccess<'de>>(&mut self, mut members: A) -> Result<(), A::Error> {
        let mut count = None::<u64>;
        while let Some(name) = members.next_key::<String>()? {
            match name.as_str() {
                "kvs" => members.next_value_seed(&mut *self)?,
                "more" => {
                    let has_more = members.next_value::<bool>()?;
                    if has_more && !self.options.partial {
                        return Err(de::Error::custom(
                            "it says `more`, so --limit has left keys out; --partial takes it as it is",
                        ));
                    }
                }
                // etcd's HTTP gateway writes numbers as strings.
                "count" => {
                    count = members.next_value::<Box<RawValue>>()?.get().trim_matches('"').parse().ok()
                }
                "header" => _ = members.next_value::<IgnoredAny>()?,
                other => return Err(de::Error::unknown_field(other, &["header", "kvs", "more", "count"])),
            }
        }

        if let Some(count) = count
            && count != self.pairs as u64
            && !self.options.partial
        {
            return Err(de::Error::custom(format!(
                "it counts {count} pairs, and has {}; --partial takes it as it is",
                self.pairs
            )));
        }
        Ok(())
    }
}

/// Returns the bytes to store for the JSON `value` of `key`. A string gives its text, and a number or a boolean stays
/// as it is written. Anything else is refused.
fn json_value_bytes(key: &str, value: &RawValue) -> Result<Vec<u8>, String> {
    let what = match value.get().bytes().next() {
        Some(b'"') => {
            return serde_json::from_str::<String>(value.get())
                .map(Vec::from)
                .map_err(|error| error.to_string());
        }
        Some(b'{') => "an object",
        Some(b'[') => "a list",
        Some(b'n') => "null",
        _ => return Ok(value.get().into()),
    };

    Err(format!(
        "the value of `{key}` is {what}, and a value is bytes: make it a string, as `jq 'map_values(tostring)'` does, \
         or keep it as JSON with --json-values"
    ))
}

impl<'de> Visitor<'de> for &mut JsonPairReader<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self.format, ImportFormat::Consul | ImportFormat::GuessedList) {
            "a list"
        } else {
            "an object"
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        if self.format == ImportFormat::Etcd {
            return self.read_etcd_members(members);
        }

        while let Some((key, value)) = members.next_entry::<String, Box<RawValue>>()? {
            let value = if self.options.json_values {
                Ok(value.get().into())
            } else {
                json_value_bytes(&key, &value)
            };
            self.send_pair_to_sink(value.map(|value| (key.into(), value)))?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(entry) = list.next_element::<ForeignPair>()? {
            let pair = self.export.decode_next_pair(entry, self.options.lossy);
            self.send_pair_to_sink(pair)?;
        }
        Ok(())
    }
}

/// Lets the reader visit the list `kvs` as the value of a field, without collecting it.
impl<'de> DeserializeSeed<'de> for &mut JsonPairReader<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, list: D) -> Result<(), D::Error> {
        list.deserialize_seq(self)
    }
}
