//! Lets one caller at a time wait on a socket of the reactor, in place of the reactor's thread.
//!
//! The caller *claims* the socket that has last received something, which takes that socket out of the event queue. The
//! reactor's thread goes on serving the others.
//!
//! Another thread ends the caller's sleep by the *bell*: a byte on the queue's socket pair, in the direction that the
//! stop signal does not use. A claim thus needs no descriptor of its own.

use std::io::{Read, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};
use std::time::Instant;

use mio::Token;
use mio::unix::SourceFd;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::reactor::{Reactor, ReactorState, SocketReadiness, Watched};
use crate::{ParentOnly, lock};

/// A caller's claim on a socket. Dropping it gives the socket back to the reactor's thread.
pub(crate) struct Claim {
    pub(crate) reactor: Arc<Reactor>,
    pub(crate) readiness: Arc<SocketReadiness>,
    token: Token,
    socket: Arc<dyn Watched>,
    /// Upgraded only while the socket is lent. The bell is closed after the socket, and so not kept open by the claim.
    bell: Weak<ParentOnly<UnixStream>>,
}

/// Why a wait on a claimed socket has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awakening {
    Readable,
    /// The bell has rung, or a signal has come.
    Interrupted,
    /// The claim must end: the time is up, the socket is closed, or a task waits to write.
    Over,
}

impl Reactor {
    /// Claims the socket that has last received something. Returns `None` if there is none, or another caller has a claim.
    pub(crate) fn claim(self: &Arc<Self>) -> Option<Claim> {
        let mut state = lock(&self.state);
        let ReactorState { sockets, queue: Some(queue), last_readable: Some(token), is_claimed, .. } =
            &mut *state
        else {
            return None;
        };
        let registration = sockets.get_mut(token)?;
        if *is_claimed || registration.is_paused || registration.readiness.write.is_blocked() {
            return None;
        }

        let socket = registration.socket.upgrade()?;
        queue.registry.deregister(&mut SourceFd(&registration.descriptor)).ok()?;
        registration.is_paused = true;
        // Otherwise the end of each claim would wake the reactor's thread. The next full buffer sets it again.
        registration.reports_writable = false;
        *is_claimed = true;

        let (readiness, bell) = (registration.readiness.clone(), Arc::downgrade(&queue.stop[0]));
        Some(Claim { reactor: self.clone(), readiness, token: *token, socket, bell })
    }

    /// Ends the present or the next sleep of the caller that has a claim.
    pub(crate) fn ring_bell(&self) {
        lock(&self.state).ring_bell();
    }

    /// Takes the bell's byte, if there is one.
    fn silence_bell(&self) {
        if let Some(queue) = &mut lock(&self.state).queue
            && queue.is_bell_ringing
        {
            let bell: &UnixStream = &queue.stop[0];
            queue.is_bell_ringing = { bell }.read_exact(&mut [0]).is_err();
        }
    }
}

impl ReactorState {
    /// See [`Reactor::ring_bell`]. Closing a socket waits for a caller that sleeps on it, and so must ring first.
    pub(crate) fn ring_bell(&mut self) {
        if let Some(queue) = &mut self.queue
            && self.is_claimed
            && !queue.is_bell_ringing
        {
            let rope: &UnixStream = &queue.stop[1];
            queue.is_bell_ringing = { rope }.write_all(&[0]).is_ok();
        }
    }
}

impl Claim {
    /// Sleeps until the socket is readable, the bell rings, or `until` has come.
    pub(crate) fn wait(&self, until: Instant) -> Awakening {
        let left =
            until.checked_duration_since(Instant::now()).and_then(|left| Timespec::try_from(left).ok());
        let Some(left) = left.filter(|_| !self.readiness.write.is_blocked()) else { return Awakening::Over };

        let mut polled = None;
        self.socket.lend(&mut |socket| polled = self.poll_with_bell(socket, &left));

        // A signal's handler may have forked.
        if self.reactor.origin.is_ancestor() {
            return Awakening::Over;
        }

        match polled {
            Some(Ok([_, true])) => {
                self.reactor.silence_bell();
                Awakening::Interrupted
            }
            Some(Ok([true, false])) => Awakening::Readable,
            Some(Err(Errno::INTR)) => Awakening::Interrupted,
            Some(Ok([false, false]) | Err(_)) | None => Awakening::Over,
        }
    }

    /// Returns whether the socket and the bell are readable, as soon as one is. Returns `None` if the bell is closed.
    fn poll_with_bell(&self, socket: BorrowedFd<'_>, timeout: &Timespec) -> Option<Result<[bool; 2], Errno>> {
        let bell = self.bell.upgrade()?;
        let mut both = [PollFd::new(&socket, PollFlags::IN), PollFd::new(bell.get().ok()?, PollFlags::IN)];
        let polled = poll(&mut both, Some(timeout));
        Some(polled.map(|_| both.map(|one| !one.revents().is_empty())))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // A forked child shares the event queue with its parent.
        if !self.reactor.origin.is_ancestor() {
            self.reactor.resume(self.token);
            lock(&self.reactor.state).is_claimed = false;
        }
    }
}
