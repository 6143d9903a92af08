//! Durations on the command line: `500ms`, `1.5s`, `1h30m`, `7d`. A unit is asked for, because nobody agrees on a
//! default.

use std::time::Duration;

use humantime::DurationError;

/// The time that `text` stands for, in whole milliseconds.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let too_long = || format!("`{text}` is longer than a year, {}h, the most that is taken", 365 * 24);
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("`{text}` has no unit: write {text}ms, {text}s or {text}m"));
    }
    match humantime::parse_duration(text) {
        // Minutes to one program, and months to another.
        Ok(_) if text.contains('M') => {
            Err(format!("`{text}` is ambiguous: write m for minutes, or d for days"))
        }
        // A year is more than any deadline here means, and far below what an `Instant` can take.
        Ok(time) if time > LONGEST => Err(too_long()),
        Ok(time) => Ok(time - Duration::from_nanos((time.subsec_nanos() % 1_000_000).into())),
        Err(DurationError::NumberOverflow) => Err(too_long()),
        Err(_) => Err(format!(
            "`{text}` is no duration: write numbers with ms, s, m, h or d behind them, as in 1h30m"
        )),
    }
}

/// As [`parse`], but not zero.
pub(crate) fn parse_positive(text: &str) -> Result<Duration, String> {
    match parse(text)? {
        Duration::ZERO => Err(format!("`{text}` is no time at all: at least 1ms is needed")),
        duration => Ok(duration),
    }
}

const LONGEST: Duration = Duration::from_secs(365 * 24 * 3_600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read() {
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
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn what_is_no_duration_is_refused_in_words() {
        for (text, words) in [
            ("5", "no unit: write 5ms, 5s or 5m"),
            ("s", "no duration"),
            ("", "no duration"),
            ("-1s", "no duration"),
            ("1h30", "no duration"),
            ("5M", "ambiguous"),
            ("8761h", "8760h"),
            ("99999999999999999999s", "8760h"),
        ] {
            let message = parse(text).expect_err(text);
            assert!(message.contains(words), "{text}: {message}");
        }
        assert_eq!(parse_positive("0ms"), Err("`0ms` is no time at all: at least 1ms is needed".into()));
        assert_eq!(parse_positive("1ms"), Ok(Duration::from_millis(1)));
    }
}
