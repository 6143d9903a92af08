//! Random steps, faults and crashes, checked against the history of the log's states. Every failure prints its seed.

use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, PowerCutEffect, ScheduledFsFault};
use raftmap_storage::random::SplitMix64;
use raftmap_storage::{WalOptions, marks};

use crate::sample;
use crate::world::{LogStep, World, attempt_open, open_and_read_with, options};

/// Small segments that rotate all the time, or several pages with frames that end where pages do.
fn pick_options(random: &mut SplitMix64) -> WalOptions {
    let wide = WalOptions { segment_bytes: 16384, payload_max: 5000, spares: 2, batch_bytes: 8192 };
    if random.one_in(2) { wide } else { options() }
}

/// Few sizes, so that one frame often stands exactly where another one stood before.
fn pick_size(random: &mut SplitMix64, payload_max: u32) -> usize {
    let sizes = [0, 40, 472, 600, 4056, payload_max as usize, random.below(601) as usize];
    sizes[random.below(sizes.len() as u64) as usize].min(payload_max as usize)
}

fn pick_act(random: &mut SplitMix64, payload_max: u32) -> LogStep {
    match random.below(23) {
        5 => LogStep::Span([1, 2, 255][random.below(3) as usize], pick_size(random, payload_max)),
        0..=4 => LogStep::Append(1 + random.below(4) as usize, pick_size(random, payload_max)),
        6 => LogStep::Append(1 + random.below(12) as usize, 600),
        7 => LogStep::Vote,
        8 => LogStep::Overwrite(random.below(6) as usize),
        9 => LogStep::Truncate(random.below(4) as usize),
        10 => LogStep::Snapshot(random.below(3) as usize),
        11 => LogStep::Install(random.below(20)),
        12..=14 => LogStep::Sync,
        15 => LogStep::SyncOnce,
        16 => LogStep::Maintenance,
        17 => LogStep::Idle,
        18 => LogStep::Reopen,
        19 | 20 => LogStep::TakeMaintenanceJob,
        21 => LogStep::RunMaintenanceJob,
        _ => LogStep::Kill,
    }
}

fn pick_fault(random: &mut SplitMix64) -> ScheduledFsFault {
    let effect = match random.below(6) {
        0 => FaultEffect::Eio,
        1 => FaultEffect::Enospc,
        2 => FaultEffect::Short,
        3 => FaultEffect::SyncDropped,
        4 => FaultEffect::SyncDroppedSome(random.draw()),
        _ => FaultEffect::SyncKept,
    };
    let on = match random.below(4) {
        0 => None,
        1 => Some(FsOperation::SyncDir),
        _ => Some(FsOperation::SyncData),
    };
    ScheduledFsFault { on, after: random.below(12), effect, lasting: false }
}

fn pick_crash(random: &mut SplitMix64, fs: &ModelFs) -> ModelFs {
    match random.below(7) {
        0 => fs.fork_after_process_kill(),
        1 => fs.fork_after_kill_evicting_clean_pages(),
        2 => fs.fork_after_power_cut(PowerCutEffect::LoseAll),
        3 => fs.fork_after_power_cut(PowerCutEffect::KeepAll),
        4 => fs.fork_after_power_cut(PowerCutEffect::Torn(random.draw())),
        _ => fs.fork_after_power_cut(PowerCutEffect::Some(random.draw())),
    }
}

/// The disk after a recovery that crashed or failed at one of its calls.
fn half_recovered(fs: &ModelFs, options: WalOptions, random: &mut SplitMix64) -> Result<ModelFs, String> {
    if random.one_in(2) {
        fs.schedule_fault(pick_fault(random));
        let injected = !attempt_open(fs, options)?;
        fs.heal();
        return Ok(if injected && random.one_in(2) {
            fs.fork_after_process_kill()
        } else {
            pick_crash(random, fs)
        });
    }
    fs.record_states();
    open_and_read_with(fs, options).map(|_| ())?;
    let disk_states = fs.take_recorded_states();
    let (_, disk_state) = &disk_states[random.below(disk_states.len() as u64) as usize];
    Ok(pick_crash(random, disk_state))
}

/// Crashes the log, and some of its recoveries, until one recovery completes.
fn crash_and_recover(world: &mut World, random: &mut SplitMix64) -> Result<(), String> {
    let mut fs = pick_crash(random, &world.fs);
    for _ in 0..random.below(4) {
        fs = half_recovered(&fs, world.options, random)?;
    }
    world.recover_on(fs)?;
    // The recovered state must persist through any crash before the next write.
    let (_, state) = open_and_read_with(&pick_crash(random, &world.fs), world.options)?;
    if &state != world.history.now() {
        return Err(format!(
            "what was opened once did not stay\nopened: {:?}\nthen: {state:?}",
            world.history.now()
        ));
    }
    Ok(())
}

fn run(seed: u64) -> Result<(), String> {
    let mut random = SplitMix64(seed);
    let mut world = World::with(ModelFs::new(seed), pick_options(&mut random), false)?;
    for _ in 0..4 + random.below(6) {
        if random.one_in(3) {
            world.fs.schedule_fault(pick_fault(&mut random));
        }
        for _ in 0..random.below(25) {
            let act = pick_act(&mut random, world.options.payload_max);
            if !world.attempt(act)? {
                break;
            }
        }
        world.fs.heal();
        crash_and_recover(&mut world, &mut random)?;
    }
    Ok(())
}

#[test]
fn random_operations_faults_and_crashes_lose_no_acknowledged_state() {
    let wanted =
        std::env::var("RAFTMAP_SEED").ok().map(|seed| seed.parse().expect("RAFTMAP_SEED is a number"));
    let seeds = match wanted {
        Some(seed) => seed..seed + 1,
        None => 0..sample(600, 100_000),
    };
    let mut recycled = 0;
    marks::drain_coverage_marks(|_| ());
    for seed in seeds {
        let replay = "cargo test -p raftmap-storage --test crash random_operations_faults_and_crashes_lose_no_acknowledged_state";
        run(seed).unwrap_or_else(|error| panic!("{error}\nRAFTMAP_SEED={seed} {replay}"));
        marks::drain_coverage_marks(|mark| recycled += u64::from(mark == "a purged segment was recycled"));
    }
    println!("{recycled} segments recycled");
    assert!(recycled > 20 || wanted.is_some(), "{recycled} segments recycled");
}
