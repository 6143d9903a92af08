//! Segments that are recycled more than once: crashed after every call, with every call failing, and damaged.

use raftmap_storage::WalOptions;
use raftmap_storage::model::{FaultEffect, ModelFs, PowerCutEffect, ScheduledFsFault};

use crate::damage::{DamageOutcome, SmallLog, frames};
use crate::explore::Explorer;
use crate::sample;
use crate::world::{LogStep, Moment, World, segments};

use LogStep::*;

/// Fills a segment and purges the one before it. Every round has its frames at the same offsets, so new frames end where old ones
/// begin.
const ROUND: &[LogStep] =
    &[TO_PAGE_END, Sync, Maintenance, Append(1, 600), Span(2, 600), Snapshot(0), Sync, Maintenance, Idle];
/// With OPEN before it and SYNCED after it, this fills a page: no zeros are written behind it.
const TO_PAGE_END: LogStep = Append(1, 3880);
/// More than one page of frames, since recycling clears the first.
const SEGMENT: usize = 16384;

fn world(seed: u64, records_states: bool) -> World {
    let options =
        WalOptions { segment_bytes: SEGMENT as u64, payload_max: 4000, spares: 1, batch_bytes: 8192 };
    World::with(ModelFs::new(seed), options, records_states).unwrap()
}

fn script() -> Vec<LogStep> {
    // No snapshot, and so no other directory sync, comes between this purge and the recycling of its file.
    let without_snapshot = [TO_PAGE_END, Sync, Maintenance, Overwrite(1), Append(2, 3880), Sync, Maintenance];
    [&ROUND.repeat(4)[..], &without_snapshot].concat()
}

fn recycled(world: &mut World) -> u64 {
    let named = world.wal().counters().named();
    named.into_iter().find(|(name, _)| *name == "log_segments_recycled").unwrap().1
}

/// Whether a recycled file with its new header is on the disk under a name that begins with `prefix`.
fn has_recycled(disk: &ModelFs, prefix: &str) -> bool {
    segments(disk).iter().any(|path| {
        let named = path.file_name().unwrap().to_string_lossy().starts_with(prefix);
        let bytes = disk.peek(path).unwrap();
        named
            && bytes.starts_with(b"RAFTMAP")
            && bytes.len() == SEGMENT
            && bytes[4096] == 0
            && bytes.ends_with(b"RECYCLED")
    })
}

#[test]
fn crashes_while_segments_are_recycled_lose_no_acknowledged_state() {
    let mut world = world(31, true);
    world.run(&script()).unwrap();
    assert!(recycled(&mut world) >= 4, "{} segments", recycled(&mut world));
    let (_, _, moments) = world.finish();
    let count = |prefix| moments.iter().filter(|moment| has_recycled(&moment.disk, prefix)).count();
    assert!(count("tmp-") >= 8 && count("seg-") >= 8, "no crash inside a recycling");
    let mut explorer = Explorer::new("crashes_while_segments_are_recycled_lose_no_acknowledged_state");
    moments.iter().for_each(|moment| explorer.crash(moment));
    println!("{} moments, {} inside a recycling, {} opens", moments.len(), count("tmp-"), explorer.opened);
}

#[test]
fn io_errors_while_segments_are_recycled_lose_no_acknowledged_state() {
    let mut explorer = Explorer::new("io_errors_while_segments_are_recycled_lose_no_acknowledged_state");
    for effect in [FaultEffect::Eio, FaultEffect::Enospc, FaultEffect::SyncDroppedSome(3)] {
        for nth in 0.. {
            let mut world = world(32, false);
            world.run(&ROUND.repeat(2)).unwrap();
            let before = recycled(&mut world);
            world.fs.schedule_fault(ScheduledFsFault { on: None, after: nth, effect, lasting: false });
            let calls = world.fs.total_call_count();
            let went_on = ROUND.iter().all(|act| world.attempt(*act).unwrap());
            if world.fs.total_call_count() - calls <= nth {
                assert!(went_on && recycled(&mut world) > before, "the round recycles nothing");
                break;
            }
            world.fs.heal();
            if went_on {
                world.run(ROUND).unwrap_or_else(|error| panic!("{effect:?} at call {nth}: {error}"));
            }
            explorer.crash(&Moment {
                disk: world.fs.clone(),
                call: nth,
                history: world.history.clone(),
                act: None,
            });
        }
    }
}

/// A lost write shows the frames of the file's earlier use, where a new file would show zeros.
#[test]
fn damage_in_a_recycled_segment_is_not_taken_for_the_end_of_the_log() {
    let mut world = world(33, false);
    world.run(&ROUND.repeat(4)).unwrap();
    let earlier = world.fs.fork_after_process_kill();
    world.run(&[TO_PAGE_END, Sync, Maintenance, Append(2, 600), Sync, Idle]).unwrap();
    let (disk, history, _) = world.finish();
    let small = SmallLog::new(&disk.fork_after_power_cut(PowerCutEffect::LoseAll), &history);
    let in_use = |(_, bytes): &(_, Vec<u8>)| bytes.ends_with(b"RECYCLED") && bytes[4096] != 0;
    let mut named = small.files().into_iter().filter(|(path, _)| path.extension().is_some());
    let (path, bytes) = named.rfind(in_use).expect("the log ends in a recycled segment");
    let (witness, _) = *frames(&bytes).last().unwrap();
    let old = segments(&earlier)
        .iter()
        .map(|path| earlier.peek(path).unwrap())
        .find(|old| old.len() == SEGMENT && frames(old).len() > 5)
        .unwrap();
    for byte in (4096..witness).step_by(sample(23, 1) as usize) {
        let flipped = small.disk.fork_after_process_kill();
        assert!(flipped.flip(&path, byte, byte as u8 % 8));
        assert_eq!(
            small.open_and_classify(&flipped, &path, &bytes, byte, "a flipped bit"),
            DamageOutcome::Refused
        );
    }
    for start in (4096..witness - 512).step_by(512) {
        let mut lost = bytes.clone();
        lost[start..start + 512].copy_from_slice(&old[start..start + 512]);
        let byte = (start..start + 512).find(|&at| lost[at] != bytes[at]).unwrap();
        let damaged = small.disk.fork_after_process_kill();
        damaged.put(&path, lost);
        assert_eq!(
            small.open_and_classify(&damaged, &path, &bytes, byte, "a lost write"),
            DamageOutcome::Refused
        );
    }
}
