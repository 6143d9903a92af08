//! The file traits on the model disk, and the effect of each fault on them.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::fault::{Effect, Op};
use super::random::Random;
use super::{ModelFile, ModelFs, ModelLock, ModelTemp, State};
use crate::fs::{Claim, File, Fs, LOCK, LockError};

/// What a sync does with the dirty data.
enum SyncOutcome {
    Whole,
    Dropped(Option<Random>),
    Lied(Random),
    Strayed(Random),
}

fn sync_outcome(effect: Option<Effect>) -> (SyncOutcome, io::Result<()>) {
    match effect {
        None | Some(Effect::Short | Effect::Misread(_)) => (SyncOutcome::Whole, Ok(())),
        Some(Effect::SyncLied(seed)) => (SyncOutcome::Lied(Random::new(seed)), Ok(())),
        Some(Effect::SyncStrayed(seed)) => (SyncOutcome::Strayed(Random::new(seed)), Ok(())),
        Some(effect @ Effect::SyncKept) => (SyncOutcome::Whole, Err(effect.error())),
        Some(effect @ (Effect::SyncDropped | Effect::Eio | Effect::Enospc)) => {
            (SyncOutcome::Dropped(None), Err(effect.error()))
        }
        Some(effect @ Effect::SyncDroppedSome(seed)) => {
            (SyncOutcome::Dropped(Some(Random::new(seed))), Err(effect.error()))
        }
    }
}

/// The result of a call that can only succeed or fail outright.
fn plain_result(effect: Option<Effect>) -> io::Result<()> {
    match effect {
        Some(effect @ (Effect::Eio | Effect::Enospc)) => Err(effect.error()),
        Some(Effect::Short | Effect::SyncDropped | Effect::SyncDroppedSome(_) | Effect::SyncKept)
        | Some(Effect::SyncLied(_) | Effect::SyncStrayed(_) | Effect::Misread(_))
        | None => Ok(()),
    }
}

impl File for ModelFile {
    fn len(&self) -> io::Result<u64> {
        self.fs.call(Op::Len, &self.path, None, |state, effect| {
            plain_result(effect)?;
            Ok(state.inode(self.inode)?.cached.len() as u64)
        })
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.fs.call(Op::ReadAt, &self.path, Some((offset, buf.len())), |state, effect| {
            plain_result(effect)?;
            let short = effect == Some(Effect::Short);
            let inode = state.inode(self.inode)?;
            if inode.touches_unreadable(offset, buf.len()) {
                return Err(Effect::Eio.error());
            }
            let there = inode.cached.len().saturating_sub(offset as usize).min(buf.len());
            let length = if short && there > 1 { there / 2 } else { there };
            inode.cached.read(offset as usize, &mut buf[..length]);
            Ok(length)
        })
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.fs.call(Op::WriteAt, &self.path, Some((offset, buf.len())), |state, effect| {
            if !self.writable {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            state.write(self.inode, buf, offset, effect)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.fs.call(Op::SyncData, &self.path, None, |state, effect| {
            let (outcome, result) = sync_outcome(effect);
            let inode = state.inode(self.inode)?;
            match outcome {
                SyncOutcome::Whole => inode.sync(),
                SyncOutcome::Dropped(None) => inode.sync_dropping(|| false),
                SyncOutcome::Dropped(Some(mut random)) => inode.sync_dropping(|| random.one_in(2)),
                SyncOutcome::Lied(mut random) => inode.sync_lying(|| random.one_in(2)),
                SyncOutcome::Strayed(mut random) => state.disk.sync_misdirected(self.inode, &mut random),
            }
            result
        })
    }

    fn map(&self) -> io::Result<Bytes> {
        self.fs.call(Op::Map, &self.path, None, |state, effect| {
            plain_result(effect)?;
            let mut image = state.inode(self.inode)?.cached.to_vec();
            if let Some(Effect::Misread(seed)) = effect {
                flip_read_bit(&mut image, Random::new(seed));
            }
            Ok(image.into())
        })
    }
}

/// Flips one bit in the bytes before the trailing zeros.
fn flip_read_bit(bytes: &mut [u8], mut random: Random) {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
    if let Some(byte) = bytes.get_mut(random.below(end) as usize) {
        *byte ^= 1 << random.below(8);
    }
}

impl File for ModelTemp {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn map(&self) -> io::Result<Bytes> {
        self.file.map()
    }
}

impl Drop for ModelTemp {
    fn drop(&mut self) {
        if !self.persisted {
            self.file.fs.state().disk.unlink(&self.file.path);
        }
    }
}

impl Drop for ModelLock {
    fn drop(&mut self) {
        self.fs.state().locked.remove(&self.dir);
    }
}

/// An unused temporary name. Some may be left over from before a crash.
fn temp_name(state: &mut State, dir: &Path) -> PathBuf {
    loop {
        state.temps += 1;
        let path = dir.join(crate::temp_names::name(state.temps));
        if state.disk.find(&path).is_none() {
            return path;
        }
    }
}

impl Fs for ModelFs {
    type File = ModelFile;
    type Temp = ModelTemp;
    type Lock = ModelLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.call(Op::CreateDirAll, dir, None, |state, effect| {
            plain_result(effect)?;
            state.disk.directories.insert(dir.to_path_buf());
            Ok(())
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.call(Op::List, dir, None, |state, effect| {
            plain_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let there = state.disk.names.iter().filter(|(_, name)| name.current.is_some());
            let inside =
                there.filter(|(path, _)| path.parent() == Some(dir)).filter_map(|(path, _)| path.file_name());
            Ok(inside.map(|name| name.to_string_lossy().into_owned()).collect())
        })
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<ModelFile> {
        self.call(Op::Open, path, None, |state, effect| {
            plain_result(effect)?;
            let inode = state.disk.find(path).ok_or(io::ErrorKind::NotFound)?;
            state.file(self, inode, path, writable)
        })
    }

    fn temp(&self, dir: &Path) -> io::Result<ModelTemp> {
        self.call(Op::Temp, dir, None, |state, effect| {
            plain_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let path = temp_name(state, dir);
            let inode = state.disk.create(&path);
            Ok(ModelTemp { file: state.file(self, inode, &path, true)?, persisted: false })
        })
    }

    fn persist(&self, mut temp: ModelTemp, to: &Path) -> io::Result<ModelFile> {
        let from = temp.file.path.clone();
        self.call(Op::Persist, to, None, |state, effect| {
            let failed = plain_result(effect);
            // A rename that finds no space changes nothing.
            if failed.is_ok() || effect != Some(Effect::Enospc) && state.random.one_in(2) {
                state.disk.rename(&from, to);
                temp.persisted = true;
            }
            failed?;
            state.file(self, temp.file.inode, to, true)
        })
    }

    fn retire(&self, path: &Path) -> io::Result<ModelTemp> {
        self.call(Op::Persist, path, None, |state, effect| {
            let inode = state.disk.find(path).ok_or(io::ErrorKind::NotFound)?;
            let (to, failed) = (temp_name(state, path.parent().unwrap_or(path)), plain_result(effect));
            if failed.is_ok() || effect != Some(Effect::Enospc) && state.random.one_in(2) {
                state.disk.rename(path, &to);
            }
            failed?;
            Ok(ModelTemp { file: state.file(self, inode, &to, true)?, persisted: false })
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.call(Op::Remove, path, None, |state, effect| {
            plain_result(effect)?;
            if state.disk.unlink(path) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        })
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call(Op::Link, to, None, |state, effect| {
            plain_result(effect)?;
            if state.disk.find(to).is_some() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            if state.disk.link(from, to) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        })
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        // The directory stays: names that a power cut brings back need it.
        self.call(Op::RemoveDir, dir, None, |_, effect| plain_result(effect))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.call(Op::SyncDir, dir, None, |state, effect| {
            let (outcome, result) = sync_outcome(effect);
            match outcome {
                // `Lied` and `Strayed` affect sectors, and a model directory has none.
                SyncOutcome::Whole | SyncOutcome::Lied(_) | SyncOutcome::Strayed(_) => {
                    state.disk.sync_directory(dir)
                }
                SyncOutcome::Dropped(None) => state.disk.sync_directory_dropping(dir, || false),
                SyncOutcome::Dropped(Some(mut random)) => {
                    state.disk.sync_directory_dropping(dir, || random.one_in(2));
                }
            }
            result
        })
    }

    fn lock(&self, path: &Path) -> Result<ModelLock, LockError> {
        self.claim(path.parent().unwrap_or(path), Claim::Write)
    }

    fn claim(&self, dir: &Path, claim: Claim) -> Result<ModelLock, LockError> {
        let held = self.call(Op::Lock, dir, None, |state, effect| {
            plain_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let fresh = state.locked.insert(dir.to_path_buf());
            if fresh && claim == Claim::Write {
                let path = dir.join(LOCK);
                let inode = match state.disk.find(&path) {
                    Some(inode) => inode,
                    None => state.disk.create(&path),
                };
                if state.inode(inode)?.cached.is_empty() {
                    state.inode(inode)?.write(crate::lock_file::encode(1).as_bytes(), 0);
                }
            }
            Ok(!fresh)
        });
        match held {
            Ok(false) => Ok(ModelLock { fs: self.clone(), dir: dir.to_path_buf() }),
            Ok(true) => Err(LockError::Held { pid: Some(1) }),
            Err(error) => Err(LockError::Io(error)),
        }
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.call(Op::AvailableSpace, dir, None, |state, effect| {
            plain_result(effect)?;
            Ok(state.quota.map_or(u64::MAX, |quota| quota.saturating_sub(state.disk.used())))
        })
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.call(Op::Entropy, Path::new(""), None, |state, effect| {
            plain_result(effect)?;
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&state.random.next_u64().to_le_bytes());
            bytes[8..].copy_from_slice(&state.random.next_u64().to_le_bytes());
            Ok(bytes)
        })
    }
}
