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

fn sent<T: Send + 'static>() {}
fn shared<T: Send + Sync + Debug + 'static>() {}
fn cloned<T: Clone + Send + Sync + Debug + 'static>() {}
fn compared<T: Clone + Eq + Send + Sync + Debug + 'static>() {}
fn copied<T: Copy + Eq + Send + Sync + Debug + 'static>() {}

#[test]
fn released_types_keep_their_send_sync_clone_and_copy_impls() {
    shared::<(Node, Pending, Error)>();
    shared::<(StartError, OpenError, StoreError)>();
    shared::<(Peers, Relay, Recovered, SealedSegment)>();
    cloned::<(Clerk, ConnectOptions, NodeConfig, Fault)>();
    cloned::<(ClientConnection, ClientEndpoint, Identity, ReplySender, Reader)>();
    compared::<(ConfigError, NodeStatus, Command, Keys)>();
    compared::<(Page, Pair, Scan, Versioned, Written)>();
    copied::<(Compared, LimitError, Limits, Reply, Timing, Lsn)>();
    sent::<(Wal<OsFs>, Chore<OsFs>, DirGuard<OsFs>, Writer<OsFs>, Receiver<OsFs>)>();
}
