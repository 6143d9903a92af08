//! `raftmap::net` and `raftmap::storage`.

use std::error::Error as StdError;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::str::FromStr;

use bytes::Bytes;
use raftmap::{net, storage};

use super::{Plain, Unwinds};

const _: usize = net::PACK_BYTES_MAX;
const _: &str = storage::names::CLUSTER;
const _: &str = storage::names::COMMIT;
const _: &str = storage::names::FENCED;
const _: &str = storage::names::PEERS;
const _: u64 = storage::types::SPAN_MAX;

functions! {
    fn net::identity::issue_restricted_client(cluster_dir: &Path, name: &str, rights: &net::identity::Rights,
        out: &Path) -> Result<(), net::IdentityError>;
    fn net::identity::Rights::new(read: Vec<Vec<u8>>, write: Vec<Vec<u8>>) -> Result<net::identity::Rights,
        net::identity::RightsError>;
    fn net::identity::Rights::readable(this: &net::identity::Rights) -> impl Iterator<Item = &[u8]>;
    fn net::identity::Rights::writable(this: &net::identity::Rights) -> impl Iterator<Item = &[u8]>;
    fn net::ClientConnection::send_packed(this: &net::ClientConnection, start: &[u8], message: &[u8])
        -> Result<(), net::SendError>;
    fn net::Authority::named(cluster: net::ClusterId) -> Result<net::Authority, net::IdentityError>;
    fn net::Role::rights(this: &net::Role) -> Option<net::identity::Rights>;
    fn net::Peers::disconnect(this: &net::Peers, peer: u64, reason: &str);
    fn net::Port::offline() -> net::Port;
    fn net::ReplySender::try_send_packed(this: &net::ReplySender, start: &[u8], message: &[u8]) -> Result<(),
        net::SendError>;
    fn storage::snapshot::read_header(fs: &F, path: &Path) -> Result<(storage::snapshot::Header, Bytes),
        storage::snapshot::SnapshotError> where [F: storage::fs::Fs];
    fn storage::Salvaged::disk(this: &storage::Salvaged<F>) -> Option<storage::types::DiskId>
        where [F: storage::fs::Fs];
    fn storage::Salvaged::indexes(this: &storage::Salvaged<F>) -> Vec<storage::types::Index>
        where [F: storage::fs::Fs];
    fn storage::Wal::recycle_segments(this: &mut storage::Wal<F>, bytes_max: u64) where [F: storage::fs::Fs];
    fn storage::Wal::release_kept_segments(this: &mut storage::Wal<F>) where [F: storage::fs::Fs];
    fn storage::Wal::allow_spans(this: &mut storage::Wal<F>, span_of: fn(&[u8]) -> u64)
        where [F: storage::fs::Fs];
    fn storage::Wal::expects_spare(this: &storage::Wal<F>) -> bool where [F: storage::fs::Fs];
    fn storage::Wal::kept_bytes(this: &storage::Wal<F>) -> u64 where [F: storage::fs::Fs];
}

enums! {
    exhaustive net::Refusal {
        Cluster { theirs: net::ClusterId, ours: net::ClusterId },
        Role { found: net::Role, wanted: String },
        Name { 0: String },
        Protocol
    }
}

traits! {
    net::PeerHandler {
        fn hello(&self, _: u64) -> Bytes;
        fn check_hello(&self, _: u64, _: &[u8]) -> Result<(), String>;
        fn event(&self, _: net::Event) -> Result<(), String>;
        fn snapshot(&self, _: net::SnapshotOffer) -> Result<net::SnapshotAccept, String>;
    } provided {
        fn extended_hello(&self, _: u64, _: SocketAddr) -> Bytes;
        fn seeks_peers(&self) -> bool;
        fn check_peer(&self, _: u64, _: &net::Rival, _: Option<&str>) -> Result<(), String>;
    }
    storage::fs::Fs {
        type File = storage::os::OsFile;
        type Temp = storage::os::OsFile;
        type Lock = ();
        fn create_dir_all(&self, _: &Path) -> io::Result<()>;
        fn list(&self, _: &Path) -> io::Result<Vec<String>>;
        fn open(&self, _: &Path, _: bool) -> io::Result<Self::File>;
        fn temp(&self, _: &Path) -> io::Result<Self::Temp>;
        fn persist(&self, _: Self::Temp, _: &Path) -> io::Result<Self::File>;
        fn remove(&self, _: &Path) -> io::Result<()>;
        fn sync_dir(&self, _: &Path) -> io::Result<()>;
        fn lock(&self, _: &Path) -> Result<Self::Lock, storage::fs::LockError>;
        fn available_space(&self, _: &Path) -> io::Result<u64>;
        fn entropy(&self) -> io::Result<[u8; 16]>;
    } provided {
        fn retire(&self, _: &Path) -> io::Result<Self::Temp>;
    }
}

implements! {
    net::identity::Rights: [Plain + Default + Display + FromStr<Err = String>];
    net::identity::RightsError: [Plain + Copy + StdError];
    net::Refusal: [Plain + StdError];
    storage::snapshot::Content<'static>: [Unwinds];
    storage::snapshot::Reader: [Unwinds];
    storage::Recovered: [Unwinds];
    storage::SealedSegment: [Unwinds];
    storage::Synced: [Unwinds];
    storage::Wal<storage::os::OsFs>: [Unwinds];
}
