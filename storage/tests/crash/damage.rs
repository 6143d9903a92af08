//! A small log with one damage, and how it opens: unchanged, refused at the right offset, or with a loss.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use raftmap_storage::model::{ModelFs, PowerCutEffect};
use raftmap_storage::types::frame_len;
use raftmap_storage::{OpenError, verify};

use crate::history::{State, StateHistory};
use crate::world::{LogStep, World, dir, open_and_read, read_state, segments, try_open};

use LogStep::*;

const HEADER: usize = 4096;

/// The offsets that a refusal may report for damage at `byte`: the frame around it, the file's header, or any offset in a file
/// that is not a segment.
fn reportable_offsets(path: &Path, bytes: &[u8], byte: usize) -> RangeInclusive<usize> {
    let segment = path.extension().is_some_and(|extension| extension == "wal");
    if !segment {
        return 0..=bytes.len(); // snapshot files and NODE have tests of their own for this
    }
    if byte < HEADER {
        return 0..=byte;
    }
    let frames = frames(bytes);
    match frames.iter().find(|(start, length)| byte < start + length) {
        Some((start, _)) => *start..=*start,
        None => frames.last().map_or(HEADER, |(start, length)| start + length)..=byte,
    }
}

/// The offset and length of each frame of an intact segment.
pub(crate) fn frames(bytes: &[u8]) -> Vec<(usize, usize)> {
    let mut frames = Vec::new();
    let mut start = HEADER;
    while let Some(header) = bytes.get(start..start + 8).filter(|header| header[0] != 0) {
        let payload = u32::from_le_bytes(header[4..8].try_into().unwrap());
        let length = frame_len(u64::from(payload)) as usize;
        frames.push((start, length));
        start += length;
    }
    frames
}

/// The result of opening a damaged log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DamageOutcome {
    Same,
    LostUnacknowledged,
    LostAcknowledged,
    Refused,
}

/// A small log, and its undamaged state.
pub(crate) struct SmallLog {
    pub(crate) disk: ModelFs,
    history: StateHistory,
    whole: State,
}

/// Two sealed segments, a third in use, a snapshot: some 20 KiB of frames, zeros and headers.
pub(crate) const SCRIPT: &[LogStep] = &[
    Append(6, 300),
    Sync,
    Overwrite(2),
    Sync,
    Append(4, 600),
    Sync,
    Snapshot(3),
    Sync,
    Append(5, 400),
    Sync,
    Vote,
    Sync,
    Append(2, 33),
    Sync,
];

impl SmallLog {
    pub(crate) fn new(disk: &ModelFs, history: &StateHistory) -> Self {
        let (_, whole) = open_and_read(&disk.fork_after_process_kill()).unwrap();
        Self { disk: disk.fork_after_process_kill(), history: history.clone(), whole }
    }

    /// The log of [`SCRIPT`] after a clean stop and a power cut.
    pub(crate) fn cleanly_stopped(seed: u64) -> Self {
        Self::stopped_after(seed, SCRIPT.len())
    }

    /// The same log after the first `steps` steps.
    pub(crate) fn stopped_after(seed: u64, steps: usize) -> Self {
        let mut world = World::new(seed, false);
        world.run(&SCRIPT[..steps]).unwrap();
        world.run(&[Idle]).unwrap();
        let (disk, history, _) = world.finish();
        Self::new(&disk.fork_after_power_cut(PowerCutEffect::LoseAll), &history)
    }

    /// Every file, with its bytes.
    pub(crate) fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let read = |path: PathBuf| (self.disk.peek(&path).unwrap(), path);
        segments(&self.disk).into_iter().map(read).map(|(bytes, path)| (path, bytes)).collect()
    }

    /// Opens `damaged`, whose file `path` (`bytes` before the damage) is damaged from `byte` on. The offline check must agree,
    /// and a refusal must report the location.
    pub(crate) fn open_and_classify(
        &self,
        damaged: &ModelFs,
        path: &Path,
        bytes: &[u8],
        byte: usize,
        how: &str,
    ) -> DamageOutcome {
        let fail = |what: String| -> ! { panic!("{how} at byte {byte} of {}: {what}", path.display()) };
        let offline = verify(damaged.fork_after_process_kill(), dir(), |_| ())
            .map(|_| ())
            .map_err(|error| error.to_string());
        let opened = try_open(damaged);
        if offline.as_ref().err() != opened.as_ref().err().map(|error| error.to_string()).as_ref() {
            fail(format!("offline {offline:?}, opened {:?}", opened.as_ref().err()));
        }
        match opened {
            Ok((wal, recovered)) => {
                drop(wal);
                let state = read_state(&recovered).unwrap_or_else(|error| fail(error));
                match self.history.find_state(&state) {
                    Ok(_) if state == self.whole => DamageOutcome::Same,
                    Ok(_) => DamageOutcome::LostUnacknowledged,
                    Err(_) if self.history.states.contains(&state) => DamageOutcome::LostAcknowledged,
                    Err(error) => fail(error),
                }
            }
            Err(OpenError::Damaged(damage)) => {
                let (places, named) = (reportable_offsets(path, bytes, byte), damage.path.display());
                if damage.path != path || !places.contains(&(damage.offset as usize)) {
                    fail(format!("refused, but named {named} at {}, not {places:?}", damage.offset));
                }
                DamageOutcome::Refused
            }
            Err(error) => fail(format!("refused as {error}")),
        }
    }
}
