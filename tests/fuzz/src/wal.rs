//! The log on a model disk: opening arbitrary directories, and surviving arbitrary steps and crashes.

use raftmap_storage::WalOptions;
use raftmap_storage::fuzz_targets;
use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, PowerCutEffect, ScheduledFsFault};

use crate::input::Input;
use crate::memory;
use crate::world::{LogStep, World, attempt_open, open_and_read_with, options};

/// The most steps that one input runs.
const STEPS_MAX: usize = 24;
/// The heap bound for one input: the model disk, its copies, and the history of the log's states.
const MEMORY: usize = 32 * 1024 * 1024;

/// Runs [`fuzz_targets::record`] under a heap bound, which allows for a copy of the file and for re-encoded frames.
pub(crate) fn record(data: &[u8]) {
    memory::within(4 * data.len() + memory::SLACK, "a file's frames", || {
        fuzz_targets::fuzz_wal_frame_decoder(data)
    });
}

/// Runs [`fuzz_targets::wal_open`] under a heap bound that depends on the size of the directory's files.
pub(crate) fn wal_open(data: &[u8]) {
    let (bytes, taken) = memory::taken(|| fuzz_targets::fuzz_wal_recovery(data));
    let bound = fuzz_targets::recovery_fuzz_memory_bound(bytes);
    assert!(taken as u64 <= bound, "{taken} bytes of heap for {bytes} bytes of files, {bound} are allowed");
}

/// Steps, faults and crashes, checked against the log's history: the recovered state is one that the log was in, no older than
/// the last acknowledged one, and it persists.
///
/// Input: the options, then a byte for each step and one or more for its numbers.
pub(crate) fn wal_ops(data: &[u8]) {
    memory::within(MEMORY, "a log's life", || run_steps(Input::new(data)))
        .unwrap_or_else(|error| panic!("{error}"));
}

fn run_steps(mut input: Input<'_>) -> Result<(), String> {
    let wide = WalOptions { segment_bytes: 16384, payload_max: 5000, spares: 2, batch_bytes: 8192 };
    let chosen = if input.coin() { wide } else { options() };
    let mut world = World::with(ModelFs::new(1), chosen, false)?;
    let mut acts = 0;
    while !input.is_empty() && acts < STEPS_MAX {
        acts += 1;
        match input.byte() % 32 {
            0..=1 => world.fs.schedule_fault(draw_fault(&mut input)),
            2..=4 => crash_and_recover(&mut world, &mut input)?,
            number => {
                let act = draw_step(number, &mut input, chosen.payload_max);
                // A failed log accepts nothing more until it is reopened.
                if !world.attempt(act)? {
                    crash_and_recover(&mut world, &mut input)?;
                }
            }
        }
    }
    crash_and_recover(&mut world, &mut input)
}

fn draw_step(number: u8, input: &mut Input<'_>, payload_max: u32) -> LogStep {
    match number {
        12 => LogStep::Span(input.byte(), draw_size(input, payload_max)),
        5..=11 => LogStep::Append(1 + input.below(6), draw_size(input, payload_max)),
        13 => LogStep::Append(1 + input.below(12), 600),
        14 => LogStep::Vote,
        15 => LogStep::Overwrite(input.below(6)),
        16 => LogStep::Truncate(input.below(4)),
        17 => LogStep::Snapshot(input.below(3)),
        18 => LogStep::Install(input.below(20) as u64),
        19..=22 => LogStep::Sync,
        23 => LogStep::SyncOnce,
        24 => LogStep::Maintenance,
        25 => LogStep::Idle,
        26 => LogStep::Reopen,
        27..=28 => LogStep::TakeMaintenanceJob,
        29..=30 => LogStep::RunMaintenanceJob,
        _ => LogStep::Kill,
    }
}

/// Draws a payload size, mostly from a few fixed ones, so that a new frame often lands exactly on an old frame's offset.
fn draw_size(input: &mut Input<'_>, payload_max: u32) -> usize {
    let sizes = [0, 40, 472, 600, 4056, payload_max as usize, usize::from(input.byte()) * 3];
    sizes[input.below(sizes.len())].min(payload_max as usize)
}

fn draw_fault(input: &mut Input<'_>) -> ScheduledFsFault {
    let effect = match input.below(6) {
        0 => FaultEffect::Eio,
        1 => FaultEffect::Enospc,
        2 => FaultEffect::Short,
        3 => FaultEffect::SyncDropped,
        4 => FaultEffect::SyncDroppedSome(u64::from(input.byte())),
        _ => FaultEffect::SyncKept,
    };
    let on = [None, Some(FsOperation::SyncDir), Some(FsOperation::SyncData), Some(FsOperation::SyncData)]
        [input.below(4)];
    ScheduledFsFault { on, after: input.below(12) as u64, effect, lasting: false }
}

/// A crash that keeps any subset of the unsynced writes, perhaps another during recovery, and a recovery that completes. The
/// recovered state must survive any crash before the next write.
fn crash_and_recover(world: &mut World, input: &mut Input<'_>) -> Result<(), String> {
    world.fs.heal();
    let mut fs = crashed_disk(&world.fs, input);
    if input.below(4) == 1 {
        fs.schedule_fault(draw_fault(input));
        let _opened = attempt_open(&fs, world.options)?;
        fs.heal();
        fs = crashed_disk(&fs, input);
    }
    world.recover_on(fs)?;
    let (_, state) = open_and_read_with(&crashed_disk(&world.fs, input), world.options)?;
    match &state == world.history.now() {
        true => Ok(()),
        false => {
            Err(format!("what was opened did not stay\nopened: {:?}\nthen: {state:?}", world.history.now()))
        }
    }
}

fn crashed_disk(fs: &ModelFs, input: &mut Input<'_>) -> ModelFs {
    match input.below(8) {
        0 => fs.fork_after_process_kill(),
        1 => fs.fork_after_kill_evicting_clean_pages(),
        2 => fs.fork_after_power_cut(PowerCutEffect::LoseAll),
        3 => fs.fork_after_power_cut(PowerCutEffect::KeepAll),
        4 => fs.fork_after_power_cut(PowerCutEffect::Torn(u64::from(input.u16()))),
        _ => fs.fork_after_power_cut(PowerCutEffect::Some(u64::from(input.u16()))),
    }
}
