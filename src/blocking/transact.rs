//! Blocking transactions: runs a synchronous closure as the body of an async transaction.
//!
//! [`Clerk::transact`] runs an async body, commits its writes, and runs the body again after a conflict. Each run is an
//! *attempt*. The application's closure could be called from inside that async body, but would then run in the context
//! of the client's runtime, where a `tokio::spawn` would miss the application's own runtime.
//!
//! The closure therefore runs between two waits, as ordinary code of the calling thread:
//!
//! 1. The thread polls the async call. When an attempt begins, the async body leaves the attempt in a mailbox and
//!    returns `Pending`.
//! 2. The thread takes the attempt, stops waiting, and runs the closure.
//! 3. The thread leaves in the mailbox whether the closure succeeded, and polls again. The async body ends with that
//!    outcome, and the call commits, fails, or begins another attempt.
//!
//! For each attempt, the mailbox so goes from `Empty` to `Run`, back to `Empty` while the closure runs, then to `Ran`,
//! and back to `Empty`. Only the calling thread runs the closure, and never while the async call is being polled.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use super::runtime::BlockingRuntime;
use crate::clerk::Body;
use crate::results::PushedKey;
use crate::{Clerk, Condition, Error, Keys, Pair, Result, Versioned};

wrapper! {
    /// One run of the closure given to [`Map::transact`](super::Map::transact).
    ///
    /// The attempt's reads see one state of the map, and the attempt's own writes. Writes return at once, because they
    /// are only buffered. They take effect together if the closure returns `Ok` and nothing that the attempt read has
    /// changed.
    #[derive(Clone)]
    Attempt(crate::Attempt)
}

/// The content of the mailbox between the async body and the thread that runs the closure.
#[expect(clippy::large_enum_variant, reason = "a call has only one")]
enum Mail {
    /// The mailbox is empty.
    Empty,
    /// The async body asks the thread to run the closure for this attempt.
    Run(crate::Attempt),
    /// The closure has run. `is_ok` is whether it returned `Ok`.
    Ran { is_ok: bool },
}

/// The place where the async body and the thread that runs the closure leave messages for each other.
struct Mailbox(Mutex<Mail>);

impl Mailbox {
    /// Puts `next` into the mailbox, and returns what was there.
    fn swap(&self, next: Mail) -> Mail {
        let mut mail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *mail, next)
    }

    /// Returns the async body for one attempt. Its first poll posts `attempt`, and it ends once it finds the closure's
    /// outcome. It needs no waker, because the thread polls again after each run of the closure.
    fn async_body(&self, attempt: crate::Attempt) -> impl Future<Output = Result<(), TransactFailure>> {
        let mut unposted = Some(attempt);
        poll_fn(move |_| {
            let outgoing = match unposted.take() {
                Some(attempt) => Mail::Run(attempt),
                None => Mail::Empty,
            };
            match self.swap(outgoing) {
                Mail::Ran { is_ok: true } => Poll::Ready(Ok(())),
                Mail::Ran { is_ok: false } => Poll::Ready(Err(TransactFailure::Body)),
                Mail::Empty | Mail::Run(_) => Poll::Pending,
            }
        })
    }
}

/// Why the async transaction failed.
enum TransactFailure {
    /// The closure returned an error. That error stays with the calling thread, because it need not be `Send`.
    Body,
    /// The transaction failed for a reason other than the closure's result.
    Call(Error),
}

impl From<Error> for TransactFailure {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

impl BlockingRuntime {
    /// Runs `body` on this thread as a transaction of `clerk`. Returns the result of the last run of `body`, or the
    /// error of the transaction itself.
    pub(super) fn transact<T, E: From<Error>>(
        &self,
        clerk: &Clerk,
        mut body: impl FnMut(crate::Attempt) -> Result<T, E>,
    ) -> Result<T, E> {
        // The closure's result stays here. The async call learns only whether it is `Ok`.
        let mut last_result = None;
        // `insert` stores the result of each run, and returns a reference to it.
        let ended = self.run_body_here(clerk, &mut |attempt| last_result.insert(body(attempt)).is_ok());

        match ended {
            Err(TransactFailure::Call(error)) => Err(error.into()),
            Ok(()) | Err(TransactFailure::Body) => {
                last_result.unwrap_or_else(|| unreachable!("the body has run"))
            }
        }
    }

    /// Drives the async transaction to its end, and runs `body` on this thread for each attempt. `body` returns whether
    /// it succeeded.
    #[inline]
    fn run_body_here(
        &self,
        clerk: &Clerk,
        body: &mut dyn FnMut(crate::Attempt) -> bool,
    ) -> Result<(), TransactFailure> {
        let _running = self.keep_executor_alive();
        let mailbox = Mailbox(Mutex::new(Mail::Empty));
        let mut call = pin!(clerk.transact(|attempt| mailbox.async_body(attempt)));

        loop {
            clerk.check_usable()?;

            // Wait until the transaction ends (`None`) or asks for a run of the closure (`Some`).
            let step = poll_fn(|context| {
                let polled = call.as_mut().poll(context);
                match (polled, mailbox.swap(Mail::Empty)) {
                    (Poll::Ready(ended), _) => Poll::Ready(ended.map(|()| None)),
                    (Poll::Pending, Mail::Run(attempt)) => Poll::Ready(Ok(Some(attempt))),
                    (Poll::Pending, Mail::Empty | Mail::Ran { .. }) => Poll::Pending,
                }
            });
            let Some(attempt) = self.wait_with_timers_may_run_replica(step)? else { return Ok(()) };

            // Run the closure outside the wait, and leave its outcome for the async body.
            let is_ok = Body::of(&attempt).run(|| body(attempt));
            mailbox.swap(Mail::Ran { is_ok });
        }
    }
}

impl Attempt {
    /// Returns the async attempt.
    #[cfg(feature = "json")]
    pub(super) fn inner(&self) -> &crate::Attempt {
        &self.inner
    }

    forward! { crate::Attempt;
        /// Returns the value of `key` and its version, or `None` if it is absent. A later change of the key makes the
        /// closure run again.
        ///
        /// If this call fails, return its error from the closure. If the cause was a conflict, the next attempt then
        /// starts.
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        /// Returns the values of several keys, in the order of `keys`. Sends one request.
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
        /// Returns all pairs of a range in ascending key order: at most 1,024 pairs and 1 MiB. A change in the range is
        /// a conflict.
        wait fn range(keys: Keys) -> Result<Vec<Pair>>;
        /// Returns the first `count` pairs of a range of any length. A change beyond the last returned pair is no
        /// conflict, so the consumers of a queue do not conflict with its producers.
        wait fn first(keys: Keys, count: usize) -> Result<Vec<Pair>>;
        /// Returns the last `count` pairs of a range of any length, the highest key first. A change below the lowest is
        /// no conflict.
        wait fn last(keys: Keys, count: usize) -> Result<Vec<Pair>>;
        /// Commits only if `condition` is met, such as [`Lock::held`](super::Lock::held). Otherwise the transaction
        /// ends with [`Error::Unmet`], and is not retried.
        direct fn when(condition: Condition);
        /// Stores `value` under `key` at the commit, and clears the key's TTL.
        direct fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Stores `value` under `key` at the commit. The key expires after `ttl`.
        direct fn put_for(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration);
        /// Stores `value` under `key` at the commit, and keeps the key's TTL.
        direct fn replace(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Appends `value` to the value of `key` at the commit. The key is not read, so other writers of it cause no
        /// conflict.
        direct fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        /// Adds `by` to the decimal number under `key` at the commit. The key is not read, so other writers cause no
        /// conflict.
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
        /// Stores `value` under a new key that sorts last among the keys made with `prefix`. The key is known only
        /// after the commit, so return the [`PushedKey`] from the closure to read it.
        direct fn push(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PushedKey;
        /// Stores `value` under a new key that sorts last among those made with `prefix`, and expires after `ttl`.
        direct fn push_for(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> PushedKey;
    }
}
