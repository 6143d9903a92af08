//! The fuzzer's bytes as numbers and choices. After their end everything is 0, so every input is valid.

pub(crate) struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn new(data: &'a [u8]) -> Self {
        Self(data)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The remaining bytes.
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Takes the next `length` bytes, or fewer at the end of the input.
    pub(crate) fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or(0)
    }

    pub(crate) fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    pub(crate) fn coin(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// A number from 0 to `bound - 1`. It comes from one byte, so `bound` must be small.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::from(self.byte()) % bound
    }

    /// A number that is mostly small, sometimes a boundary value, and sometimes arbitrary.
    pub(crate) fn number(&mut self) -> u64 {
        match self.byte() {
            small @ 0..=223 => u64::from(small % 14),
            near_end @ 224..=231 => u64::MAX - u64::from(near_end & 3),
            near_bound @ 232..=239 => (1 << 62) - 2 + u64::from(near_bound & 3),
            power @ 240..=247 => 1 << (8 * (power & 7)),
            248.. => self.take(8).iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
        }
    }
}
