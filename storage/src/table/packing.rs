//! Compresses (*packs*) data blocks and out-of-line values with LZ4. Index blocks are never packed, and the block cache
//! holds only unpacked bytes.
//!
//! Packing costs time at every write and every read from the disk. Bytes are therefore stored packed only if they
//! shrink considerably, and the writer tries less and less often while the data turns out to be incompressible.

/// Bytes are stored packed only if that saves at least one part in this many. With short values, the common prefixes of
/// sorted keys alone save a sixth, which would not pay for the slower reads.
const SAVING_DIVISOR_MIN: usize = 4;

/// The maximum number of blocks or values that are stored without an attempt to pack them, after an attempt has failed.
const UNTRIED_MAX: u32 = 15;

/// The highest compression ratio that LZ4 can reach. Readers use it to reject impossible lengths.
pub(super) const PACKING_RATIO_MAX: u64 = 256;

/// Packs a sequence of blocks or values, and backs off exponentially while they do not shrink.
#[derive(Default)]
pub(super) struct Packer {
    /// The number of inputs to skip after the next failed attempt.
    backoff: u32,
    /// The number of inputs that remain to be skipped before the next attempt.
    untried: u32,
    has_packed_last: bool,
}

impl Packer {
    /// Appends `label_bytes` zeros and the packed form of `plain` to `out`, and returns `true`. If packing is skipped or
    /// saves too little, leaves `out` as it was and returns `false`.
    pub(super) fn pack(&mut self, plain: &[u8], label_bytes: usize, out: &mut Vec<u8>) -> bool {
        if self.untried > 0 {
            self.untried -= 1;
            return false;
        }

        self.has_packed_last = append_if_much_shorter(plain, label_bytes, out);
        if self.has_packed_last {
            self.backoff = 0;
        } else {
            // Consecutive failures skip 0, 1, 3, 7 and then 15 inputs.
            self.untried = self.backoff;
            self.backoff = UNTRIED_MAX.min(2 * self.backoff + 1);
        }
        self.has_packed_last
    }

    /// Returns whether the latest attempt to pack succeeded.
    pub(super) fn has_packed_last(&self) -> bool {
        self.has_packed_last
    }
}

/// Compresses `plain`, and appends the result to `out` if it saves enough. Returns whether it was appended.
fn append_if_much_shorter(plain: &[u8], label_bytes: usize, out: &mut Vec<u8>) -> bool {
    let start = out.len();
    out.resize(start + label_bytes + lz4_flex::block::get_maximum_output_size(plain.len()), 0);

    let length_max = plain.len() - plain.len().div_ceil(SAVING_DIVISOR_MIN);
    match lz4_flex::block::compress_into(plain, &mut out[start + label_bytes..]) {
        Ok(length) if label_bytes + length <= length_max => {
            out.truncate(start + label_bytes + length);
            true
        }
        Ok(_) | Err(_) => {
            out.truncate(start);
            false
        }
    }
}

/// Decompresses `packed` into `plain`. Returns whether `packed` is valid and fills `plain` exactly.
pub(super) fn unpack(packed: &[u8], plain: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(packed, plain).is_ok_and(|length| length == plain.len())
}
