//! The scrambled zipfian distribution of the YCSB benchmark, in which a few keys receive most operations.
//!
//! The keys are ranked by popularity, and the key of rank `n` is drawn with a probability proportional to
//! `1 / n^theta`. A rank is drawn in constant time by the method of Gray et al., "Quickly generating billion-record
//! synthetic databases", from which the names zeta, theta and eta come. The rank is then hashed (*scrambled*), so that
//! the popular keys are not neighbours.
//!
//! The benchmarks of other systems in `benches/others` link to this file, so it must import nothing.

/// The skew of the distribution: YCSB's default. A skew of 0 would be uniform.
const ZIPFIAN_THETA: f64 = 0.99;
/// The number of terms of zeta that are summed exactly. An integral approximates the rest, because there may be
/// billions of keys.
const ZETA_TERMS_SUMMED: u64 = 10_000;

/// Returns a function that turns a random word into a key number below `count`.
pub(super) fn scrambled_zipfian_sampler(count: u64) -> impl Fn(u64) -> u64 + Send + Sync {
    let total_weight = zipfian_zeta(count);
    let top_two_weight = zipfian_zeta(2);
    let eta = (1.0 - (2.0 / count as f64).powf(1.0 - ZIPFIAN_THETA)) / (1.0 - top_two_weight / total_weight);

    move |random| {
        // The top 53 bits, as many as an `f64` holds exactly, give a uniform number from 0 to 1.
        let uniform = (random >> 11) as f64 / (1_u64 << 53) as f64;

        // The two most popular ranks get their exact probabilities. The others follow from an approximation.
        let rank = match uniform * total_weight {
            ..1.0 => 0,
            weight if weight < top_two_weight => 1,
            _ => (count as f64 * (eta * uniform - eta + 1.0).powf(1.0 / (1.0 - ZIPFIAN_THETA))) as u64,
        };

        mix_bits(rank.wrapping_add(1)) % count
    }
}

/// Returns the total weight of the first `count` ranks: the sum of `1 / n^theta` for `n` from 1 to `count`.
fn zipfian_zeta(count: u64) -> f64 {
    let summed = count.min(ZETA_TERMS_SUMMED);
    let integral = |end: u64| (end as f64 + 0.5).powf(1.0 - ZIPFIAN_THETA) / (1.0 - ZIPFIAN_THETA);
    (1..=summed).map(|rank| (rank as f64).powf(-ZIPFIAN_THETA)).sum::<f64>() + integral(count)
        - integral(summed)
}

/// Hashes a word with the finalizer of SplitMix64.
fn mix_bits(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}
