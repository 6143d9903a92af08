//! The marker and standard traits of the released types.

use std::fmt::Debug;

use raftmap::net::relay::Relay;
use raftmap::net::{ClientConnection, ClientEndpoint, Identity, Peers, ReplySender};
use raftmap::storage::os::OsFs;
use raftmap::storage::snapshot::{Reader, Receiver, Writer};
use raftmap::storage::{Chore, DirGuard, Lsn, OpenError, Recovered, SealedSegment, StoreError, Wal};
use raftmap::{
    Clerk, Command, Compared, ConfigError, ConnectOptions, Error, Fault, Keys, LimitError, Limits, Node,
    NodeConfig, NodeStatus, Page, Pair, Pending, Reply, Scan, StartError, Timing, Versioned, Written,
};

fn require_send<T: Send + 'static>() {}
fn require_sync<T: Send + Sync + Debug + 'static>() {}
fn require_clone<T: Clone + Send + Sync + Debug + 'static>() {}
fn require_eq<T: Clone + Eq + Send + Sync + Debug + 'static>() {}
fn require_copy<T: Copy + Eq + Send + Sync + Debug + 'static>() {}

#[test]
fn released_types_keep_their_send_sync_clone_and_copy_impls() {
    require_sync::<(Node, Pending, Error)>();
    require_sync::<(StartError, OpenError, StoreError)>();
    require_sync::<(Peers, Relay, Recovered, SealedSegment)>();
    require_clone::<(Clerk, ConnectOptions, NodeConfig, Fault)>();
    require_clone::<(ClientConnection, ClientEndpoint, Identity, ReplySender, Reader)>();
    require_eq::<(ConfigError, NodeStatus, Command, Keys)>();
    require_eq::<(Page, Pair, Scan, Versioned, Written)>();
    require_copy::<(Compared, LimitError, Limits, Reply, Timing, Lsn)>();
    require_send::<(Wal<OsFs>, Chore<OsFs>, DirGuard<OsFs>, Writer<OsFs>, Receiver<OsFs>)>();
}
