//! Every path that is new. Many name a type that 0.2.0 had at the root of the crate.

const _: () = {
    use raftmap::{Mirror, Snapshot};
};
const _: () = {
    use raftmap::admin::{
        InitError, Initialized, cluster_info, init, init_with_progress, metrics, node_info, readiness, report,
    };
};
const _: () = {
    use raftmap::blocking::{
        Attempt, Election, Lease, Lock, Map, Mirror, Pairs, Registration, Snapshot, TypedAttempt, TypedMap,
        TypedMirror, TypedPairs, TypedSnapshot, Watch,
    };
};
const _: () = {
    use raftmap::cluster::{
        BootstrapState, ClusterChanges, ClusterInfo, ClusterUuid, ClusterView, Fault, MemberRole,
        MemberStatus, Members, Metrics, Monitor, NodeInfo, NodeReport, NodeStatus, Quota, Readiness,
        StopReason,
    };
};
const _: () = {
    use raftmap::errors::{
        AbortReason, Aborted, AddressError, ClusterUuidError, ConfigError, ConnectError, Limit, LimitError,
        MemberError, OptionsError, Pending, PutManyError, StartError,
    };
};
const _: () = {
    use raftmap::http::{Listener, listen};
};
const _: () = {
    use raftmap::net::{PACK_BYTES_MAX, Refusal};
};
const _: () = {
    use raftmap::net::identity::{Rights, RightsError, issue_restricted_client};
};
const _: () = {
    use raftmap::restore::unlisted_damaged;
};
const _: () = {
    use raftmap::results::{
        Bytes, Change, Command, Compared, Election, Event, InsertedKey, Page, Pairs, Registration, Reply,
        Scan, Update, View, WithTtl, Written,
    };
};
const _: () = {
    use raftmap::settings::{
        DEFAULT_DEADLINE, Limits, MAX_RAFT_STATE_DEFAULT, MAX_RAFT_STATE_MIN, Reads, Repair, Timing,
    };
};
const _: () = {
    use raftmap::storage::names::{CLUSTER, COMMIT, FENCED, PEERS};
};
const _: () = {
    use raftmap::storage::snapshot::read_header;
};
const _: () = {
    use raftmap::storage::types::SPAN_MAX;
};
const _: () = {
    use raftmap::typed::{
        MapKey, TypedAttempt, TypedChange, TypedError, TypedMap, TypedMirror, TypedPairs, TypedSnapshot,
    };
};
