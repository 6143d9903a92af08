//! LZ4 for data blocks and for values that lie apart. Index blocks stay plain, and so does the cache.

/// Bytes are stored packed if that saves this fraction of them. The common parts of sorted keys alone save a sixth beside short
/// values, which would not pay for slower reads.
const SAVING_DIVISOR_MIN: usize = 4;
/// After bytes that did not pack, up to this many blocks or values are not tried.
const UNTRIED_MAX: u32 = 15;
/// No LZ4 block stands for more than this many times its length.
pub(super) const PACKING_RATIO_MAX: u64 = 256;

/// Packs the blocks or the values of one part, and backs off while they do not shrink.
#[derive(Default)]
pub(super) struct Packer {
    /// How many are left untried after the next failure.
    backoff: u32,
    untried: u32,
    has_packed_last: bool,
}

impl Packer {
    /// Appends the packed form of `plain` to `out`, if that is worthwhile.
    pub(super) fn pack(&mut self, plain: &[u8], out: &mut Vec<u8>) -> bool {
        if self.untried > 0 {
            self.untried -= 1;
            return false;
        }
        let start = out.len();
        out.resize(start + lz4_flex::block::get_maximum_output_size(plain.len()), 0);
        let length = lz4_flex::block::compress_into(plain, &mut out[start..])
            .ok()
            .filter(|length| *length <= plain.len() - plain.len().div_ceil(SAVING_DIVISOR_MIN));
        out.truncate(start + length.unwrap_or(0));
        self.has_packed_last = length.is_some();
        self.untried = if self.has_packed_last { 0 } else { self.backoff };
        self.backoff = if self.has_packed_last { 0 } else { UNTRIED_MAX.min(2 * self.backoff + 1) };
        self.has_packed_last
    }

    pub(super) fn has_packed_last(&self) -> bool {
        self.has_packed_last
    }
}

/// Whether `packed` stands for exactly as many bytes as `plain` has, which are then there.
pub(super) fn unpack(packed: &[u8], plain: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(packed, plain).is_ok_and(|length| length == plain.len())
}
