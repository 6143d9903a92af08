//! Errors: each variant with its fields, and the decisions that an application bases on them.

use std::error::Error as AnyError;
use std::io;
use std::time::Duration;

use raftmap::net::IdentityError;
use raftmap::storage::{OpenError, StoreError};
use raftmap::{Clerk, ConfigError, ConnectError, ConnectOptions, Error, Fault, Node, StartError};

fn box_error<E: AnyError + Send + Sync + 'static>(error: E) -> Box<dyn AnyError + Send + Sync> {
    error.into()
}

/// Whether the write may have happened, according to the README.
fn may_have_happened(error: &Error) -> bool {
    match error {
        Error::Unknown(_) | Error::SessionExpired => true,
        Error::NoAnswer { deadline } | Error::NotConnected { deadline, why: _ } => *deadline == Duration::MAX,
        Error::NoLeader | Error::NoSpace | Error::Stopped => false,
        Error::Busy(why) => {
            let _: &'static str = why;
            false
        }
        Error::TooLarge(args) | Error::Protocol(args) => {
            let _: &String = args;
            false
        }
        Error::Connect(error) => {
            let _: &ConnectError = error;
            false
        }
        Error::Unreachable { server, why } => server.to_string() == *why,
        // It is `non_exhaustive`.
        _ => false,
    }
}

#[test]
fn released_call_errors_can_be_constructed_and_matched() {
    let (deadline, server) = (Duration::from_secs(1), "127.0.0.1:1".parse().unwrap());
    for error in [
        Error::NoAnswer { deadline },
        Error::NotConnected { deadline, why: "nobody there".into() },
        Error::NoLeader,
        Error::Busy("later"),
        Error::NoSpace,
        Error::TooLarge("a key".into()),
        Error::from(ConnectError::NoServers),
        Error::Protocol("what?".into()),
        Error::Unreachable { server, why: "nobody there".into() },
        Error::Stopped,
    ] {
        assert!(!may_have_happened(&error), "{error}");
        assert!(!box_error(error).to_string().is_empty());
    }
    assert!(may_have_happened(&Error::SessionExpired));
}

#[tokio::test]
async fn a_call_to_a_silent_server_fails_with_no_answer() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (server, timeout) = (silent.local_addr().unwrap(), Duration::from_millis(300));
    let status = raftmap::admin::status(server, &ConnectOptions::default(), timeout).await.unwrap_err();
    assert!(matches!(status, Error::NoAnswer { deadline } if deadline == timeout), "{status:?}");
    let digest = raftmap::admin::digest(server, &ConnectOptions::default(), timeout).await.unwrap_err();
    assert!(matches!(digest, Error::NoAnswer { deadline } if deadline == timeout), "{digest:?}");
}

#[tokio::test]
async fn a_failed_client_connect_returns_the_released_error_variants() {
    assert!(matches!(Clerk::connect(&[], &ConnectOptions::default()), Err(ConnectError::NoServers)));
    let beyond = ["192.0.2.1:7001".parse().unwrap()];
    match Clerk::connect(&beyond, &ConnectOptions::default()).unwrap_err() {
        ConnectError::Identity(IdentityError::Needed { addr, command }) => {
            assert!(addr == beyond[0] && command.contains("raftmap cert client"), "{command}");
        }
        ConnectError::Identity(_) | ConnectError::Tls(_) | ConnectError::NoServers => {
            panic!("another reason")
        }
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_failed_node_start_returns_the_released_error_variants() {
    let dir = tempfile::tempdir().unwrap();
    let config = |dir: &std::path::Path| support::node_config(1, dir, support::free_address());
    let mut wrong = config(dir.path());
    wrong.id = 0;
    let refused = Node::start(wrong).await.unwrap_err();
    assert!(matches!(refused, StartError::Config(ConfigError::ZeroId)) && !refused.is_storage());

    let running = Node::start(config(dir.path())).await.unwrap();
    let refused = Node::start(config(dir.path())).await.unwrap_err();
    assert!(refused.is_storage(), "{refused}");
    match refused {
        StartError::Storage(OpenError::InUse { path, pid }) => {
            assert_eq!((path.as_path(), pid), (dir.path(), Some(std::process::id())));
        }
        StartError::Storage(_) | StartError::Store(_) => panic!("another reason"),
        StartError::Identity(_) | StartError::Config(_) | StartError::Network(_) => panic!("another reason"),
        StartError::WrongCertificate { id, role } => panic!("{id} {role}"),
        StartError::Snapshot(args) | StartError::Bootstrap(args) => panic!("{args}"),
        StartError::NotReady(args) | StartError::Core(args) => panic!("{args}"),
        StartError::OtherTerms { ours, asked } => panic!("{ours} {asked}"),
        StartError::Io { path, source } => panic!("{path:?} {source}"),
        other => panic!("{other}"),
    }
    let mut other = config(dir.path());
    running.shutdown().await.unwrap();
    other.limits.value_bytes = 1;
    let refused = Node::start(other).await.unwrap_err();
    assert!(matches!(refused, StartError::OtherTerms { .. }) && refused.is_storage(), "{refused}");
    let io = StartError::Io { path: "d".into(), source: io::ErrorKind::NotFound.into() };
    assert!(io.is_storage() && !box_error(io).to_string().is_empty());
}

/// Why a node stopped by itself: all of the reasons there are.
#[test]
fn the_released_fault_enum_can_be_matched_exhaustively() {
    let index = raftmap::storage::types::Index(7);
    let term = raftmap::storage::types::Term(2);
    for fault in [
        Fault::Log("it broke".into()),
        Fault::Entry { index, term, what: "unknown".into() },
        Fault::Thread("replica".into()),
        Fault::Network("gone".into()),
    ] {
        let restart_helps = match fault.clone() {
            Fault::Log(args) | Fault::Network(args) => args == "gone",
            Fault::Entry { index, term, what } => index.0 == term.0 && what.is_empty(),
            Fault::Thread(name) => &*name == "replica",
        };
        assert_eq!(restart_helps, matches!(fault, Fault::Thread(_) | Fault::Network(_)));
        assert!(!box_error(fault).to_string().is_empty());
    }
    let failed = StoreError::Failed { first: "a sync".into() };
    assert!(StartError::from(failed).is_storage());
}
