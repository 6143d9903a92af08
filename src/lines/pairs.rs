//! The pairs of a map: one a line, with `key`, `value` and `version`, and a last line that says how many
//! there are. A file without it was cut off.

use std::io::BufRead;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{LineError, insert_bytes, next_line, text, text_or_base64};

/// What a line is to look like.
const EXAMPLE: &str = r#"a line has one pair: {"key":"color","value":"green"}"#;

/// A pair as an object.
pub fn pair(key: &[u8], value: &[u8], version: u64) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    insert_bytes(&mut object, "value", value);
    object.insert("version".into(), version.into());
    object.into()
}

/// The last line of so many pairs: the map had them when it had applied `index`, or later.
pub fn end(pairs: u64, index: u64) -> Value {
    json!({ "pairs": pairs, "index": index })
}

/// A line of a file of pairs.
#[derive(Debug, PartialEq, Eq)]
pub struct Pair {
    /// Its number, from 1.
    pub line: usize,
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

/// Reads pairs, a line at a time.
pub struct Pairs<R> {
    input: R,
    bytes: Vec<u8>,
    line: usize,
    /// Since the last line that said how many.
    counted: u64,
    whole: bool,
    /// Lines may have been taken out.
    partial: bool,
    /// The highest `index` of a last line.
    index: u64,
}

/// A line, as it is spelled. A version belongs to the cluster that it came from, and is not read.
#[derive(Deserialize)]
struct Raw {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    pairs: Option<Value>,
    index: Option<Value>,
}

impl<R: BufRead> Pairs<R> {
    /// Begins at the first line.
    pub fn new(input: R) -> Self {
        Self { input, bytes: Vec::new(), line: 0, counted: 0, whole: false, partial: false, index: 0 }
    }

    /// Takes the pairs that are there, whatever a line says of their number.
    #[must_use]
    pub fn partial(self) -> Self {
        Self { partial: true, ..self }
    }

    /// How many lines were read.
    pub fn lines(&self) -> usize {
        self.line
    }

    /// Whether the last line that was read said that nothing is missing.
    pub fn is_whole(&self) -> bool {
        self.whole
    }

    /// The log index that the exporting cluster had reached, as the last lines so far give it; 0 if none does.
    pub fn index(&self) -> u64 {
        self.index
    }

    fn read(&mut self) -> Result<Option<Pair>, String> {
        while next_line(&mut self.input, &mut self.bytes)? {
            self.line += 1;
            let text = text(self.line, &self.bytes);
            if text.trim_ascii().is_empty() {
                continue;
            }
            if text.starts_with(b"RAFTSNP") {
                return Err("is a backup: `raftmap export --from` makes lines of it".into());
            }
            std::str::from_utf8(text).map_err(|_| "is no UTF-8: save the file with that encoding")?;
            let raw: Raw = serde_json::from_slice(text).map_err(|error| malformed(&error))?;
            if let Some(told) = raw.pairs {
                self.check_count(&told)?;
                self.index = self.index.max(raw.index.and_then(|index| index.as_u64()).unwrap_or(0));
                continue;
            }
            let key = text_or_base64("key", raw.key.as_deref(), raw.key_base64.as_deref())?;
            let value = text_or_base64("value", raw.value.as_deref(), raw.value_base64.as_deref())?;
            (self.counted, self.whole) = (self.counted + 1, false);
            return Ok(Some(Pair { line: self.line, key, value }));
        }
        Ok(None)
    }

    fn check_count(&mut self, told: &Value) -> Result<(), String> {
        let counted = std::mem::take(&mut self.counted);
        // Spreadsheets and scripts write 3 as 3.0, or as a text.
        let number = told.as_str().map_or_else(|| told.to_string(), str::to_owned);
        if !self.partial && number.strip_suffix(".0").unwrap_or(&number) != counted.to_string() {
            return Err(format!("says that there are {told} pairs before it, and there are {counted}"));
        }
        self.whole = true;
        Ok(())
    }
}

/// The line is named already.
fn malformed(error: &serde_json::Error) -> String {
    let words = error.to_string();
    let what = words.split(" at line ").next().unwrap_or_default();
    format!("{what} in column {}; {EXAMPLE}", error.column())
}

impl<R: BufRead> Iterator for Pairs<R> {
    type Item = Result<Pair, LineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let read = self.read().map_err(|what| LineError { line: self.line.max(1), what });
        read.transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type KeysAndValues = Vec<(Vec<u8>, Vec<u8>)>;

    /// With whether nothing is missing.
    fn read(text: &[u8]) -> (KeysAndValues, bool) {
        let mut pairs = Pairs::new(text);
        let found = pairs.by_ref().map(|pair| pair.map(|pair| (pair.key, pair.value)));
        (found.collect::<Result<_, _>>().expect("a file of pairs"), pairs.is_whole())
    }

    #[test]
    fn pairs_come_back_as_they_were() {
        let strange: &[u8] = &[0xff, 0, b'"'];
        let pairs = [(b"a\n".to_vec(), b"x".to_vec()), (strange.to_vec(), strange.to_vec())];
        let mut lines: Vec<String> =
            pairs.iter().map(|(key, value)| pair(key, value, 7).to_string()).collect();
        assert_eq!(read(lines.join("\n").as_bytes()), (pairs.to_vec(), false), "cut off");
        lines.push(end(2, 9).to_string());
        assert_eq!(read(lines.join("\n").as_bytes()), (pairs.to_vec(), true));
    }

    #[test]
    fn a_file_is_read_as_others_save_it() {
        let expected = (vec![(b"a".to_vec(), b"x".to_vec())], true);
        for text in [
            "{\"key\":\"a\",\"value\":\"x\",\"version\":3}\n{\"pairs\":1,\"index\":3}\n",
            "\u{feff}{\"key\":\"a\",\"value\":\"x\"}\r\n\r\n{\"pairs\":1}\r\n \r\n",
            "{\"value\":\"x\",\"key\":\"a\",\"version\":\"3\"}\n{\"index\":3.0,\"pairs\":1.0}",
            "{\"key\":\"a\",\"value\":\"x\"}\n{\"pairs\":\"1\"}",
        ] {
            assert_eq!(read(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line() {
        let good = r#"{"key":"a","value":"x"}"#;
        for (bad, words) in [
            ("[", "a line has one pair"),
            ("```", "a line has one pair"),
            (r#"{"key":"a","value":12}"#, "integer `12`"),
            (r#"{"key":"a"}"#, "has no `value`"),
            (r#"{"key_base64":"?","value":"x"}"#, "no base64"),
            (r#"{"pairs":3}"#, "there are 3 pairs before it, and there are 1"),
            (r#"{"pairs":null,"key":"a"}"#, "has no `value`"),
        ] {
            let text = format!("{good}\n\n{bad}\n");
            let error = Pairs::new(text.as_bytes()).find_map(Result::err).expect(bad).to_string();
            assert!(error.starts_with("line 3: ") && error.contains(words), "{bad}: {error}");
        }
    }
}
