//! A thread that makes numbered writes, and notes what it was told about each. It goes on through outages and refusals.
//!
//! The write `NUMBER` appends `NUMBER;` to the key `load/NAME/HUNDREDS`. So a lost or a repeated write shows in those keys.

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raftmap::Transaction;
use raftmap::blocking::Map;

/// Short enough that an outage leaves some writes in doubt.
const CALL_DEADLINE: Duration = Duration::from_secs(1);
/// For how long a write in doubt is resent, perhaps to another leader.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two writes: all nodes share one machine.
const PAUSE: Duration = Duration::from_millis(20);
/// After a failure. A client of the minority is refused at once, and each new attempt costs handshakes.
const BACKOFF: Duration = Duration::from_secs(1);
/// Each write also stores so many bytes, so that a member that is away soon needs a snapshot.
const FILLER_BYTES: usize = 30 << 10;

pub(crate) struct Load {
    state: Arc<Mutex<State>>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    /// A sign for each write: `+` if it was acknowledged, `-` if it was not done, and `?` if it is in doubt.
    outcomes: String,
    must_end: bool,
}

impl Load {
    pub(crate) fn begin(map: &Map, name: &str) -> Self {
        let map = map.with_deadline(CALL_DEADLINE).resolving(RESOLVE_TIMEOUT).within(format!("load/{name}"));
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        Self { state, thread: thread::spawn(move || write_until_end(&map, &shared)) }
    }

    /// The signs of the writes that have ended.
    pub(crate) fn outcomes(&self) -> String {
        self.state.lock().unwrap().outcomes.clone()
    }

    /// Ends the thread, and returns the signs of all writes.
    pub(crate) fn finish(self) -> String {
        self.state.lock().unwrap().must_end = true;
        self.thread.join().unwrap();
        self.state.lock().unwrap().outcomes.clone()
    }
}

fn write_until_end(map: &Map, state: &Mutex<State>) {
    for number in 0_u64.. {
        let write = Transaction::new().append(format!("/{:06}", number / 100), format!("{number};"));
        let sign = match map.apply(write.put("-filler", vec![0; FILLER_BYTES])) {
            Ok(_) => '+',
            Err(error) if error.is_in_doubt() => '?',
            Err(_) => '-',
        };
        thread::sleep(if sign == '+' { PAUSE } else { BACKOFF });

        let mut state = state.lock().unwrap();
        state.outcomes.push(sign);
        if state.must_end {
            return;
        }
    }
}
