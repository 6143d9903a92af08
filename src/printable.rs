//! Text that is safe to show. Keys, values, paths and peers' messages may hold characters that command a terminal, reorder a line
//! or hide in it. The command's output and the HTTP listener's responses pass through here where they leave the process.
//!
//! The escapes are JSON's, so a JSON text keeps its value. `printf %b` in bash decodes them too.

use std::borrow::Cow;
use std::fmt::Write;

/// Whether a character acts on a display instead of showing on it. Joiners are not among these: scripts and emoji need them.
/// `page.js` has the same list.
fn is_display_control(character: char) -> bool {
    character.is_control()
        || matches!(character,
            // Bidirectional marks, embeddings, overrides and isolates.
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{206f}'
            // Line and paragraph separators.
            | '\u{2028}' | '\u{2029}'
            // Without width: two keys would look the same.
            | '\u{200b}' | '\u{2060}'..='\u{2064}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}')
}

/// Text of any number of lines: line feeds and tabs stay.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    escape_where(text, |character| is_display_control(character) && !matches!(character, '\n' | '\t'))
}

/// Text that must stay within one line or one cell.
pub fn escape_to_one_line(text: &str) -> Cow<'_, str> {
    escape_where(text, is_display_control)
}

/// Like [`escape_controls`], with `\xHH` for each byte that is not UTF-8.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        shown.push_str(&escape_controls(chunk.valid()));
        shown.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    shown
}

fn escape_where(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_escaped(character) {
            true => _ = write!(shown, "\\u{:04x}", u32::from(character)),
            false => shown.push(character),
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
