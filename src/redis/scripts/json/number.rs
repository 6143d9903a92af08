//! Prints and reads numbers as C's `printf` and `strtod` do.
//!
//! Redis's `cjson` is written in C and uses those functions, so scripts get the same results only if this module
//! follows them. For example, `strtod` also reads `+1`, `0x1.8p3` and `inf`, which JSON forbids.

/// Formats a finite number with `digits` significant digits, as `%.{digits}g` does. With 3 digits, 12.345 becomes
/// `12.3`, 12345 becomes `1.23e+04`, and 0.5 becomes `0.5`.
pub(super) fn format_like_printf_g(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.*e}", digits.saturating_sub(1));
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i64 = exponent.parse().unwrap_or(0);

    // `%g` uses an exponent only if it is below -4, or at least `digits`. In the second case, `decimals` is negative.
    match usize::try_from(digits as i64 - 1 - exponent) {
        Ok(decimals) if exponent >= -4 => trim_fraction_zeros(&format!("{number:.decimals$}")).into(),
        Ok(_) | Err(_) => format!("{}e{exponent:+03}", trim_fraction_zeros(mantissa)),
    }
}

/// Removes the zeros at the end of a fraction, and the point if no digit is left after it.
fn trim_fraction_zeros(number: &str) -> &str {
    if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { number }
}

/// Returns whether `text` begins like a number that C reads and JSON forbids: with a plus sign, a leading zero, `0x`,
/// `inf` or `nan`.
pub(super) fn is_non_json_number(text: &[u8]) -> bool {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || starts_with_ignoring_case(unsigned, "inf")
        || starts_with_ignoring_case(unsigned, "nan")
}

/// Reads the number at the start of `text`, as C's `strtod` does. Returns its value and its length in bytes, or `None`
/// if there is no number.
pub(super) fn strtod(text: &[u8]) -> Option<(f64, usize)> {
    let sign_length = usize::from(matches!(text, [b'+' | b'-', ..]));
    let unsigned = &text[sign_length..];

    let special =
        ["infinity", "inf", "nan"].into_iter().find(|word| starts_with_ignoring_case(unsigned, word));
    let (magnitude, length) = match special {
        Some(word) => (word.parse().ok()?, word.len()),
        None => read_hexadecimal(unsigned).or_else(|| read_decimal(unsigned))?,
    };

    Some((if text.starts_with(b"-") { -magnitude } else { magnitude }, sign_length + length))
}

fn starts_with_ignoring_case(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()))
}

/// Reads an unsigned decimal number such as `1.5e3`. Returns its value and its length in bytes.
fn read_decimal(text: &[u8]) -> Option<(f64, usize)> {
    let (whole_len, fraction_len) = mantissa_lengths(text, u8::is_ascii_digit)?;
    let length = whole_len + fraction_len + exponent_length(&text[whole_len + fraction_len..], "e");
    Some((str::from_utf8(&text[..length]).ok()?.parse().ok()?, length))
}

/// Reads an unsigned hexadecimal number such as `0x1.8p3`, which is 1.5 × 2³. Returns its value and its length in
/// bytes.
fn read_hexadecimal(text: &[u8]) -> Option<(f64, usize)> {
    if !starts_with_ignoring_case(text, "0x") {
        return None;
    }
    let text = text.get(2..)?;

    // Read all digits as one integer, ignoring the point.
    let (whole_len, fraction_len) = mantissa_lengths(text, u8::is_ascii_hexdigit)?;
    let (digits, rest) = text.split_at(whole_len + fraction_len);
    let digits = digits.iter().filter_map(|digit| char::from(*digit).to_digit(16));
    let magnitude = digits.fold(0.0, |magnitude, digit| magnitude * 16.0 + f64::from(digit));

    let exponent_len = exponent_length(rest, "p");
    let power: f64 =
        rest.get(1..exponent_len).and_then(|power| str::from_utf8(power).ok()?.parse().ok()).unwrap_or(0.0);

    // Each digit after the point divides by 2⁴. Zero stays zero even if the scale is infinite.
    let fraction_digits = fraction_len.saturating_sub(1);
    let scale = (power - 4.0 * fraction_digits as f64).exp2();
    let value = if magnitude == 0.0 { magnitude } else { magnitude * scale };
    Some((value, "0x".len() + whole_len + fraction_len + exponent_len))
}

/// Measures the digits at the start of `text`. Returns the length of the whole part, and the length of the fraction
/// including its point: `12.345` gives `(2, 4)`. Returns `None` if neither part has a digit.
fn mantissa_lengths(text: &[u8], is_digit: fn(&u8) -> bool) -> Option<(usize, usize)> {
    let digits = |text: &[u8]| text.iter().take_while(|byte| is_digit(byte)).count();
    let whole_len = digits(text);
    let fraction_len = text[whole_len..].strip_prefix(b".").map_or(0, |rest| 1 + digits(rest));
    (whole_len > 0 || fraction_len > 1).then_some((whole_len, fraction_len))
}

/// Returns the length of the exponent at the start of `text`, including its `letter` and sign, or 0 if there is no
/// exponent.
fn exponent_length(text: &[u8], letter: &str) -> usize {
    let prefix_length = 1 + usize::from(matches!(text, [_, b'+' | b'-', ..]));
    let digits = text.iter().skip(prefix_length).take_while(|byte| byte.is_ascii_digit()).count();
    if starts_with_ignoring_case(text, letter) && digits > 0 { prefix_length + digits } else { 0 }
}
