//! The blocking calls that move large amounts of data: bulk loads into the map, and backups of the whole map.
//!
//! Each method waits for the async client's method of the same name.

use std::path::Path;

use super::Map;
use crate::backup::{Backup, BackupError, Progress};
use crate::errors::LoadError;
use crate::results::Row;

impl Map {
    /// Stores any number of rows in constant memory, and returns their number once all are on disk. A row is a pair
    /// `(key, value)`, or a `Result` of one. The rows take effect in order, up to 1,024 at a time, so the last value of
    /// a repeated key wins. Keys in ascending order load fastest.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// use std::io::BufRead;
    ///
    /// assert_eq!(map.load((0..5_000).map(|number| (format!("user/{number:04}"), "new")))?, 5_000);
    ///
    /// let file = std::io::Cursor::new("ada\nbob\n");
    /// assert_eq!(map.load(file.lines().map(|line| line.map(|name| (name, "admin"))))?, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Stops at the first error of the iterator, or at the first row that the map refuses. The rows before that point
    /// are stored, and [`LoadError`] tells how to resume. See also [`Clerk::load`](crate::Clerk::load).
    #[doc(alias("bulk_load", "import", "extend", "ingest"))]
    pub fn load<R>(&self, rows: impl IntoIterator<Item = R>) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.runtime.wait_without_timers(self.inner.load(rows))
    }

    /// Stores rows as [`load`](Self::load) does, and makes each key expire `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_for<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: std::time::Duration,
    ) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.runtime.wait_without_timers(self.inner.load_for(rows, ttl))
    }

    /// Writes a backup of the whole map to `file`, while other threads go on reading and writing. The backup contains
    /// every write that was acknowledged before the call. An existing file is replaced only once the new file is
    /// complete and synced.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
    /// use raftmap::blocking::Map;
    /// use raftmap::restore::{self, AcceptLostWrites};
    ///
    /// let map = Map::open(home.join("map"))?;
    /// map.put("color", "green")?;
    /// assert_eq!(map.backup(home.join("map.backup"))?.pairs, 1);
    ///
    /// restore::look(&[home.join("map.backup")])?.restore_alone(home.join("copy"), AcceptLostWrites)?;
    /// assert!(Map::open(home.join("copy"))?.get("color")?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::backup`](crate::Clerk::backup).
    pub fn backup(&self, file: impl AsRef<Path>) -> Result<Backup, BackupError> {
        self.runtime.wait_with_timers(self.inner.backup(file.as_ref()))
    }

    /// Writes a backup as [`backup`](Self::backup) does, and reports to `progress` as it goes. `progress` is called
    /// often, and from any thread.
    ///
    /// # Errors
    /// As [`Clerk::backup`](crate::Clerk::backup).
    pub fn backup_with_progress(
        &self,
        file: impl AsRef<Path>,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Backup, BackupError> {
        self.runtime.wait_with_timers(self.inner.backup_with_progress(file.as_ref(), progress))
    }
}
