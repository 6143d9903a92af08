//! Lets a guest's read snapshots expire. They keep states of *views*, the host's copies of the map in shared memory, and so
//! also the disk space of those views' tables. A host knows only which views are kept, because the states outlive it.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::OsFs;
use raftmap_storage::table::Table;

use crate::clerk::clock::time_since_boot;
use crate::clerk::connection::view::ViewCell;
use crate::kv::{KeptStates, ReadSnapshotLimits};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the snapshots of `cell` for as long as there are any. Dropping the future releases them all.
pub(super) async fn expire_snapshots(cell: Arc<ViewCell>, dir: Arc<Path>) -> Infallible {
    let cell = ReleaseAtDrop(cell);
    let (kept, lifetime) = (&cell.0.kept, ReadSnapshotLimits::default().lifetime);
    loop {
        cell.0.wait_for_kept_state().await;
        tokio::time::sleep(CHECK_INTERVAL).await;
        kept.release_unused(time_since_boot(), lifetime);

        while let Some((index, oldest)) = kept.oldest()
            && !oldest.tables().is_empty()
            && is_in_the_way(oldest.tables(), dir.clone()).await.unwrap_or(false)
        {
            // The caller may have dropped that snapshot meanwhile.
            if kept.oldest().is_some_and(|(now, _)| now == index) {
                kept.release_oldest();
            }
        }
    }
}

/// Returns whether the host has replaced one of `tables`, and the disk lacks the space for another merge of them all.
async fn is_in_the_way(tables: &[Table], dir: Arc<Path>) -> io::Result<bool> {
    let names = Vec::from_iter(tables.iter().map(|table| table.name().to_string()));
    let bytes: u64 = tables.iter().map(Table::file_bytes).sum();
    let check = move || {
        let present = OsFs.list(&dir)?;
        Ok(names.iter().any(|name| !present.contains(name)) && OsFs.available_space(&dir)? < 2 * bytes)
    };
    spawn_blocking(check).await.map_err(io::Error::other)?
}

struct ReleaseAtDrop(Arc<ViewCell>);

impl Drop for ReleaseAtDrop {
    fn drop(&mut self) {
        while self.0.kept.release_oldest() {}
    }
}
