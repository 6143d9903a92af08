//! How a queue stores the values of its jobs.

use bytes::Bytes;

use crate::clerk::error::Result;

/// How the values of a [`Queue`](super::Queue) are stored: as [`Raw`] bytes, or as JSON. Only this crate implements it.
pub trait Format {
    /// What a worker gets.
    type Value;

    #[doc(hidden)]
    fn decode(stored: &Bytes) -> Result<Self::Value>;
}

/// What can be pushed to a queue of the format `F`: any bytes or text, or for a typed queue a reference to its type.
pub trait JobValue<F> {
    #[doc(hidden)]
    fn encode(self) -> Result<Bytes>;
}

/// The format of a queue whose values are bytes.
#[derive(Debug)]
pub enum Raw {}

impl Format for Raw {
    type Value = Bytes;

    fn decode(stored: &Bytes) -> Result<Bytes> {
        Ok(stored.clone())
    }
}

impl<T: AsRef<[u8]>> JobValue<Raw> for T {
    fn encode(self) -> Result<Bytes> {
        Ok(Bytes::copy_from_slice(self.as_ref()))
    }
}
