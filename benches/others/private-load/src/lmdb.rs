//! The system's LMDB (Debian: `liblmdb-dev`), through its C API: the crates for it each build a copy of their own.

use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{null, null_mut};

use crate::{Engine, Key, Result, read_all};

#[repr(C)]
struct Val {
    size: usize,
    data: *const u8,
}

impl From<&[u8]> for Val {
    fn from(bytes: &[u8]) -> Self {
        Self { size: bytes.len(), data: bytes.as_ptr() }
    }
}

const MDB_RDONLY: c_uint = 0x2_0000;
const MDB_NEXT: c_int = 8;
const MDB_SET_RANGE: c_int = 17;
const MDB_NOTFOUND: c_int = -30_798;

#[link(name = "lmdb")]
unsafe extern "C" {
    fn mdb_env_create(env: &mut *mut c_void) -> c_int;
    fn mdb_env_set_mapsize(env: *mut c_void, size: usize) -> c_int;
    fn mdb_env_open(env: *mut c_void, path: *const c_char, flags: c_uint, mode: c_uint) -> c_int;
    fn mdb_env_close(env: *mut c_void);
    fn mdb_txn_begin(env: *mut c_void, parent: *mut c_void, flags: c_uint, txn: &mut *mut c_void) -> c_int;
    fn mdb_txn_commit(txn: *mut c_void) -> c_int;
    fn mdb_dbi_open(txn: *mut c_void, name: *const c_char, flags: c_uint, dbi: &mut c_uint) -> c_int;
    fn mdb_get(txn: *mut c_void, dbi: c_uint, key: &mut Val, data: &mut Val) -> c_int;
    fn mdb_put(txn: *mut c_void, dbi: c_uint, key: &mut Val, data: &mut Val, flags: c_uint) -> c_int;
    fn mdb_cursor_open(txn: *mut c_void, dbi: c_uint, cursor: &mut *mut c_void) -> c_int;
    fn mdb_cursor_get(cursor: *mut c_void, key: &mut Val, data: &mut Val, op: c_int) -> c_int;
    fn mdb_cursor_close(cursor: *mut c_void);
}

pub struct Lmdb {
    env: *mut c_void,
    dbi: c_uint,
}

// SAFETY: threads may share an environment. Each transaction stays within one call, and so on one thread.
unsafe impl Sync for Lmdb {}

fn check(code: c_int) -> Result<()> {
    if code == 0 { Ok(()) } else { Err(format!("LMDB error {code}").into()) }
}

impl Lmdb {
    fn transaction<T>(&self, flags: c_uint, body: impl FnOnce(*mut c_void) -> Result<T>) -> Result<T> {
        let mut txn = null_mut();
        check(unsafe { mdb_txn_begin(self.env, null_mut(), flags, &mut txn) })?;
        let result = body(txn);
        check(unsafe { mdb_txn_commit(txn) }).and(result)
    }
}

impl Engine for Lmdb {
    fn open(dir: &Path) -> Result<Self> {
        let (path, mut lmdb, mut dbi) =
            (CString::new(dir.as_os_str().as_bytes())?, Self { env: null_mut(), dbi: 0 }, 0);
        check(unsafe { mdb_env_create(&mut lmdb.env) })?;
        check(unsafe { mdb_env_set_mapsize(lmdb.env, 16 << 30) })?;
        check(unsafe { mdb_env_open(lmdb.env, path.as_ptr(), 0, 0o600) })?;
        lmdb.transaction(0, |txn| check(unsafe { mdb_dbi_open(txn, null(), 0, &mut dbi) }))?;
        lmdb.dbi = dbi;
        Ok(lmdb)
    }

    fn put(&self, key: &Key, value: &[u8]) -> Result<()> {
        self.load([*key].into_iter(), value)
    }

    fn load(&self, mut keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        self.transaction(0, |txn| {
            keys.try_for_each(|key| {
                check(unsafe { mdb_put(txn, self.dbi, &mut key[..].into(), &mut value.into(), 0) })
            })
        })
    }

    fn get(&self, key: &Key) -> Result<usize> {
        let mut value = Val::from(&[][..]);
        self.transaction(MDB_RDONLY, |txn| {
            check(unsafe { mdb_get(txn, self.dbi, &mut key[..].into(), &mut value) })
        })?;
        Ok(value.size)
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        self.transaction(MDB_RDONLY, |txn| {
            let (mut cursor, mut key, mut value, mut bytes) =
                (null_mut(), from[..].into(), Val::from(&[][..]), 0);
            check(unsafe { mdb_cursor_open(txn, self.dbi, &mut cursor) })?;
            for op in std::iter::once(MDB_SET_RANGE).chain(std::iter::repeat(MDB_NEXT)).take(limit) {
                match unsafe { mdb_cursor_get(cursor, &mut key, &mut value, op) } {
                    MDB_NOTFOUND => break,
                    code => check(code)?,
                }
                bytes += read_all(unsafe { std::slice::from_raw_parts(value.data, value.size) });
            }
            unsafe { mdb_cursor_close(cursor) };
            Ok(bytes)
        })
    }
}

impl Drop for Lmdb {
    fn drop(&mut self) {
        unsafe { mdb_env_close(self.env) };
    }
}
