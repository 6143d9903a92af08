//! The check that follows each step: the remaining TTL of every key must match true time, within the key's allowances.

use std::time::Duration;

use raftmap::kv::{ConditionalSelect, SelectResult, SelectTarget, SelectedKey, WithTtl};
use raftmap::wire::client::{Query, RequestBody, ResponseBody};

use super::WallClockWorld;

/// How far a TTL may be off without an allowance. The map treats two clocks that differ by a second as equal.
const PRECISION: Duration = Duration::from_millis(1_500);

impl WallClockWorld {
    /// Reads the TTLs of all keys as the map's own process does: from the map that the replica has lent, if that may be
    /// read, and otherwise by a request. A key that is gone gives `None`.
    fn read_ttls(&mut self) -> Vec<Option<WithTtl>> {
        let keys = self.keys.keys().map(|key| SelectedKey(key.clone().into())).collect();
        let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Ttls(keys) };
        let query = Query::Select(select);

        let uptime = Duration::from_millis(self.read_clocks().uptime_ms);
        let run = self.run.as_ref().unwrap();
        let (lent, age) = (run.effects.lent.clone(), self.now - run.served_at);
        let lent = lent.filter(|lent| !lent.is_overdue(|| uptime));
        let response = match lent.and_then(|lent| lent.serve_query(&query, || age).unwrap()) {
            Some(response) => {
                self.note("a read was served by the lent map");
                response
            }
            None => {
                self.note("a read had to ask the replica");
                self.call(RequestBody::Read(query))
            }
        };

        let ResponseBody::Selected { selected: SelectResult::Ttls(ttls), .. } = response else {
            panic!("{response:?}")
        };
        ttls
    }

    /// Compares each key with true time, and returns the names of the keys that are gone.
    pub(super) fn compare_keys(&mut self) -> Vec<String> {
        let (ttls, now) = (self.read_ttls(), self.now);
        let mut gone = Vec::new();
        for ((name, key), found) in self.keys.iter().zip(ttls) {
            let end = found.map(|found| now + found.left.unwrap());
            let is_early = end.unwrap_or(now) + key.early + PRECISION < key.end;
            let is_late = end.is_some_and(|end| end > key.end + key.late + key.uncounted + PRECISION);
            assert!(
                !is_early && !is_late,
                "{}\nat {now:?}, {name} ends too {}: at {end:?}, against {key:?}",
                self.story.join("\n"),
                if is_early { "early" } else { "late" },
            );

            if end.is_none() {
                gone.push(name.clone());
            }
        }
        gone
    }

    /// Compares each key with true time, and forgets the keys that have expired.
    pub(super) fn check_keys(&mut self) {
        for name in self.compare_keys() {
            self.keys.remove(&name);
            *self.counts.entry("a key expired").or_default() += 1;
        }
    }
}
