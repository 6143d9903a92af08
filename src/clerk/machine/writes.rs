//! Writes: each under one number for all its attempts, as many at once as the session's window has room for.

use super::calls::{Call, Change, State, What};
use super::{CallId, Ending, Machine};
use crate::clerk::error::Limit;
use crate::kv::{RequestId, Transact, Write};
use crate::wire::client::{Ask, Refusal};

impl Machine {
    /// The write under its number, which is drawn at its first attempt. `None`: there is none to be had, and
    /// it waits.
    pub(super) fn numbered_write(&mut self, id: CallId) -> Option<Ask> {
        let What::Write { number, change } = &mut self.calls.get_mut(id)?.what else { return None };
        let Some(drawn) = number.or_else(|| self.numbers.draw(id)) else {
            self.calls.set_state(id, State::Blocked);
            return None;
        };
        *number = Some(drawn);
        let id = RequestId { acked_below: self.numbers.acked_below(drawn), ..drawn };
        Some(match change.clone() {
            Change::Command(command) => Ask::Write(Write { id, command }),
            Change::Transaction(transaction) => Ask::Transact(Transact { id, transaction }),
        })
    }

    /// Only as many as there are numbers for: all of them, for every answer, would be most of a busy clerk's
    /// work.
    pub(super) fn unblock(&mut self) {
        for _ in 0..self.numbers.room() {
            let Some(id) = self.calls.first_blocked() else { return };
            self.calls.set_state(id, State::Ready);
        }
    }

    /// What fills the session's window, if that is this clerk's own doing and not its servers' silence.
    pub(super) fn full_window(&self) -> Option<Limit> {
        if !self.numbers.is_open() || self.numbers.room() > 0 {
            return None;
        }
        let lowest = self.numbers.lowest().and_then(|call| self.calls.get(call));
        if lowest.is_some_and(Call::is_parked) {
            return Some(Limit::Unresolved);
        }
        Some(Limit::Writes).filter(|_| self.servers.current_answers(self.now))
    }

    /// The session is gone, or another clerk's. A write that never can have been executed goes into a new
    /// one, silently; one that may have been is told so.
    pub(super) fn session_expired(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match &mut call.what {
            What::Write { number, .. } => {
                if let Some(number) = number.take() {
                    self.numbers.ended(number.session);
                }
                if call.doubtful {
                    self.finish(id, Ending::Expired);
                } else {
                    call.setback = None;
                    self.calls.set_state(id, State::Ready);
                }
            }
            What::Close(_) => self.closed(id),
            What::Read { .. } | What::ReadAt { .. } | What::Stale { .. } | What::NodeInfo(_) => {
                self.finish(id, Ending::NotDone(Refusal::SessionExpired))
            }
        }
    }
}
