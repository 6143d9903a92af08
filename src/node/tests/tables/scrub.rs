//! The pace and the reach of the scrub.

use std::ops::Range;

use super::*;
use crate::node::stop::StopReason;

/// In ticks.
const PERIOD: u32 = 2_000;
const STEP_BYTES: u64 = 500;

/// A node that is alone, with two tables.
fn scrubbing() -> Large {
    let tables = TableSizes { scrub_bytes: STEP_BYTES, ..sizes() };
    let mut large =
        Large::alone_with(|config| ReplicaConfig { tables, scrub_period: Some(TICK * PERIOD), ..config });
    large.fill_tree();
    large.work();
    large.until_passes(1);
    large
}

impl Large {
    /// Lets one tick pass, and returns the step that it has begun.
    fn scrub_tick(&mut self) -> Option<(TableName, Range<u64>)> {
        self.world.run(1);
        let step = self.world.nodes[0].1.jobs.iter().find_map(|job| match job {
            Job::Tables(TableJob::Scrub { table, range }) => Some((table.name(), range.clone())),
            _ => None,
        });
        self.work();
        step
    }

    fn next_scrub_step(&mut self) -> (TableName, Range<u64>) {
        (0..PERIOD).find_map(|_| self.scrub_tick()).expect("a step is due")
    }

    /// The steps up to the end of the next passes.
    fn until_passes(&mut self, passes: usize) -> Vec<(TableName, Range<u64>)> {
        let mut steps = Vec::new();
        for _ in 0..passes {
            steps.push(self.next_scrub_step());
            while self.world.nodes[0].1.scrub_mark.until > 0 {
                steps.push(self.next_scrub_step());
            }
        }
        steps
    }

    /// Flips a bit of the value of `key` in the node's oldest table, or flips it back.
    pub(super) fn flip(&self, at: usize, key: &str) {
        let (fs, name) = (&self.disks[at].0, self.replica(at).map().tables()[0].name());
        let path = Path::new(DIR).join(name.to_string());
        let bytes = fs.peek(&path).unwrap();
        let values = bytes.windows(OLD.len() - 1).enumerate().filter(|(_, it)| *it == &OLD.as_bytes()[1..]);
        let (byte, _) = values.clone().nth(key[1..].parse().unwrap()).unwrap();
        assert!(fs.flip(&path, byte - 1, 0));
    }
}

#[test]
fn a_pass_reads_every_byte_once_in_a_period_and_the_node_sleeps_between_its_steps() {
    let mut large = scrubbing();
    let (began, cached) = (large.world.now, large.disks[0].1.cache().bytes());
    let steps = large.until_passes(1);
    let of_table = |table: &raftmap_storage::table::Table| {
        let (name, length) = (table.name(), table.file_bytes());
        (0..length).step_by(STEP_BYTES as usize).map(move |at| (name, at..length.min(at + STEP_BYTES)))
    };
    assert_eq!(steps, large.replica(0).map().tables().iter().flat_map(of_table).collect::<Vec<_>>());
    let took = large.world.now - began;
    assert!(TICK * PERIOD <= took && took <= TICK * (PERIOD + steps.len() as u32), "{took:?}");
    assert_eq!(large.disks[0].1.cache().bytes(), cached);

    large.next_scrub_step();
    let (sleep, progress) = (large.replica(0).scrub_acts_in().unwrap(), large.replica(0).scrub_progress());
    assert_eq!(progress.done_bytes, STEP_BYTES);
    assert_eq!(u64::from(sleep), u64::from(PERIOD) * STEP_BYTES / progress.total_bytes + 1);
    assert_eq!((0..sleep).position(|_| large.scrub_tick().is_some()), Some(sleep as usize - 1));
}

#[test]
fn a_pass_ends_although_tables_come_faster_than_it_reads_them() {
    let mut large = scrubbing();
    let ends = |_| {
        large.next_scrub_step();
        large.fill_tree();
        large.work();
        large.world.nodes[0].1.scrub_mark.until == 0
    };
    assert!((0..30).any(ends));
}

#[test]
fn a_restart_goes_on_at_once_where_the_scrub_has_stopped() {
    let mut before = scrubbing();
    let (name, range) = [0; 3].map(|_| before.next_scrub_step())[2].clone();
    let tables = TableSizes { scrub_bytes: STEP_BYTES, ..sizes() };
    let mut after =
        Large::alone_with(|config| ReplicaConfig { tables, scrub_period: Some(TICK * 1_000_000), ..config });
    after.world.nodes[0].0.resume_scrub(before.world.nodes[0].1.scrub_mark);
    let step = (0..=100).find_map(|_| after.scrub_tick());
    assert_eq!(step, Some((name, range.end..range.end + STEP_BYTES)));
}

#[test]
fn a_restart_reads_a_damaged_block_first() {
    let mut before = scrubbing();
    before.flip(0, COLD);
    before.pass(PERIOD);
    let mut after = Large::alone_with(|config| ReplicaConfig { scrub_period: Some(Duration::MAX), ..config });
    after.flip(0, COLD);
    after.world.nodes[0].0.resume_scrub(before.world.nodes[0].1.scrub_mark);
    after.pass(1);
    assert_eq!(after.replica(0).damage(), Some(before.replica(0).damage().expect("a pass has ended")));
}

#[test]
fn a_node_that_is_alone_reports_damage_and_stops_only_when_it_needs_the_block() {
    let mut large = scrubbing();
    large.flip(0, COLD);
    large.pass(PERIOD);
    assert!(large.replica(0).damage().is_some_and(|damage| damage.what.starts_with("/d/table-")));
    large.write(put("zz", "new"));
    assert_eq!([large.read(WARM), large.read("zz")], [OLD, "new"]);

    let read = large.ask_for(COLD);
    let Some(Job::Tables(job)) = large.take(0, is_read) else { panic!("the value is in the cache") };
    let ((replica, tray), now) = (&mut large.world.nodes[0], large.world.now);
    replica.step(now, job.run(&large.disks[0].1, &NoReadAhead).unwrap(), tray);
    let Err(StopReason::Storage(why)) = replica.advance(now, tray) else { panic!("it goes on") };
    assert!(why.starts_with("/d/table-") && why.ends_with("restore the map from a backup"), "{why}");
    assert_eq!(large.answer(read), Some(Err(Refusal::Stopping)));
}

#[test]
fn a_block_that_can_be_read_again_is_no_longer_damaged() {
    let mut large = scrubbing();
    large.flip(0, COLD);
    large.pass(PERIOD);
    assert!(large.replica(0).damage().is_some());
    large.flip(0, COLD);
    large.pass(PERIOD + 101);
    assert_eq!((large.replica(0).damage(), large.world.nodes[0].1.scrub_mark.suspect), (None, None));
}

#[test]
fn a_table_whose_file_is_deleted_counts_as_damaged_after_a_pass() {
    let mut large = scrubbing();
    let name = large.replica(0).map().tables()[1].name();
    large.disks[0].0.remove(&Path::new(DIR).join(name.to_string())).unwrap();
    large.until_passes(1);
    assert_eq!(large.replica(0).damage().map(|it| it.what.clone()), Some(format!("/d/{name} is missing")));
    large.pass(PERIOD);
    assert!(large.replica(0).damage().is_some(), "that the open file can be read does not bring it back");
}
