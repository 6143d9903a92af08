//! The crates `raftmap::net` and `raftmap::storage`.

use std::io;
use std::path::Path;

use raftmap::{net, storage};

const _: &str = storage::names::RESTORE_MARKER_FILE;

functions! {
    fn storage::Wal::close(this: &mut storage::Wal<F>) -> Result<(), storage::StoreError> where [F:
        storage::fs::Fs];
}

structs! {
    non_exhaustive net::identity::CertificateSummary { is_secret: bool }
}

enums! {
    non_exhaustive storage::DataDirFormat { Fifth }
}

traits! {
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
        fn hidden_quota(&self, _: &Path) -> Option<String>;
    }
}
