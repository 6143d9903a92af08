//! The scrambled zipfian distribution of YCSB, by Gray et al., "Quickly generating billion-record synthetic databases".
//!
//! The loads of other systems in `benches/others` link to this file, so it imports nothing.

const ZIPFIAN_THETA: f64 = 0.99;
/// The terms of the zeta function that are summed. An integral stands for the others.
const ZETA_TERMS_SUMMED: u64 = 10_000;

/// Turns a random word into a number below `count`. The popular numbers are spread over the whole range.
pub(super) fn scrambled_zipfian_sampler(count: u64) -> impl Fn(u64) -> u64 + Send + Sync {
    let all = zipfian_zeta(count);
    let two = zipfian_zeta(2);
    let eta = (1.0 - (2.0 / count as f64).powf(1.0 - ZIPFIAN_THETA)) / (1.0 - two / all);
    move |random| {
        let uniform = (random >> 11) as f64 / (1_u64 << 53) as f64;
        let rank = match uniform * all {
            ..1.0 => 0,
            share if share < two => 1,
            _ => (count as f64 * (eta * uniform - eta + 1.0).powf(1.0 / (1.0 - ZIPFIAN_THETA))) as u64,
        };
        mix_bits(rank.wrapping_add(1)) % count
    }
}

fn zipfian_zeta(count: u64) -> f64 {
    let summed = count.min(ZETA_TERMS_SUMMED);
    let integral = |end: u64| (end as f64 + 0.5).powf(1.0 - ZIPFIAN_THETA) / (1.0 - ZIPFIAN_THETA);
    (1..=summed).map(|rank| (rank as f64).powf(-ZIPFIAN_THETA)).sum::<f64>() + integral(count)
        - integral(summed)
}

/// The finalizer of SplitMix64.
fn mix_bits(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}
