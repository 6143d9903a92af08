//! Parses PEM text, and keeps private keys out of messages.
//!
//! A key could reach a message in two ways, and this module prevents both:
//!
//! 1. A parser quotes the input that it cannot read. All PEM text is therefore parsed here, and a parser's error is
//!    replaced by a fixed sentence. The error type, `&'static str`, cannot carry any input.
//! 2. A key is given in place of something that messages do quote, such as a path. [`hide_private_keys`] recognizes it.

use std::borrow::Cow;

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// The end of the markers of every kind of private key.
const KEY_MARKER_END: &str = "PRIVATE KEY-----";
/// The start of any PEM file that was encoded in base64 once more, as in the manifest of a Kubernetes Secret. It
/// decodes to `-----BEGIN`.
const ENCODED_PEM_START: &str = "LS0tLS1CRUdJTi";
/// The fewest base64 digits in a row that may be a line of a key. The shortest key has 64.
const KEY_LINE_DIGITS_MIN: usize = 32;
/// The number of base64 digits by which [`is_start_of_encoded_key`] recognizes a key.
const KEY_START_DIGITS: usize = 9;
/// The text that a message shows in place of a key.
const HIDDEN_KEY: &str = "(a private key, which is not shown)";

/// Returns the first private key in `text`, or the reason why there is none.
pub(super) fn parse_private_key(text: &str) -> Result<PrivateKeyDer<'static>, &'static str> {
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err("it is encrypted; remove its passphrase with: openssl pkey -in ENCRYPTED -out PLAIN");
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| describe_parse_error(&error, text))
}

/// Returns the certificates in `text`, at least one and at most `most`, or the reason why they cannot be read.
pub(super) fn parse_certificates(
    text: &str,
    most: usize,
) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    match CertificateDer::pem_slice_iter(text.as_bytes()).take(most).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(describe_parse_error(&Error::NoItemsFound, text)),
        found => found.map_err(|error| describe_parse_error(&error, text)),
    }
}

/// Returns the text of the certificates that `is_wanted` accepts, and nothing else of `text`. A file of certificates
/// may also hold a key, which must not be copied along with them.
pub(super) fn select_certificates(text: &str, is_wanted: impl Fn(&CertificateDer<'_>) -> bool) -> String {
    let mut selected = String::new();

    // Each part ends with a certificate, before which there may be any other text.
    for part in text.split_inclusive(CERTIFICATE_END) {
        let Ok(certificate) = CertificateDer::from_pem_slice(part.as_bytes()) else { continue };
        if is_wanted(&certificate)
            && let Some(begin) = part.rfind(CERTIFICATE_BEGIN)
        {
            selected.push_str(&part[begin..]);
            selected.push('\n');
        }
    }
    selected
}

/// Returns a fixed sentence that says why `text` could not be parsed, and quotes nothing of it.
fn describe_parse_error(error: &Error, text: &str) -> &'static str {
    if text.split(['\r', '\n']).any(has_text_beside_marker) {
        return "its line breaks are lost or its lines are indented; copy the original file, in which BEGIN and END have lines \
                of their own";
    }

    match error {
        Error::MissingSectionEnd { .. } => "its END line is missing, so it may have been cut off",
        Error::IllegalSectionStart { .. } => "its BEGIN line is damaged",
        Error::Base64Decode(_) => "the text between its BEGIN and END lines is not base64",

        // The expected section is missing. Say what the file has in its place.
        _ if text.trim().is_empty() => "the file is empty",
        _ if text.contains(ENCODED_PEM_START) => "the whole file is in base64, and must be decoded",
        _ if text.contains(CERTIFICATE_BEGIN) => "the file has a certificate instead",
        _ if text.contains("-----BEGIN") && text.contains(KEY_MARKER_END) => {
            "the file has a private key instead"
        }
        _ => "the file has no BEGIN line for one",
    }
}

/// Returns whether `line` has a BEGIN or END marker and other text, as after a shell or JSON has replaced line breaks.
fn has_text_beside_marker(line: &str) -> bool {
    let has_marker = line.contains("-----BEGIN ") || line.contains("-----END ");
    has_marker && !matches!(line.trim_end().split("-----").collect::<Vec<_>>()[..], ["", _, ""] | ["", _])
}

/// Replaces each private key in a message by a note. The result is borrowed if the message holds no key.
///
/// A key is recognized as PEM text, as that text without its markers, and as that text in base64. Its line breaks may
/// have any form. A message in JSON stays valid.
pub fn hide_private_keys(message: &str) -> Cow<'_, str> {
    let mut shown = String::new();
    let mut rest = message;
    while let Some(start) = find_private_key(rest) {
        // The key ends at the first character that can belong neither to PEM text nor to an escaped line break.
        let (before, from_key) = rest.split_at(start);
        let length = from_key.find(|next| !is_part_of_key(next)).unwrap_or(from_key.len());

        // Keep JSON valid. A backslash just before the key escapes a character of the key, so it is removed too. A
        // backslash at the key's end escapes the character that follows, so it stays.
        shown.extend([before.trim_end_matches('\\'), HIDDEN_KEY]);
        let key = from_key[..length].trim_end_matches(['\\', '\n']);
        rest = &from_key[key.len()..];
    }

    if shown.is_empty() { message.into() } else { (shown + rest).into() }
}

/// Returns the offset at which the base64 digits of the first private key in `text` begin, or `None` if there is no
/// key.
pub fn find_private_key(text: &str) -> Option<usize> {
    let marker = text.find(KEY_MARKER_END);

    // Look at each run of base64 digits. A long run is a key if it follows a key's marker, or if it contains the start
    // of an encoded PEM file or of a key.
    let mut offset = 0;
    for piece in text.split_inclusive(|next| !is_base64_digit(next)) {
        let follows_marker = marker.is_some_and(|marker| marker < offset);
        if piece.len() >= KEY_LINE_DIGITS_MIN && (follows_marker || contains_encoded_key(piece)) {
            return Some(offset);
        }

        offset += piece.len();
    }

    None
}

/// Returns whether a run of base64 `digits` contains the start of a key, or of an encoded PEM file.
fn contains_encoded_key(digits: &str) -> bool {
    digits.contains(ENCODED_PEM_START)
        || digits.as_bytes().windows(KEY_START_DIGITS).any(is_start_of_encoded_key)
}

/// Returns whether `character` can occur in PEM text, whose line breaks may be escaped.
fn is_part_of_key(character: char) -> bool {
    is_base64_digit(character) || character.is_whitespace() || "\\-".contains(character)
}

/// Returns whether these base64 digits begin a key in PKCS #8, SEC1 or PKCS #1.
///
/// All three formats are a DER sequence whose first element is the version, the integer 0 or 1. The three patterns are
/// the base64 form of that beginning, for a sequence whose length field takes one, two and three bytes.
fn is_start_of_encoded_key(digits: &[u8]) -> bool {
    matches!(
        digits,
        [b'M', _, _, b'C', b'A', b'Q', b'A' | b'E', ..]
            | [b'M', b'I', _, _, b'A', b'g', b'E', b'A' | b'B', ..]
            | [b'M', b'I', b'I', _, _, _, b'I', b'B', b'A', ..]
    )
}

/// Returns whether `character` belongs to the base64 alphabet, including its padding.
fn is_base64_digit(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '+' | '/' | '=')
}
