//! Fingerprints that stand in for the values in a history of operations.
//!
//! A history has millions of operations, so it keeps only the length and a hash of each value. The hash is a rolling
//! hash: the fingerprint of a concatenation can be computed from the fingerprints of its two parts. The checkers can
//! therefore replay appends without the bytes.
//!
//! The hash is the polynomial `sum((byte + 1) * BASE^(number of bytes after it))` modulo the prime 2^61 - 1. Two
//! different values of up to 1 MiB collide with a chance of about 1 in 2^40. The hash is not cryptographic.

use std::fmt;

/// The modulus of the hash. It is a Mersenne prime, so a product can be reduced without a division.
const FINGERPRINT_PRIME: u64 = (1 << 61) - 1;

/// The base of the polynomial. Any large number below [`FINGERPRINT_PRIME`] will do.
const FINGERPRINT_BASE: u64 = 0x0B7E_1516_28AE_D2A7;

/// The length and fingerprint of a value, or of a part of one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueFingerprint {
    /// The length of the value in bytes.
    length: u32,
    /// The upper half of the hash. The hash is stored in halves so that the struct takes 12 bytes instead of 16.
    high: u32,
    /// The lower half of the hash.
    low: u32,
}

impl ValueFingerprint {
    /// The fingerprint of the empty value.
    pub const EMPTY: Self = Self { length: 0, high: 0, low: 0 };

    /// Returns the fingerprint of `bytes`. The length saturates at 4 GiB.
    pub fn of(bytes: &[u8]) -> Self {
        let fingerprint = bytes.iter().fold(0, |sum, byte| {
            add_mod_prime(multiply_mod_prime(sum, FINGERPRINT_BASE), u64::from(*byte) + 1)
        });
        Self::new(u32::try_from(bytes.len()).unwrap_or(u32::MAX), fingerprint)
    }

    /// Returns the fingerprint of this value with `more` appended.
    #[must_use]
    pub fn followed_by(self, more: Self) -> Self {
        let shifted = multiply_mod_prime(self.fingerprint(), fingerprint_base_power(more.length));
        Self::new(self.length.saturating_add(more.length), add_mod_prime(shifted, more.fingerprint()))
    }

    /// Returns the fingerprint `rest` for which `front.followed_by(rest)` equals `self`, or `None` if `front` is longer
    /// than this value. The result is meaningful only if this value begins with `front`.
    pub fn strip_prefix(self, front: Self) -> Option<Self> {
        let length = self.length.checked_sub(front.length)?;
        let shifted = multiply_mod_prime(front.fingerprint(), fingerprint_base_power(length));
        Some(Self::new(length, add_mod_prime(self.fingerprint(), FINGERPRINT_PRIME - shifted)))
    }

    /// Returns the length of the value in bytes.
    pub fn length(self) -> u32 {
        self.length
    }

    /// Returns whether the value is empty.
    pub fn is_empty(self) -> bool {
        self.length == 0
    }

    /// Returns the hash of the value, which is below 2^61.
    pub fn fingerprint(self) -> u64 {
        u64::from(self.high) << 32 | u64::from(self.low)
    }

    fn new(length: u32, fingerprint: u64) -> Self {
        Self { length, high: (fingerprint >> 32) as u32, low: fingerprint as u32 }
    }
}

impl fmt::Debug for ValueFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes {:016x}", self.length, self.fingerprint())
    }
}

/// The fingerprints of all prefixes of a value, indexed by their length. The fingerprint of any substring can be
/// computed from two of them.
pub struct PrefixFingerprints(Vec<ValueFingerprint>);

impl PrefixFingerprints {
    /// Computes the fingerprints of all prefixes of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        let mut all = Vec::with_capacity(bytes.len() + 1);
        let mut so_far = ValueFingerprint::EMPTY;
        all.push(so_far);

        for byte in bytes {
            so_far = so_far.followed_by(ValueFingerprint::of(&[*byte]));
            all.push(so_far);
        }

        Self(all)
    }

    /// Returns the fingerprint of the first `length` bytes, or `None` if the value is shorter.
    pub fn prefix(&self, length: u32) -> Option<ValueFingerprint> {
        self.0.get(length as usize).copied()
    }

    /// Returns the fingerprint of the `length` bytes at the offset `start`, or `None` if they reach beyond the value.
    pub fn substring(&self, start: u32, length: u32) -> Option<ValueFingerprint> {
        let up_to_end = self.prefix(start.checked_add(length)?)?;
        let up_to_start = self.prefix(start)?;
        up_to_end.strip_prefix(up_to_start)
    }
}

/// Returns `a + b` modulo the prime. The sum must be less than twice the prime.
fn add_mod_prime(a: u64, b: u64) -> u64 {
    let sum = a + b;
    if sum >= FINGERPRINT_PRIME { sum - FINGERPRINT_PRIME } else { sum }
}

/// Returns `a * b` modulo the prime.
fn multiply_mod_prime(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);

    // 2^61 is 1 modulo the prime, so the bits from 61 up can simply be added to the lower bits.
    add_mod_prime((product as u64) & FINGERPRINT_PRIME, (product >> 61) as u64)
}

/// Returns [`FINGERPRINT_BASE`] to the power of `exponent`, modulo the prime, by repeated squaring.
fn fingerprint_base_power(mut exponent: u32) -> u64 {
    let mut result = 1;
    let mut square = FINGERPRINT_BASE;
    while exponent > 0 {
        if exponent & 1 == 1 {
            result = multiply_mod_prime(result, square);
        }
        square = multiply_mod_prime(square, square);
        exponent >>= 1;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_of_two_parts_combine_to_the_fingerprint_of_the_whole() {
        let text: Vec<u8> = (0..=255).cycle().take(3_000).collect();
        let whole = ValueFingerprint::of(&text);
        let prefixes = PrefixFingerprints::of(&text);
        for cut in [0, 1, 2, 63, 64, 1_000, 2_999, 3_000] {
            let front = ValueFingerprint::of(&text[..cut]);
            let back = ValueFingerprint::of(&text[cut..]);
            assert_eq!(front.followed_by(back), whole, "cut at {cut}");
            assert_eq!(whole.strip_prefix(front), Some(back), "cut at {cut}");
            assert_eq!(prefixes.prefix(cut as u32), Some(front));
            assert_eq!(prefixes.substring(cut as u32, 3_000 - cut as u32), Some(back));
        }
        assert_eq!(prefixes.prefix(3_001), None);
        assert_eq!(ValueFingerprint::EMPTY.strip_prefix(whole), None);
        assert_eq!(size_of::<ValueFingerprint>(), 12);
    }

    #[test]
    fn different_values_have_different_fingerprints() {
        for (a, b) in
            [("ab", "ba"), ("a", ""), ("\0", ""), ("\0\0", "\0"), ("a;b;", "a;c;"), ("x\u{1}", "x\0")]
        {
            assert_ne!(ValueFingerprint::of(a.as_bytes()), ValueFingerprint::of(b.as_bytes()), "{a:?} {b:?}");
        }
        assert_eq!(ValueFingerprint::of(b""), ValueFingerprint::EMPTY);
        assert!(ValueFingerprint::EMPTY.is_empty());
    }

    #[test]
    fn modular_sums_and_products_wrap_at_the_prime() {
        assert_eq!(add_mod_prime(FINGERPRINT_PRIME - 1, 1), 0);
        assert_eq!(multiply_mod_prime(FINGERPRINT_PRIME - 1, FINGERPRINT_PRIME - 1), 1, "minus one squared");
        assert_eq!(multiply_mod_prime(1 << 60, 2), 1, "2^61 is one more than the prime");
    }
}
