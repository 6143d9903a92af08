//! The log writer by hand: one order, one turn and one sync at a time, on a model disk.

use std::path::Path;

use bytes::Bytes;
use raftmap_storage::model::{self, Effect, ModelFs, Op};
use raftmap_storage::types::{ClusterId, Entry, HardState, NodeId, Position, SnapshotMark, Term};
use raftmap_storage::{Identity, Options, Recovered, snapshot};

use super::*;

const DIR: &str = "/log";
const CLUSTER: ClusterId = ClusterId([1; 16]);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const OPTIONS: Options = Options { segment_bytes: 12_288, payload_max: 2_000, spares: 1, batch_bytes: 2_500 };

fn open(fs: &ModelFs, options: Options) -> (Wal<ModelFs>, Recovered) {
    let identity = Identity { cluster: CLUSTER, node: NodeId(1) };
    raftmap_storage::open(fs.clone(), Path::new(DIR), identity, options).unwrap()
}

/// A writer, its disk and the clock.
struct Bench {
    fs: ModelFs,
    writer: LogWriter<ModelFs>,
    now: Duration,
    /// Batches and entries so far.
    batches: u64,
    entries: u64,
}

impl Bench {
    /// The next such sync fails, and what it should have written is gone.
    fn drop_next(&self, op: Op) {
        self.fs.fail(model::Fault { on: Some(op), after: 0, effect: Effect::SyncDropped, lasting: false });
    }

    fn new() -> Self {
        Self::with(OPTIONS)
    }

    fn with(options: Options) -> Self {
        let fs = ModelFs::new(1);
        let (wal, _) = open(&fs, options);
        Self { fs, writer: LogWriter::new(wal), now: Duration::ZERO, batches: 0, entries: 0 }
    }

    /// One whose spare is made and whose witness is synced.
    fn quiet() -> Self {
        let mut bench = Self::new();
        bench.vote(1);
        bench.settle();
        bench.now = ms(100);
        assert_eq!(bench.turn().step, Step::SyncWitness);
        bench.writer.sync_witness().unwrap();
        bench
    }

    fn take(&mut self, order: Order<ModelFs>) {
        self.writer.take(order, self.now).unwrap();
    }

    fn turn(&mut self) -> Turn<ModelFs> {
        self.writer.turn(self.now)
    }

    fn submit(&mut self, batch: Batch) {
        self.batches += 1;
        self.take(Order::Write(BatchNumber(self.batches), batch));
    }

    fn vote(&mut self, term: u64) {
        let hard_state = HardState { term: Term(term), vote: None };
        self.submit(Batch { hard_state: Some(hard_state), ..Batch::default() });
    }

    fn entry(&mut self, bytes: usize) {
        self.entries += 1;
        let entry = Entry::new(Position::new(self.entries, 1), Bytes::from(vec![7; bytes]));
        self.submit(Batch { entries: vec![entry], ..Batch::default() });
    }

    fn mark_snapshot(&mut self) {
        let header = snapshot::Header {
            position: Position::new(self.entries, 1),
            cluster: CLUSTER,
            membership: raftmap_storage::types::Membership { voters: [NodeId(1)].into() },
        };
        let writer = snapshot::Writer::create(self.fs.clone(), Path::new(DIR), header).unwrap();
        let mark = SnapshotMark { snapshot: writer.publish().unwrap(), reset: false };
        self.submit(Batch { snapshot: Some(mark), ..Batch::default() });
    }

    fn sync(&mut self) -> Option<Durable> {
        let synced = self.writer.sync().unwrap();
        match self.writer.synced(synced, self.now) {
            Some(Input::Durable(durable)) => Some(durable),
            Some(other) => panic!("{other:?}"),
            None => None,
        }
    }

    fn run(&mut self, chore: Chore<ModelFs>) {
        self.take(Order::ChoreDone(chore.run()));
    }

    /// Turns until there is nothing to be done at this time.
    fn settle(&mut self) {
        loop {
            let Turn { chore, step, .. } = self.turn();
            let worked = chore.is_some();
            chore.into_iter().for_each(|chore| self.run(chore));
            match step {
                Step::Sync => drop(self.sync()),
                Step::SyncWitness | Step::Wait(_) | Step::End if !worked => return,
                Step::SyncWitness | Step::Wait(_) | Step::End => {}
            }
        }
    }

    /// Its spare is in use and there is room for no other one. The chore that found that is taken.
    fn full(mut self) -> Self {
        self.fs.set_quota(Some(self.fs.used() + 500));
        while self.writer.wal.stats().rotations == 0 {
            self.entry(600);
            assert_eq!(self.turn().step, Step::Sync);
            self.sync();
        }
        let chore = self.turn().chore.expect("another spare is wanted");
        self.run(chore);
        self
    }

    fn segments(&self) -> usize {
        self.fs.list(Path::new(DIR)).unwrap().iter().filter(|name| name.starts_with("seg-")).count()
    }
}

#[test]
fn a_part_of_a_large_batch_is_news_too() {
    let mut bench = Bench::quiet();
    let entries = (1..=3).map(|index| Entry::new(Position::new(index, 1), Bytes::from(vec![7; 1_500])));
    bench.submit(Batch { entries: entries.collect(), ..Batch::default() });
    let mut news = Vec::new();
    while bench.turn().step == Step::Sync {
        news.push(bench.sync().expect("the disk has answered").through);
    }
    assert_eq!(news, [None, None, Some(BatchNumber(bench.batches))]);
}

#[test]
fn whatever_waits_goes_into_one_sync() {
    let mut bench = Bench::quiet();
    let before = bench.writer.wal.stats().syncs;
    (0..3).for_each(|_| bench.entry(100));
    assert_eq!(bench.turn().step, Step::Sync);
    bench.now += ms(7);
    let durable = bench.sync().unwrap();
    assert_eq!((durable.through, durable.took), (Some(BatchNumber(bench.batches)), ms(7)));
    assert_eq!(bench.writer.wal.stats().syncs, before + 1);
    assert_eq!(bench.turn().step, Step::Wait(Some(bench.now + QUIET)));
}

/// Else the system would have to read the rest of a page that left its cache.
#[test]
fn every_write_of_the_log_ends_with_a_page() {
    let mut bench = Bench::quiet();
    bench.fs.keep_trace();
    for bytes in [0, 1, 900, 2_000, 1_500, 2_000, 2_000, 2_000] {
        bench.entry(bytes);
        bench.settle();
    }
    assert!(bench.writer.wal.stats().rotations > 0);
    let trace = bench.fs.trace();
    let ours =
        trace.iter().filter(|step| step.op == Op::WriteAt && step.path.to_string_lossy().contains("seg-"));
    let ends: Vec<u64> = ours.filter_map(|step| step.range).map(|(at, bytes)| at + bytes as u64).collect();
    assert!(ends.len() > 8 && ends.iter().all(|end| end.is_multiple_of(4096)), "{ends:?}");
}

#[test]
fn a_chore_goes_out_before_the_sync_and_may_end_in_its_midst() {
    let mut bench = Bench::new();
    bench.vote(1);
    let Turn { chore, step, .. } = bench.turn();
    assert_eq!(step, Step::Sync);
    // Its end is an order like any other: taken behind the sync.
    let done = chore.expect("a spare").run();
    assert_eq!(bench.sync().unwrap().through, Some(BatchNumber(1)));
    bench.take(Order::ChoreDone(done));
    assert!(bench.turn().chore.is_none(), "one spare is enough");
}

#[test]
fn what_does_not_fit_waits_for_a_spare_and_for_nothing_else() {
    let mut bench = Bench::new();
    bench.vote(1);
    let spare = bench.turn().chore.expect("a spare");
    (0..9).for_each(|_| bench.entry(1_000));
    let waits = loop {
        match bench.turn().step {
            Step::Sync => drop(bench.sync()),
            step => break step,
        }
    };
    assert_eq!(waits, Step::Wait(Some(QUIET)));
    bench.entry(1_000);
    assert_eq!(bench.turn().step, waits, "more of what does not fit");
    bench.run(spare);
    assert_eq!(bench.turn().step, Step::Sync);
    assert!(bench.sync().unwrap().sealed.is_some());
    bench.settle();
    assert!(!bench.writer.wal.queued());
}

/// Whether there is news that the disk is at work.
fn is_at_work(tell: Option<Input>) -> bool {
    matches!(tell, Some(Input::Durable(Durable { through: None, .. })))
}

#[test]
fn a_log_that_waits_for_a_large_file_tells_that_it_is_being_made() {
    let mut bench = Bench::with(Options { segment_bytes: 3 << 20, payload_max: 1 << 20, ..OPTIONS });
    bench.vote(1);
    // The log is not told of its end yet.
    let done = bench.turn().chore.expect("a spare").run();
    (0..3).for_each(|_| bench.entry(1 << 20));
    while bench.turn().step == Step::Sync {
        bench.sync();
    }
    assert!(bench.turn().tell.is_none(), "before its time");
    bench.now += LOOK;
    assert!(is_at_work(bench.turn().tell));
    bench.now += LOOK;
    assert!(bench.turn().tell.is_none(), "a chore that hangs is no news");
    bench.take(Order::ChoreDone(done));
    assert_eq!(bench.turn().step, Step::Sync);
}

#[test]
fn a_log_that_waits_for_space_shows_whether_its_disk_answers() {
    let mut bench = Bench::quiet().full();
    (0..20).for_each(|_| bench.entry(1_000));
    while bench.turn().step == Step::Sync {
        bench.sync();
    }
    for _ in 0..3 {
        bench.now += LOOK;
        let before = bench.fs.count(Op::SyncData);
        assert_eq!(bench.turn().step, Step::Sync);
        assert!(bench.sync().expect("the disk has answered").through.is_none());
        assert_eq!(bench.fs.count(Op::SyncData), before + 1);
    }
}

#[test]
fn the_next_file_is_expected_unless_the_last_one_left_too_little_space() {
    let after_rotation = |bench: &mut Bench| loop {
        bench.entry(600);
        let durable = bench.sync().expect("the disk has answered");
        if durable.sealed.is_some() {
            return durable.expects_spare;
        }
    };
    assert!(Bench::new().writer.wal.expects_spare(), "free space is not known yet");
    let mut bench = Bench::quiet();
    bench.fs.set_quota(Some(bench.fs.used() + OPTIONS.segment_bytes + 500));
    assert!(after_rotation(&mut bench));
    bench.settle();
    assert!(bench.writer.wal.expects_spare(), "the spare is ready");
    assert!(!after_rotation(&mut bench));
    bench.settle();
    assert!(bench.writer.wal.no_space() && !bench.writer.wal.expects_spare());
}

#[test]
fn a_full_disk_is_told_once_asked_again_after_a_pause_and_may_have_room_then() {
    let mut bench = Bench::quiet().full();
    let Turn { tell, chore, .. } = bench.turn();
    assert!(matches!(tell, Some(Input::NoSpace(true))) && chore.is_none(), "{tell:?}");
    bench.writer.sync_witness().unwrap();
    let due = bench.now + NO_SPACE_PAUSE;
    for free in [false, true] {
        let Turn { tell, chore, step } = bench.turn();
        assert!(tell.is_none() && chore.is_none(), "nothing is new");
        let Step::Wait(Some(until)) = step else { panic!("{step:?}") };
        assert_eq!(until, if free { due + NO_SPACE_PAUSE } else { due });
        bench.now = until;
        bench.fs.set_quota(if free { None } else { Some(bench.fs.used()) });
        let chore = bench.turn().chore.expect("asked again");
        bench.run(chore);
    }
    let Turn { tell, step, .. } = bench.turn();
    assert!(matches!(tell, Some(Input::NoSpace(false))), "{tell:?}");
    assert_eq!(step, Step::Wait(None));
}

#[test]
fn a_full_disk_is_asked_again_although_batches_keep_coming() {
    let mut bench = Bench::quiet().full();
    bench.fs.set_quota(None);
    let end = bench.now + NO_SPACE_PAUSE;
    while bench.now < end {
        assert!(bench.turn().chore.is_none(), "before its time");
        bench.now += QUIET / 5;
        bench.vote(bench.batches);
        bench.sync();
    }
    assert!(bench.turn().chore.is_some(), "never quiet, and never asked");
}

#[test]
fn a_full_disk_puts_no_purge_off() {
    let mut bench = Bench::quiet().full();
    let before = bench.segments();
    bench.mark_snapshot();
    assert_eq!(bench.turn().step, Step::Sync);
    bench.sync();
    let purge = bench.turn().chore.expect("what the snapshot replaced can go");
    bench.run(purge);
    assert_eq!(bench.segments(), before - 1);
    let spare = bench.turn().chore.expect("there is room again");
    bench.run(spare);
    assert!(matches!(bench.turn().tell, None | Some(Input::NoSpace(false))));
    assert!(!bench.writer.wal.no_space());
}

#[test]
fn a_failed_sync_is_final() {
    let mut bench = Bench::quiet();
    bench.drop_next(Op::SyncData);
    bench.entry(100);
    assert_eq!(bench.turn().step, Step::Sync);
    assert!(matches!(bench.writer.sync(), Err(StoreError::Io { op: "sync", .. })));
    assert!(matches!(bench.writer.sync(), Err(StoreError::Failed { .. })));
    assert!(matches!(bench.writer.sync_witness(), Err(StoreError::Failed { .. })));
    let order = Order::Write(BatchNumber(9), Batch::default());
    assert!(matches!(bench.writer.take(order, bench.now), Err(StoreError::Failed { .. })));
    assert!(bench.turn().chore.is_none());
}

#[test]
fn a_failed_chore_is_final() {
    let mut bench = Bench::new();
    bench.drop_next(Op::SyncDir);
    let done = bench.turn().chore.expect("a spare").run();
    assert!(matches!(bench.writer.take(Order::ChoreDone(done), bench.now), Err(StoreError::Io { .. })));
    assert!(matches!(bench.writer.sync(), Err(StoreError::Failed { .. })));
    assert!(bench.turn().chore.is_none());
}

#[test]
fn a_quiet_log_syncs_its_witness_once_and_sleeps() {
    let mut bench = Bench::new();
    bench.vote(1);
    bench.settle();
    bench.now = ms(49);
    assert_eq!(bench.turn().step, Step::Wait(Some(QUIET)));
    bench.vote(2);
    assert_eq!(bench.turn().step, Step::Sync);
    bench.sync();
    bench.now = QUIET;
    assert_eq!(bench.turn().step, Step::Wait(Some(ms(49) + QUIET)), "put off by the batch");
    bench.now = ms(99);
    assert_eq!(bench.turn().step, Step::SyncWitness);
    let before = bench.writer.wal.stats().idle_syncs;
    bench.writer.sync_witness().unwrap();
    assert_eq!(bench.writer.wal.stats().idle_syncs, before + 1);
    assert_eq!(bench.turn().step, Step::Wait(None));
}

#[test]
fn a_quiet_log_lets_go_what_its_last_witness_made_superfluous() {
    let mut bench = Bench::quiet();
    while bench.writer.wal.stats().rotations == 0 {
        bench.entry(600);
        bench.mark_snapshot();
        bench.settle();
    }
    let before = bench.segments();
    bench.now += QUIET;
    assert_eq!(bench.turn().step, Step::SyncWitness);
    bench.writer.sync_witness().unwrap();
    let purge = bench.turn().chore.expect("the OPEN is durable now");
    bench.run(purge);
    assert!(bench.segments() < before);
}

#[test]
fn a_quiet_log_deletes_the_segments_that_it_kept_for_reuse() {
    let mut bench = Bench::quiet();
    bench.writer.wal.recycle_segments(u64::MAX);
    while bench.writer.wal.stats().rotations < 3 {
        bench.entry(600);
        bench.settle();
    }
    bench.entry(600);
    bench.mark_snapshot();
    bench.settle();
    assert!(bench.writer.wal.kept_bytes() > 0);
    bench.now += KEPT_FOR;
    let release = bench.turn().chore.expect("the time is over");
    bench.run(release);
    assert!(!bench.fs.files().iter().any(|path| path.to_string_lossy().contains("tmp-")));
}

#[test]
fn an_orderly_stop_writes_everything_that_is_queued() {
    // Its spare is still to be made.
    let mut bench = Bench::new();
    bench.vote(1);
    // More than one write takes.
    (0..3).for_each(|_| bench.entry(1_500));
    bench.take(Order::Stop);
    let mut steps = Vec::new();
    while steps.last() != Some(&Step::End) {
        let Turn { chore, step, .. } = bench.turn();
        assert!(chore.is_none(), "nobody waits for its end");
        match step {
            Step::Sync => drop(bench.sync()),
            Step::SyncWitness => bench.writer.sync_witness().unwrap(),
            Step::Wait(_) | Step::End => {}
        }
        steps.push(step);
    }
    assert_eq!(steps, [Step::Sync, Step::Sync, Step::Sync, Step::SyncWitness, Step::End]);
    let disk = bench.fs.cut(model::Cut::LoseAll);
    let (_, recovered) = open(&disk, OPTIONS);
    assert_eq!(recovered.last.index.0, bench.entries);
}
