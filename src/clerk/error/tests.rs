//! The errors of client calls, and the messages of all errors in the workspace.

use std::error::Error as AnyError;
use std::io;
use std::path::PathBuf;

use raftmap_net::IdentityError;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::{OpenError, StoreError};

use super::*;
use crate::clerk::pending::UnknownOutcomeCause;
use crate::server::StartError;

#[test]
fn a_busy_error_reports_the_limit_that_caused_it() {
    for (limit, _) in CLIENT_AND_SERVER_BUSY_MESSAGES {
        assert_eq!(Error::busy(limit).limit(), Some(limit));
    }
    assert_eq!(Error::NoLeader.limit(), None);
}

/// The texts are those of the released servers, and the prefixes those that released clients look for.
#[test]
fn limit_error_messages_keep_the_prefixes_that_released_clients_parse() {
    let (length, limit) = (9, 8);
    for (error, released, expected) in [
        (LimitError::KeyEmpty, "key is empty", Limit::KeyEmpty),
        (LimitError::KeyTooLong { length, limit }, "key of ", Limit::KeyLength),
        (LimitError::ValueTooLong { length, limit }, "value of ", Limit::ValueLength),
    ] {
        assert!(error.to_string().starts_with(released), "{error}");
        assert_eq!(Error::TooLarge(error.to_string()).limit(), Some(expected));
    }
}

#[tokio::test]
async fn error_messages_match_their_golden_file() {
    let (deadline, server, why) = (Duration::from_secs(5), ([10, 0, 0, 1], 7001).into(), || "WHY".to_owned());
    let calls = [
        Error::SessionExpired,
        Error::NoAnswer { deadline },
        Error::NotConnected { deadline, why: why() },
        Error::NoLeader,
        Error::NoQuorum { why: why() },
        Error::LeaderUnreached { leader: 1, address: server, why: why() },
        Error::RuntimeEnded,
        Error::NoSpace,
        Error::TooLarge(why()),
        Error::Protocol(why()),
        Error::Unsupported(why()),
        Error::Contended,
        Error::DeadlineExceeded { deadline },
        Error::Released,
        Error::Unreachable { server, why: why() },
        Error::NotAllowed,
        Error::ReadOnly,
        Error::PermissionDenied { key: "k\n".into(), is_range: false, is_write: true },
        Error::PermissionDenied { key: "k".into(), is_range: true, is_write: false },
        Error::Stopped,
        Error::ClusterChanged,
        Error::QuotaExceeded { used: 9, quota: 8, set_by: None },
        Error::QuotaExceeded { used: 9, quota: 8, set_by: Some(QuotaSource::Setting) },
        Error::QuotaExceeded {
            used: 9,
            quota: 8,
            set_by: Some(QuotaSource::Member { id: 3, memory: 300 << 20 }),
        },
        Error::QuotaExceeded { used: 9, quota: 8, set_by: Some(QuotaSource::Process { memory: 64 << 20 }) },
        Error::QuotaExceeded {
            used: 9,
            quota: 8,
            set_by: Some(QuotaSource::Disk { id: None, space: 64 << 20 }),
        },
        Error::QuotaExceeded {
            used: 9,
            quota: 8,
            set_by: Some(QuotaSource::Merge { id: None, space: 8, needed: 9, others: Default::default() }),
        },
        Error::SnapshotExpired,
        Error::Unmet { condition: 0, current: 7 },
        Error::Forked,
        Error::ClaimLost { current: 7 },
        Error::JobLost,
        Error::OtherMap,
        Error::InsideTransaction,
        Error::HistoryLost { why: why() },
    ];
    let calls = calls.into_iter().chain(CLIENT_AND_SERVER_BUSY_MESSAGES.map(|(limit, _)| Error::busy(limit)));
    let messages = calls
        .map(|error| error.to_string())
        .chain(errors_with_a_source().await.into_iter().map(|error| error.to_string()));
    expect_test::expect_file!["../../../tests/expected/errors.txt"]
        .assert_eq(&messages.map(|line| line + "\n").collect::<String>());
}

/// An example of each error that has a source.
async fn errors_with_a_source() -> Vec<Box<dyn AnyError>> {
    let refused = || io::Error::other("the disk is on fire");
    let (op, path) = ("sync", || PathBuf::from("d"));
    let identity = || IdentityError::Io { action: "read", path: path(), source: refused() };
    let open = || OpenError::Io { op, path: path(), source: refused() };
    let store = || StoreError::Io { op, path: path(), offset: 7, source: refused() };
    let address = ([127, 0, 0, 1], 1).into();
    let ended = tokio::spawn(std::future::pending::<()>());
    ended.abort();
    let limits =
        raftmap_net::TransportLimits { idle: Duration::ZERO, ..raftmap_net::TransportLimits::default() };
    vec![
        Box::new(Error::NoSpace.after_writes(7)),
        Box::new(identity()),
        Box::new(open()),
        Box::new(store()),
        Box::new(SnapshotError::Unreadable { path: path(), offset: 7, source: refused() }),
        Box::new(SnapshotError::NoSpace { path: path(), source: refused() }),
        Box::new(SnapshotError::Io { op, path: path(), source: refused() }),
        Box::new(raftmap_net::NodeConnectError::Socket { addr: address, source: refused() }),
        Box::new(raftmap_net::TransportStartError::Limits(limits.validate().unwrap_err())),
        Box::new(raftmap_net::TransportStartError::Bind {
            addr: address,
            source: io::ErrorKind::AddrInUse.into(),
        }),
        Box::new(crate::raft::EvictedReadError::from_store_error(refused())),
        Box::new(Error::Connect(ConnectError::Identity(identity()))),
        Box::new(StartError::Identity(identity())),
        Box::new(StartError::Storage(open())),
        Box::new(StartError::Store(store())),
        Box::new(StartError::Io { path: path(), source: refused() }),
        Box::new(StartError::Network(raftmap_net::TransportStartError::Bind {
            addr: address,
            source: refused(),
        })),
        Box::new(StartError::Panicked(ended.await.unwrap_err())),
        #[cfg(feature = "mapreduce")]
        Box::new(crate::mapreduce::Error::File { what: "read", path: path(), source: refused() }),
        #[cfg(feature = "mapreduce")]
        Box::new(crate::mapreduce::Error::Map(Error::NoLeader)),
    ]
}

fn message_repeats_source(error: &dyn AnyError) -> bool {
    error.to_string().contains(&error.source().unwrap().to_string())
}

#[tokio::test]
async fn no_error_message_repeats_the_message_of_its_source() {
    for error in errors_with_a_source().await {
        assert!(!message_repeats_source(&*error), "{error}");
        assert_eq!(chain(&*error), format!("{error}: {}", error.source().unwrap()));
    }

    #[derive(Debug, thiserror::Error)]
    #[error("planted: {0}")]
    struct Planted(#[source] io::Error);
    assert!(message_repeats_source(&Planted(io::Error::other("repeated"))));
}

/// These are all the refusals that a private map's node sends to its client.
#[test]
fn error_messages_of_a_private_map_mention_no_cluster_and_no_cli_command() {
    let deadline = Duration::from_secs(1);
    let refusals = [
        Refusal::NoSpace,
        Refusal::AtQuota { used: 2, quota: 1, set_by: QuotaSource::Setting },
        Refusal::Stopping,
    ];
    let own = [
        Error::NoAnswer { deadline },
        Error::DeadlineExceeded { deadline },
        Error::SessionExpired,
        Error::RuntimeEnded,
        Error::Contended,
        Error::Released,
        Error::Unmet { condition: 0, current: 7 },
        Error::Forked,
        Error::ClaimLost { current: 7 },
        Error::JobLost,
        Error::OtherMap,
    ];
    let busy = CLIENT_AND_SERVER_BUSY_MESSAGES
        .iter()
        .filter(|(limit, _)| *limit != Limit::Sending)
        .map(|(limit, _)| Error::busy(*limit));
    let errors = refusals.into_iter().map(Error::from).chain(own).chain(busy).map(|error| error.to_string());
    let unfinished = crate::clerk::MemberError::Unfinished { waits_for: "the disk".into() }.to_string();
    let doubts =
        [UnknownOutcomeCause::Deadline, UnknownOutcomeCause::Stopped, UnknownOutcomeCause::RuntimeEnded]
            .map(|doubt| doubt.message().to_owned());
    for message in errors.chain([unfinished]).chain(doubts) {
        for word in ["majority", "quorum", "leader", "member", "server", "cluster", "--", "raftmap "] {
            assert!(!message.contains(word), "{message}");
        }
    }
}

#[test]
fn a_timeout_message_rounds_the_deadline_up_to_whole_milliseconds() {
    let message = Error::NoAnswer { deadline: Duration::from_nanos(4_999_999_730) }.to_string();
    assert!(message.contains("within 5s:"), "{message}");
}
