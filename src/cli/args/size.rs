//! Parses and formats sizes on the command line: `4096`, `64KiB`, `512Mi`, `1.5GiB`, `2GB`.
//!
//! Spellings that a user could easily mean otherwise, such as `64M`, are refused. clap calls these parsers, and shows
//! their error strings to the user.

/// Parses a size in bytes. Units with an `i` are powers of 1,024, the others of 1,000.
pub(crate) fn parse_byte_size(text: &str) -> Result<u64, String> {
    match parse_size::parse_size(text) {
        // A bare `M` or `G` is a power of 1,000 in Kubernetes, and of 1,024 in systemd and Docker.
        Ok(_) if text.trim_end().ends_with(['k', 'K', 'm', 'M', 'g', 'G', 't', 'T']) => Err(format!(
            "`{text}` is ambiguous: write {text}iB for powers of 1,024, or {text}B for powers of 1,000"
        )),
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err(size_too_large_message(text)),
        Err(_) => Err(format!(
            "`{text}` is not a size: write a number of bytes, or a number followed by a unit such as KiB, MiB or GiB"
        )),
    }
}

/// Parses a size for a setting in which fewer than `BYTES` bytes are seldom meant. A smaller number must have a unit,
/// if only `B`, because the user has probably forgotten the unit. Zero is refused.
pub(crate) fn parse_size_with_unit<const BYTES: u64>(text: &str) -> Result<u64, String> {
    let bytes = parse_byte_size(text)?;
    let number = text.trim();
    if bytes == 0 {
        return Err(format!(
            "`{text}` is no bytes at all: write a size such as 64MiB, or leave it out for the default"
        ));
    }

    if bytes < BYTES && !number.ends_with(char::is_alphabetic) {
        return Err(format!(
            "`{text}` has no unit, and is very little as bytes: write {number}KiB, {number}MiB or {number}GiB, or {number}B if \
             bytes are meant"
        ));
    }
    Ok(bytes)
}

/// Parses a size as [`parse_byte_size`] does, or the word `never` for no limit.
pub(crate) fn parse_size_limit(text: &str) -> Result<SizeLimit, String> {
    if text == "never" {
        Ok(SizeLimit(None))
    } else {
        parse_byte_size(text).map(|bytes| SizeLimit(Some(bytes)))
    }
}

/// A limit in bytes, or `None` for no limit. This is a newtype because clap treats an `Option` field as an optional
/// argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeLimit(pub(crate) Option<u64>);

impl std::fmt::Display for SizeLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(bytes) => f.write_str(&format_bytes(bytes)),
            None => f.write_str("never"),
        }
    }
}

fn size_too_large_message(text: &str) -> String {
    format!("`{text}` is more than the maximum of {} bytes", u64::MAX)
}

/// Formats a size in the largest unit up to GiB that gives at least 1, rounded down to one decimal. A result without a
/// decimal point is exact.
pub(crate) fn format_bytes(bytes: u64) -> String {
    let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let Some((name, unit)) = units.into_iter().find(|(_, unit)| bytes >= *unit) else {
        return format!("{bytes}B");
    };

    let whole = bytes / unit;
    let tenths = bytes % unit * 10 / unit;
    if bytes.is_multiple_of(unit) { format!("{whole}{name}") } else { format!("{whole}.{tenths}{name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_parses(text: &str, expected: u64) {
        assert_eq!(parse_byte_size(text), Ok(expected), "{text}");
    }

    #[track_caller]
    fn assert_refused(text: &str, expected: &str) {
        let message = parse_byte_size(text).expect_err(text);
        assert!(message.contains(expected) && message.contains(text), "{message}");
    }

    #[test]
    fn valid_sizes_parse_to_bytes() {
        assert_parses("0", 0);
        assert_parses("1000", 1_000);
        assert_parses("7B", 7);
        assert_parses("1KiB", 1_024);
        assert_parses("64MiB", 64 << 20);
        assert_parses("3GiB", 3 << 30);
        assert_parses("512Mi", 512 << 20);
        assert_parses("1.5GiB", 3 << 29);
        assert_parses("64 MB", 64_000_000);
        assert_parses("1TiB", 1 << 40);
        assert_parses("17179869183GiB", 17_179_869_183 << 30);
    }

    #[test]
    fn an_invalid_size_is_refused_with_the_reason() {
        assert_refused("", "not a size");
        assert_refused("MiB", "not a size");
        assert_refused("-1", "KiB, MiB or GiB");
        assert_refused("64M", "write 64MiB");
        assert_refused("17179869184GiB", "18446744073709551615");
        assert_refused("18446744073709551616", "18446744073709551615");
    }

    #[test]
    fn a_size_below_the_threshold_is_refused_without_a_unit() {
        for text in ["2", "4096", " 4096 ", "1.5", "0", "0GiB", "0.1B"] {
            assert!(parse_size_with_unit::<65_536>(text).is_err(), "{text}");
        }
        for (text, bytes) in [("65536", 65_536), ("4096B", 4_096), ("4kib", 4_096), ("2 kb", 2_000)] {
            assert_eq!(parse_size_with_unit::<65_536>(text), Ok(bytes));
        }
    }

    #[test]
    fn the_word_never_parses_as_no_size_limit() {
        assert_eq!(parse_size_limit("never"), Ok(SizeLimit(None)));
        assert_eq!(parse_size_limit("1KiB"), Ok(SizeLimit(Some(1_024))));
        assert!(parse_size_limit("Never").is_err());
    }

    #[test]
    fn sizes_are_formatted_in_the_syntax_of_the_command_line() {
        for (bytes, text) in
            [(0, "0B"), (1_023, "1023B"), (1_024, "1KiB"), (1_536, "1.5KiB"), (64 << 20, "64MiB")]
        {
            assert_eq!(format_bytes(bytes), text);
        }
    }
}
