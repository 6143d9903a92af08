//! `INCRBYFLOAT`, with the digits that Redis gives.
//!
//! Redis adds in 80-bit floating point and prints 17 decimals, so that 0.1 + 0.2 is 0.3. Rust has no such type, and
//! `f64` would give 0.30000000000000004. So the numbers are added in fixed point, as `i128` with 17 decimals, which
//! gives the same digits without rounding noise. Numbers beyond that range, about 10^21, are added as `f64`.

use crate::redis::commands::RedisCommand;
use crate::redis::draft::{NewTtl, TransactionDraft};
use crate::redis::reply::{CommandResult, ErrorReply, RespReply, err_reply};

const FIXED_POINT_DECIMALS: usize = 17;
/// The number 1 in fixed point.
const FIXED_POINT_ONE: u128 = 10_u128.pow(FIXED_POINT_DECIMALS as u32);
/// A number's text must be shorter than this, as in Redis.
const FLOAT_ARG_TEXT_BYTES_MAX: usize = 5 << 10;

/// `INCRBYFLOAT key increment`: adds to the key's number, and replies with the sum. An absent key counts as 0.
pub(in crate::redis) fn incrbyfloat(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, by], _) = command.split_args()?;
    let (old, old_fixed) = parse_float(&draft.get(key).unwrap_or("0".into()))?;
    let (by, by_fixed) = parse_float(by)?;

    let sum = match old_fixed.zip(by_fixed).and_then(|(old, by)| old.checked_add(by)) {
        Some(sum) => format_fixed_point(sum),
        None if (old + by).is_finite() => (old + by).to_string(),
        None => return Err(err_reply("increment would produce NaN or Infinity")),
    };

    draft.set(key, sum.clone().into(), NewTtl::Unchanged);
    Ok(RespReply::bulk_string(sum))
}

/// Parses a number. Returns it as `f64`, and also in fixed point if it is within that range.
fn parse_float(arg: &[u8]) -> Result<(f64, Option<i128>), ErrorReply> {
    let invalid = || err_reply("value is not a valid float");
    let text = match str::from_utf8(arg) {
        Ok(text) if text.len() < FLOAT_ARG_TEXT_BYTES_MAX => text,
        Ok(_) | Err(_) => return Err(invalid()),
    };
    let float = text.parse::<f64>().ok().filter(|float| !float.is_nan()).ok_or_else(invalid)?;

    // Write the number without an exponent, pad or cut its fraction to 17 digits, and drop the point.
    let plain = if text.contains(['e', 'E']) { float.to_string() } else { text.into() };
    let (whole, fraction) = plain.split_once('.').unwrap_or((&plain, ""));
    let digits = format!("{whole}{fraction:0<FIXED_POINT_DECIMALS$.FIXED_POINT_DECIMALS$}");
    Ok((float, digits.parse().ok()))
}

/// Formats a fixed-point number in decimal, without trailing zeros.
fn format_fixed_point(fixed: i128) -> String {
    let sign = if fixed < 0 { "-" } else { "" };
    let magnitude = fixed.unsigned_abs();
    let text = format!(
        "{sign}{}.{:0FIXED_POINT_DECIMALS$}",
        magnitude / FIXED_POINT_ONE,
        magnitude % FIXED_POINT_ONE
    );
    text.trim_end_matches('0').trim_end_matches('.').into()
}
