//! The log entry that gives a cluster its id at cluster version 1, whose configuration has no field for one.
//!
//! The entry closes session 0, which never exists, with the id as the session's owner: released versions apply it without
//! effect. It counts only as the first command of a log, so that all members agree on one of several.

use crate::kv::{LogTime, Proposal, Request, SessionId, SessionOwner, StateMachine};
use crate::raft::membership::configuration::ClusterUuid;

/// The log time of the entry. It is not 0, so that a map shows that the entry was applied, also in a snapshot.
const CLUSTER_ID_ENTRY_LOG_TIME: LogTime = LogTime(1);

/// The entry's content.
pub fn cluster_id_proposal(id: ClusterUuid) -> Proposal {
    Proposal {
        at: CLUSTER_ID_ENTRY_LOG_TIME,
        request: Request::Close { owner: SessionOwner(id.to_bytes()), session: SessionId(0) },
    }
}

/// The id that the command with this `body` gives its cluster, if it is applied to `map` next.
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

/// Whether no command was applied to the map, not even this entry.
pub fn has_applied_nothing(map: &StateMachine) -> bool {
    map.log_time() < CLUSTER_ID_ENTRY_LOG_TIME && !has_applied_client_command(map)
}

/// Whether a client's command was applied to the map.
pub fn has_applied_client_command(map: &StateMachine) -> bool {
    map.log_time() > CLUSTER_ID_ENTRY_LOG_TIME || map.sessions_len() > 0 || !map.is_empty()
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Position;

    use super::*;
    use crate::kv::Limits;

    #[test]
    fn only_the_first_command_of_a_log_sets_the_cluster_id() {
        let mut map = StateMachine::new(Limits::default());
        let id = ClusterUuid::from_bytes([7; 16]);
        let mut body = Vec::new();
        cluster_id_proposal(id).encode_into(&mut body, map.limits()).unwrap();
        assert_eq!(body, [[1, 1].as_slice(), &[7; 16], &[0]].concat(), "the bytes are a format");
        assert_eq!(cluster_id_in_command(&map, &body), Some(id));
        let mut used = StateMachine::new(Limits::default());
        map.apply(Position::new(1, 1), cluster_id_proposal(id)).unwrap();
        assert_eq!((cluster_id_in_command(&map, &body), has_applied_client_command(&map)), (None, false));
        let open = Proposal { at: LogTime(0), request: Request::Open { owner: SessionOwner::default() } };
        used.apply(Position::new(1, 1), open).unwrap();
        assert_eq!((cluster_id_in_command(&used, &body), has_applied_client_command(&used)), (None, true));
    }
}
