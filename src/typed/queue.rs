//! Work queues whose values have a type.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::finite::FiniteFloatCheck;
use crate::queue::{Format, JobValue, Queue};
use crate::{Error, Result};

/// The format of a queue whose values have the type `V`: see [`Queue::typed`].
#[derive(Debug)]
pub struct Json<V>(PhantomData<fn(V) -> V>);

#[derive(Debug, thiserror::Error)]
#[error(
    "the value of a job does not fit the queue's type as JSON: the queue without `typed` takes any value"
)]
struct WrongValue(#[source] serde_json::Error);

fn wrong_value(error: serde_json::Error) -> Error {
    Error::Other(WrongValue(error).into())
}

impl Queue {
    /// Returns the same queue with values of the type `V`, which are stored as JSON.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// let sizes = map.queue("thumbnails").typed::<(u32, u32)>();
    /// sizes.push(&(640, 480)).await?;
    /// assert_eq!(*sizes.take().await?.value(), (640, 480));
    /// # Ok(()) }
    /// ```
    pub fn typed<V: Serialize + DeserializeOwned>(self) -> Queue<Json<V>> {
        self.with_format()
    }
}

impl<V: Serialize + DeserializeOwned> Format for Json<V> {
    type Value = V;

    fn decode(stored: &Bytes) -> Result<V> {
        serde_json::from_slice(stored).map_err(wrong_value)
    }
}

impl<V: Serialize + DeserializeOwned> JobValue<Json<V>> for &V {
    fn encode(self) -> Result<Bytes> {
        // JSON would store `null` for a NaN, and a value that serializes may still fail to deserialize.
        let json = self.serialize(FiniteFloatCheck).and_then(|()| serde_json::to_vec(self));
        let json = json.map_err(wrong_value)?.into();
        Json::<V>::decode(&json).map(|_| json)
    }
}
