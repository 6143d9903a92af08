//! Escapes text so that it is safe to display.
//!
//! Keys, values, paths and peers' messages may contain characters that control a terminal, reorder a line, or are
//! invisible. The command's output and the HTTP listener's responses therefore pass through this module before they
//! leave the process.
//!
//! Characters are escaped as `\uXXXX`, as in JSON, so an escaped JSON text keeps its value. `printf %b` in bash decodes
//! these escapes too.

use std::borrow::Cow;
use std::fmt::Write;

/// Returns whether a character acts on a display instead of showing on it. Joiners do not count, because some scripts
/// and emoji need them. The status page's `page.js` has the same list.
fn is_display_control(character: char) -> bool {
    character.is_control()
        || matches!(character,
            // Bidirectional marks, embeddings, overrides and isolates.
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{206f}'
            // Line and paragraph separators.
            | '\u{2028}' | '\u{2029}'
            // Characters without width, which would make two different keys look the same.
            | '\u{200b}' | '\u{2060}'..='\u{2064}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}')
}

/// Escapes the control characters in a text of any number of lines. Line feeds and tabs are kept.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    escape_where(text, |character| is_display_control(character) && !matches!(character, '\n' | '\t'))
}

/// Escapes all control characters, including line feeds and tabs, for text that must stay within one line or one cell.
pub fn escape_to_one_line(text: &str) -> Cow<'_, str> {
    escape_where(text, is_display_control)
}

/// Escapes like [`escape_controls`], and writes `\xHH` for each byte that is not valid UTF-8.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        shown.push_str(&escape_controls(chunk.valid()));
        shown.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    shown
}

/// Escapes the characters for which `is_escaped` returns `true`. Allocates only if there are any.
fn escape_where(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }

    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            let _cannot_fail = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_non_latin_text_is_not() {
        assert_eq!(escape_controls("a\u{1b}\u{9b}\u{7f}\r\n\tb"), "a\\u001b\\u009b\\u007f\\u000d\n\tb");
        assert_eq!(escape_controls("\u{202e}\u{2066}\u{2028}\u{200b}"), "\\u202e\\u2066\\u2028\\u200b");
        assert_eq!(escape_to_one_line("a\n\tb"), "a\\u000a\\u0009b");
        assert_eq!(escape_bytes(b"\x9b1m\xc2\x9b \xe2\x80"), "\\x9b1m\\u009b \\xe2\\x80");
        let ordinary = "grün 鍵 שלום می\u{200c}روم 👩\u{200d}💻 \\u202e";
        assert_eq!(escape_bytes(ordinary.as_bytes()), ordinary);
    }

    #[test]
    fn escaping_json_for_display_preserves_its_value() {
        let all = serde_json::Value::from(String::from_iter(char::MIN..='\u{10fff}'));
        let shown = escape_bytes(all.to_string().as_bytes());
        assert!(!shown.contains(is_display_control));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), all);
    }
}
