//! Public key fingerprints and their text form.
//!
//! A fingerprint identifies a key in a form that an operator can compare and type, for example to revoke the key. It
//! covers only the key, so a new certificate for the same key has the same fingerprint.

use std::fmt;
use std::str::FromStr;

/// The BLAKE3 hash of a certificate's public key (its subject public key info). Written as 64 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        blake3::Hash::from_hex(text)
            .map(|hash| Self(*hash.as_bytes()))
            .map_err(|_| format!("fingerprint {text:?} is not 64 hex digits"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_round_trips_through_text_and_malformed_text_is_refused() {
        let text = "00112233445566778899aabbccddeeff".repeat(2);
        let fingerprint: Fingerprint = text.parse().unwrap();
        assert_eq!((fingerprint.0[1], fingerprint.to_string()), (0x11, text.clone()));
        assert_eq!(text.to_uppercase().parse(), Ok(fingerprint));
        for wrong in
            ["", "0011", &text[1..], &format!("{text}0"), &text.replace('a', "g"), &text.replace("aa", "+a")]
        {
            assert!(wrong.parse::<Fingerprint>().is_err(), "{wrong:?} passed");
        }
    }
}
