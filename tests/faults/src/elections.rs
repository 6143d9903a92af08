//! Records elections from the node's log events. A node reports its role before the first entry of its term can have synced a
//! vote as a side effect.

use std::fmt::Debug;
use std::sync::{Mutex, PoisonError};

use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::Registry;

use crate::ledger::{Election, SharedLedger};

/// The ledger in which elections are recorded, if any.
static LEDGER: Mutex<Option<SharedLedger>> = Mutex::new(None);

/// Installs the recorder as the global `tracing` subscriber. Later calls have no effect.
pub(crate) fn install() {
    let _installed_before =
        tracing::subscriber::set_global_default(Registry::default().with(ElectionRecorder));
}

/// Records elections in `book` from now on. `None` stops the recording.
pub(crate) fn record_elections_in(book: Option<SharedLedger>) {
    *LEDGER.lock().unwrap_or_else(PoisonError::into_inner) = book;
}

struct ElectionRecorder;

impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for ElectionRecorder {
    fn on_event(&self, event: &tracing::Event<'_>, _context: Context<'_, S>) {
        if !event.metadata().target().starts_with("raftmap::") {
            return;
        }
        let mut role = RoleEvent::default();
        event.record(&mut role);
        if !role.is_leader {
            return;
        }
        let book = LEDGER.lock().unwrap_or_else(PoisonError::into_inner);
        if let (Some(book), Some(term), Some(node)) = (&*book, role.term, role.leader) {
            let at = book.now();
            book.lock().elected.push(Election { at, term, node });
        }
    }
}

#[derive(Default)]
struct RoleEvent {
    is_leader: bool,
    term: Option<u64>,
    leader: Option<u64>,
}

impl Visit for RoleEvent {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        let number = || text.chars().filter(char::is_ascii_digit).collect::<String>().parse().ok();
        match field.name() {
            "role" => self.is_leader = text == "Leader",
            "term" => self.term = number(),
            "leader" => self.leader = number(),
            _ => {}
        }
    }
}
