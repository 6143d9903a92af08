//! The configuration of a node and of a client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::{
    Command, ConfigError, ConnectOptions, DEFAULT_DEADLINE, LimitError, Limits, MAX_RAFT_STATE_DEFAULT,
    MAX_RAFT_STATE_MIN, NodeConfig, Timing,
};

#[test]
fn the_node_config_keeps_its_released_fields_and_defaults() {
    let listen: SocketAddr = "127.0.0.1:7001".parse().unwrap();
    let NodeConfig { id, dir, listen: at, peers, max_raft_state, identity, limits, timing } =
        NodeConfig::new(1, "data", listen);
    assert_eq!((id, dir, at, peers.len()), (1, PathBuf::from("data"), listen, 0));
    assert_eq!((max_raft_state, identity), (Some(64 << 20), None));
    assert_eq!((MAX_RAFT_STATE_DEFAULT, MAX_RAFT_STATE_MIN), (64 << 20, 1_000));
    assert_eq!((limits, timing), (Limits::default(), Timing::default()));

    let limits = Limits {
        key_bytes: 4 << 10,
        value_bytes: 1 << 20,
        sessions: 131_072,
        session_ttl_ms: 3_600_000,
        window: 1_024,
    };
    assert_eq!(limits, Limits::default());
    assert_eq!(Limits { value_bytes: 100, ..Limits::default() }.validate(), Ok(()));
    let timing = Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(250),
        election_max: Duration::from_millis(500),
    };
    assert_eq!(timing, Timing::default());
    let whole = NodeConfig {
        id: 1,
        dir: "data".into(),
        listen,
        peers: BTreeMap::from([(1, listen)]),
        max_raft_state: None,
        identity: Some("secrets/node-1".into()),
        limits,
        timing: Timing { heartbeat: Duration::from_millis(20), ..timing },
    };
    assert_eq!(whole.clone().validate(), Ok(()));
    assert_eq!(whole.members().len(), 1);
    let ConnectOptions { identity } = ConnectOptions { identity: Some("secrets/app".into()) };
    assert!(identity.is_some() && ConnectOptions::default().identity.is_none());
    assert_eq!(DEFAULT_DEADLINE, Duration::from_secs(5));
}

/// Each refusal by its variant, which an application may match in full.
#[test]
fn an_invalid_node_config_is_refused_with_the_released_errors() {
    let listen: SocketAddr = "127.0.0.1:7001".parse().unwrap();
    let refused = |change: &dyn Fn(&mut NodeConfig)| {
        let mut config = NodeConfig::new(1, "data", listen);
        change(&mut config);
        match config.validate().unwrap_err() {
            ConfigError::ZeroId => "zero".into(),
            ConfigError::NotAMember { id, peers } => format!("{id} {peers:?}"),
            ConfigError::TooManyMembers { count } => format!("{count}"),
            ConfigError::SameAddress { address, ids: (one, two) } => format!("{address} {one} {two}"),
            ConfigError::LogTooSmall { bound, least } => format!("{bound} {least}"),
            ConfigError::Limits(args) => args,
            ConfigError::HeartbeatTooShort { heartbeat, least } => format!("{heartbeat:?} {least:?}"),
            ConfigError::ElectionTooShort { election, least } => format!("{election:?} {least:?}"),
            ConfigError::ElectionRange { min, max } => format!("{min:?} {max:?}"),
        }
    };
    let short = Duration::from_millis(1);
    assert_eq!(refused(&|config| config.id = 0), "zero");
    assert_eq!(refused(&|config| config.peers = [(2, listen)].into()), "1 [2]");
    assert_eq!(refused(&|config| config.peers = [(1, listen), (2, listen)].into()), "127.0.0.1:7001 1 2");
    assert_eq!(refused(&|config| config.max_raft_state = Some(7)), "7 1000");
    assert!(refused(&|config| config.limits.window = 0).contains("window"));
    assert_eq!(refused(&|config| config.timing.heartbeat = short), "1ms 10ms");
    assert_eq!(refused(&|config| config.timing.election_min = short), "1ms 200ms");
    assert_eq!(refused(&|config| config.timing.election_max = short), "250ms 1ms");
}

#[test]
fn a_limit_error_reports_the_size_and_the_limit() {
    let limits = Limits { key_bytes: 3, value_bytes: 4, ..Limits::default() };
    let check = |key: &'static str, value: &'static str| {
        Command::Put { key: key.into(), value: value.into() }.check(&limits)
    };
    for (key, value) in [("key", "fits"), ("", ""), ("long key", ""), ("key", "a value")] {
        match check(key, value) {
            Ok(()) => assert_eq!(key, "key"),
            Err(LimitError::KeyEmpty) => assert_eq!(key, ""),
            Err(LimitError::KeyTooLong { length, limit }) => assert_eq!((length, limit), (8, 3)),
            Err(LimitError::ValueTooLong { length, limit }) => assert_eq!((length, limit), (7, 4)),
        }
    }
    assert_eq!(limits.check_key(b"abcd"), Err(LimitError::KeyTooLong { length: 4, limit: 3 }));
    assert_eq!(limits.check_value(5), Err(LimitError::ValueTooLong { length: 5, limit: 4 }));
}
