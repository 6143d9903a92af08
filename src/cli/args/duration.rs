//! Parses durations on the command line: `500ms`, `1.5s`, `1h30m`, `7d`.
//!
//! A unit is required, because tools disagree on the default unit. clap calls these parsers, and shows their error
//! strings to the user.

use std::time::Duration;

use humantime::DurationError;

/// The longest duration that is accepted. A year exceeds any useful timeout, and is far from overflowing an `Instant`.
const DURATION_ARGUMENT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Parses a duration of at most one year, rounded down to whole milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let too_long = || format!("`{text}` is longer than the maximum of one year ({}h)", 365 * 24);
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("`{text}` has no unit: write {text}ms, {text}s or {text}m"));
    }

    match humantime::parse_duration(text) {
        // `M` means minutes in some programs and months in others.
        Ok(_) if text.contains('M') => {
            Err(format!("`{text}` is ambiguous: write m for minutes, or d for days"))
        }
        Ok(time) if time > DURATION_ARGUMENT_MAX => Err(too_long()),
        Ok(time) => Ok(round_down_to_millis(time)),
        Err(DurationError::NumberOverflow) => Err(too_long()),
        Err(_) => Err(format!(
            "`{text}` is not a duration: write numbers followed by ms, s, m, h or d, as in 1h30m"
        )),
    }
}

fn round_down_to_millis(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs()) + Duration::from_millis(time.subsec_millis().into())
}

/// Parses a duration as [`parse_duration`] does, but refuses zero.
pub(crate) fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err(format!("`{text}` is too short: at least 1ms is needed")),
        duration => Ok(duration),
    }
}

/// Parses a positive duration for a setting that is usually given in milliseconds. Refuses ten minutes or more if they
/// are written with a bare `m`, because `500m` is probably a typo for `500ms`.
pub(crate) fn parse_short_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_positive_duration(text)?;
    let Some(number) = text.trim().strip_suffix('m') else { return Ok(duration) };

    match number.trim().parse::<u64>() {
        Ok(minutes @ 10..) => {
            Err(format!("`{text}` is {minutes} minutes: write {minutes}ms, or {minutes}min if that is meant"))
        }
        Ok(_) | Err(_) => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations_parse_to_milliseconds() {
        for (text, milliseconds) in [
            ("0s", 0),
            ("500ms", 500),
            ("2s", 2_000),
            ("5m", 300_000),
            ("1h", 3_600_000),
            ("1.5s", 1_500),
            ("5 s", 5_000),
            ("1h30m", 5_400_000),
            ("7d", 604_800_000),
            ("8760h", 31_536_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn an_invalid_duration_is_refused_with_the_reason() {
        for (text, expected) in [
            ("5", "no unit: write 5ms, 5s or 5m"),
            ("s", "not a duration"),
            ("", "not a duration"),
            ("-1s", "not a duration"),
            ("1h30", "not a duration"),
            ("5M", "ambiguous"),
            ("8761h", "8760h"),
            ("99999999999999999999s", "8760h"),
        ] {
            let message = parse_duration(text).expect_err(text);
            assert!(message.contains(expected), "{text}: {message}");
        }
        assert_eq!(parse_positive_duration("0ms"), Err("`0ms` is too short: at least 1ms is needed".into()));
        assert_eq!(parse_positive_duration("1ms"), Ok(Duration::from_millis(1)));
    }
}
