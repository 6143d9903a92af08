//! Tracks how long each member has had no connection to this node.
//!
//! The status page shows how long an unreachable member has been silent. That figure normally comes from the leader.
//! But a leader knows only whom it has heard in its own term, and so knows nothing about a previous leader that has
//! died. This node's own observations fill that gap.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio::time::Instant;

/// When a member was last seen connected to this node.
#[derive(Clone, Copy, Debug)]
struct MemberLastSeen {
    at: Instant,
    /// Whether the member was connected at `at`. If not, it has never been seen connected, and `at` is when this node
    /// first looked for it.
    was_connected: bool,
}

/// When each member of the current configuration was last seen, by node id.
#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<u64, MemberLastSeen>);

impl Absences {
    /// Records which members are connected now. `members` has every member's id, and whether it is connected. A node
    /// that is no longer listed is forgotten.
    pub(super) fn record_connections(&mut self, members: impl IntoIterator<Item = (u64, bool)>) {
        let mut last_seen = BTreeMap::new();
        for (id, is_connected) in members {
            let seen = match self.0.get(&id) {
                Some(earlier) if !is_connected => *earlier,
                Some(_) | None => MemberLastSeen { at: Instant::now(), was_connected: is_connected },
            };
            last_seen.insert(id, seen);
        }
        self.0 = last_seen;
    }

    /// Adds `silent_s`, the seconds of silence, to the JSON object of an unreachable node, unless the leader has
    /// already supplied it. Also sets `silent_longer`, which says whether the figure is only a lower bound.
    pub(super) fn add_to_json(&self, node: &mut Value) {
        let seen = node["id"].as_u64().and_then(|id| self.0.get(&id));
        if let Some(seen) = seen
            && node["reachable"] == false
            && node["silent_s"].is_null()
        {
            node["silent_s"] = seen.at.elapsed().as_secs().into();
            node["silent_longer"] = (!seen.was_connected).into();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_status_page_counts_a_members_silence_from_its_last_connection() {
        let mut absences = Absences::default();
        for is_second_connected in [false, true, false, false] {
            absences.record_connections([(2, is_second_connected), (3, false)]);
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        let silence = |id: u64, from_leader: Option<u64>| {
            let mut node = json!({ "id": id, "reachable": false, "silent_s": from_leader });
            absences.add_to_json(&mut node);
            (node["silent_s"].as_u64(), node["silent_longer"] == true)
        };
        assert_eq!([silence(2, None), silence(3, None)], [(Some(30), false), (Some(40), true)]);
        assert_eq!([silence(3, Some(99)), silence(4, None)], [(Some(99), false), (None, false)]);
    }
}
