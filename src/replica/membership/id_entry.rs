//! The *id entry*: the entry that holds the cluster id in a stored log of cluster version 1, whose configuration has no
//! field for an id.
//!
//! It is an ordinary command without effect. It closes client session 0, which never exists, and carries the cluster id
//! in place of the session's owner.
//!
//! Several leaders may each have appended an id entry. Only the first command of a log counts, so all members agree on the id.

use crate::kv::{LogTime, Proposal, Request, SessionId, StateMachine};
use crate::raft::membership::configuration::ClusterUuid;

/// The log time of the id entry. Applying the entry moves the map's clock from 0 to this value, so a map or its
/// snapshot shows that the entry was applied.
const CLUSTER_ID_ENTRY_LOG_TIME: LogTime = LogTime(1);

/// Returns the id that the encoded command `body` gives its cluster if it is applied to `map` next. Returns `None` if
/// the command is not an id entry, or not the log's first command.
pub fn cluster_id_in_command(map: &StateMachine, body: &[u8]) -> Option<ClusterUuid> {
    if !has_applied_nothing(map) {
        return None;
    }

    let Ok(Proposal {
        at: CLUSTER_ID_ENTRY_LOG_TIME,
        request: Request::Close { owner, session: SessionId(0) },
    }) = Proposal::decode(body, map.limits())
    else {
        return None;
    };
    Some(ClusterUuid::from_bytes(owner.0))
}

/// Returns whether the map has yet to apply its first command. The id entry counts as a command.
pub fn has_applied_nothing(map: &StateMachine) -> bool {
    map.log_time() < CLUSTER_ID_ENTRY_LOG_TIME && !has_applied_client_command(map)
}

/// Returns whether a client's command was applied to the map.
pub fn has_applied_client_command(map: &StateMachine) -> bool {
    map.log_time() > CLUSTER_ID_ENTRY_LOG_TIME || map.sessions_len() > 0 || !map.is_empty()
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Position;

    use super::*;
    use crate::kv::{Limits, SessionOwner};

    #[test]
    fn only_the_first_command_of_a_log_sets_the_cluster_id() {
        let mut map = StateMachine::new(Limits::default());
        let id = ClusterUuid::from_bytes([7; 16]);
        let body = [[1, 1].as_slice(), &[7; 16], &[0]].concat();
        assert_eq!(cluster_id_in_command(&map, &body), Some(id));
        let mut used = StateMachine::new(Limits::default());
        map.apply(Position::new(1, 1), Proposal::decode(&body, map.limits()).unwrap()).unwrap();
        assert_eq!((cluster_id_in_command(&map, &body), has_applied_client_command(&map)), (None, false));
        let open = Proposal { at: LogTime(0), request: Request::Open { owner: SessionOwner::default() } };
        used.apply(Position::new(1, 1), open).unwrap();
        assert_eq!((cluster_id_in_command(&used, &body), has_applied_client_command(&used)), (None, true));
    }
}
