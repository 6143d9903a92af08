//! Transactions with a closure. The closure runs between two waits, and so outside the client's runtime: it is ordinary code of
//! its thread, whose `tokio::spawn` reaches the application's runtime.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use super::Map;
use super::runtime::BlockingRuntime;
use crate::results::PushedKey;
use crate::{Clerk, Condition, Error, Keys, Pair, Result, Versioned};

wrapper! {
    /// One run of the closure given to [`Map::transact`]. Its reads see one state of the map and its own writes. Its writes wait
    /// for nothing: they are buffered, and take effect together if the closure returns `Ok` and nothing that it read has changed.
    #[derive(Clone)]
    Attempt(crate::Attempt)
}

impl Map {
    /// Runs `body` as an optimistic transaction, and returns its result once its writes are on disk. If something that it read
    /// has changed meanwhile, `body` runs again, so its other side effects may repeat. An `Err` from it writes nothing.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// let is_new = map.transact(|t| {
    ///     let is_new = t.get("user/ada")?.is_none();
    ///     if is_new {
    ///         t.put("user/ada", "admin");
    ///         t.add("users", 1);
    ///     }
    ///     Ok::<_, raftmap::Error>(is_new)
    /// });
    /// assert!(is_new?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::transact`].
    pub fn transact<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&Attempt) -> Result<T, E>,
    ) -> Result<T, E> {
        self.runtime.transact(&self.inner, |attempt| body(&self.runtime.wrap_as_blocking(attempt)))
    }
}

/// What the async call and the caller's thread pass to each other.
#[expect(clippy::large_enum_variant, reason = "a call has only one")]
enum TransactThreadMessage {
    Call,
    Run(crate::Attempt),
    Ran { is_ok: bool },
}

enum TransactFailure {
    Body,
    Call(Error),
}

impl From<Error> for TransactFailure {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

impl BlockingRuntime {
    pub(super) fn transact<T, E: From<Error>>(
        &self,
        clerk: &Clerk,
        mut body: impl FnMut(crate::Attempt) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut last = None;
        match (self.run_body_here(clerk, &mut |attempt| last.insert(body(attempt)).is_ok()), last) {
            (Err(TransactFailure::Call(error)), _) => Err(error.into()),
            (Ok(()) | Err(TransactFailure::Body), last) => {
                last.unwrap_or_else(|| unreachable!("the body has run"))
            }
        }
    }

    /// Polls the async call until it wants `body` to run, runs that, and polls on.
    fn run_body_here(
        &self,
        clerk: &Clerk,
        body: &mut dyn FnMut(crate::Attempt) -> bool,
    ) -> Result<(), TransactFailure> {
        let _running = self.keep_executor_alive();
        let turn = Mutex::new(TransactThreadMessage::Call);
        let swap = |next| std::mem::replace(&mut *turn.lock().unwrap_or_else(PoisonError::into_inner), next);
        let mut call = pin!(clerk.transact(|attempt| {
            let mut attempt = Some(attempt);
            poll_fn(move |_| {
                match swap(attempt.take().map_or(TransactThreadMessage::Call, TransactThreadMessage::Run)) {
                    TransactThreadMessage::Ran { is_ok } => {
                        Poll::Ready(if is_ok { Ok(()) } else { Err(TransactFailure::Body) })
                    }
                    TransactThreadMessage::Call | TransactThreadMessage::Run(_) => Poll::Pending,
                }
            })
        }));
        loop {
            clerk.check_usable()?;
            let step =
                poll_fn(|context| match (call.as_mut().poll(context), swap(TransactThreadMessage::Call)) {
                    (Poll::Ready(ended), _) => Poll::Ready(ended.map(|()| None)),
                    (Poll::Pending, TransactThreadMessage::Run(attempt)) => Poll::Ready(Ok(Some(attempt))),
                    (Poll::Pending, TransactThreadMessage::Call | TransactThreadMessage::Ran { .. }) => {
                        Poll::Pending
                    }
                });
            let Some(attempt) = self.call_with_timers(step)? else { return Ok(()) };
            swap(TransactThreadMessage::Ran { is_ok: body(attempt) });
        }
    }
}

impl Attempt {
    #[cfg(feature = "json")]
    pub(super) fn inner(&self) -> &crate::Attempt {
        &self.inner
    }

    forward! { crate::Attempt;
        /// The value of `key` and its version, or `None` if it is absent. A later change of the key makes the closure run again.
        /// Return an error from the closure: after a conflict, that starts the next attempt.
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        /// The values of several keys in their order, read in one request.
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
        /// All pairs of a range in ascending key order: at most 1,024 pairs and 1 MiB. A change in the range is a conflict.
        wait fn range(keys: Keys) -> Result<Vec<Pair>>;
        /// The first `count` pairs of a range of any length. A change beyond the last of them is no conflict, so consumers of a
        /// queue do not meet its producers.
        wait fn first(keys: Keys, count: usize) -> Result<Vec<Pair>>;
        /// The last `count` pairs of a range of any length, the highest key first. A change below the lowest is no conflict.
        wait fn last(keys: Keys, count: usize) -> Result<Vec<Pair>>;
        /// Commits only if `condition` is met, such as [`Lock::held`](super::Lock::held). Otherwise the transaction ends with
        /// [`Error::Unmet`], and is not retried.
        direct fn when(condition: Condition);
        /// Stores `value` under `key` at the commit, and clears the key's TTL.
        direct fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Stores `value` under `key` at the commit. The key expires after `ttl`.
        direct fn put_for(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration);
        /// Stores `value` under `key` at the commit, and keeps the key's TTL.
        direct fn replace(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Appends `value` to the value of `key` at the commit. The key is not read, so other writers of it cause no conflict.
        direct fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Adds `by` to the decimal number under `key` at the commit. The key is not read, so other writers cause no conflict.
        direct fn add(key: impl AsRef<[u8]>, by: i64);
        /// Adds `by` to the number under `key` at the commit. If that creates the key, it expires after `ttl`.
        direct fn add_for(key: impl AsRef<[u8]>, by: i64, ttl: Duration);
        /// Sets `key`, if it exists, to expire `ttl` after the commit. Its value and version do not change.
        direct fn touch(key: impl AsRef<[u8]>, ttl: Duration);
        /// Removes the TTL of `key` at the commit, so that it never expires.
        direct fn keep(key: impl AsRef<[u8]>);
        /// Removes `key` at the commit, if it exists.
        direct fn delete(key: impl AsRef<[u8]>);
        /// Removes all keys of a range at the commit. The range may hold at most 1,024.
        direct fn clear(keys: Keys);
        /// Stores `value` under a new key that sorts last among those made with `prefix`. The key is known after the commit: return
        /// the result from the closure.
        direct fn push(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PushedKey;
        /// Stores `value` under a new key that sorts last among those made with `prefix`, and expires after `ttl`.
        direct fn push_for(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> PushedKey;
    }
}
