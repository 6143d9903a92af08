//! The pace and the reach of the scrub.

use std::ops::Range;

use raftmap_storage::table::TableError;

use super::*;

/// In ticks.
const PERIOD_TICKS: u32 = 2_000;
const STEP_BYTES: u64 = 500;

/// A node that is alone, with two tables.
fn node_with_two_tables() -> TableCluster {
    let tables = TableSizeLimits { scrub_bytes: STEP_BYTES, ..small_table_sizes() };
    let mut cluster = TableCluster::sole_node_with(|config| ReplicaConfig {
        tables,
        scrub_period: Some(TICK * PERIOD_TICKS),
        ..config
    });
    cluster.fill_tree();
    cluster.run_all_jobs();
    cluster.run_scrub_passes(1);
    cluster
}

impl TableCluster {
    /// Lets one tick pass, and returns the step that it has begun.
    fn scrub_tick(&mut self) -> Option<(TableName, Range<u64>)> {
        self.cluster.run_ticks(1);
        let step = self.cluster.nodes[0].1.jobs.iter().find_map(|job| match job {
            BackgroundJob::Tables(TableJob::Scrub { table, range }) => Some((table.name(), range.clone())),
            _ => None,
        });
        self.run_all_jobs();
        step
    }

    fn next_scrub_step(&mut self) -> (TableName, Range<u64>) {
        (0..PERIOD_TICKS).find_map(|_| self.scrub_tick()).expect("a step is due")
    }

    /// Waits for the next step, and ends it with an error that is not damage. Returns the time waited.
    fn fail_next_scrub_step(&mut self) -> Duration {
        let began = self.cluster.now;
        let is_step = |job: &BackgroundJob| matches!(job, BackgroundJob::Tables(TableJob::Scrub { .. }));
        while self.take_job(0, is_step).is_none() {
            assert!(self.cluster.now - began < TICK * PERIOD_TICKS, "the scrub has stopped");
            self.cluster.run_ticks(1);
        }

        self.cluster.step(0, ReplicaInput::Tables(TableEvent::Scrubbed(Err(TableError::NotCached))));
        self.cluster.now - began
    }

    /// The steps up to the end of the next passes.
    fn run_scrub_passes(&mut self, passes: usize) -> Vec<(TableName, Range<u64>)> {
        let mut steps = Vec::new();
        for _ in 0..passes {
            steps.push(self.next_scrub_step());
            while self.cluster.nodes[0].1.scrub_mark.through_index > 0 {
                steps.push(self.next_scrub_step());
            }
        }
        steps
    }

    /// Flips a bit of the value of `key` in the node's oldest table, or flips it back.
    pub(super) fn flip_value_bit(&self, at: usize, key: &str) {
        let (fs, name) = (&self.disks[at].0, self.replica(at).map().tables()[0].name());
        let path = Path::new(DIR).join(name.to_string());
        let bytes = fs.peek(&path).unwrap();
        let values = bytes
            .windows(OLD_VALUE.len() - 1)
            .enumerate()
            .filter(|(_, it)| *it == &OLD_VALUE.as_bytes()[1..]);
        let (byte, _) = values.clone().nth(key[1..].parse().unwrap()).unwrap();
        assert!(fs.flip(&path, byte - 1, 0));
    }
}

#[test]
fn a_scrub_pass_reads_every_byte_once_per_period_and_the_node_sleeps_between_steps() {
    let mut cluster = node_with_two_tables();
    let (began, cached) = (cluster.cluster.now, cluster.disks[0].1.cache().bytes());
    let steps = cluster.run_scrub_passes(1);
    let of_table = |table: &raftmap_storage::table::Table| {
        let (name, length) = (table.name(), table.file_bytes());
        (0..length).step_by(STEP_BYTES as usize).map(move |at| (name, at..length.min(at + STEP_BYTES)))
    };
    assert_eq!(steps, cluster.replica(0).map().tables().iter().flat_map(of_table).collect::<Vec<_>>());
    let took = cluster.cluster.now - began;
    assert!(TICK * PERIOD_TICKS <= took && took <= TICK * (PERIOD_TICKS + steps.len() as u32), "{took:?}");
    assert_eq!(cluster.disks[0].1.cache().bytes(), cached);

    cluster.next_scrub_step();
    let replica = cluster.replica(0);
    let sleep = replica.tables().ticks_until_scrub_step(replica.map()).unwrap();
    let progress = replica.tables().scrub_progress(replica.map());
    assert_eq!(progress.done_bytes, STEP_BYTES);
    assert_eq!(u64::from(sleep), u64::from(PERIOD_TICKS) * STEP_BYTES / progress.total_bytes + 1);
    assert_eq!((0..sleep).position(|_| cluster.scrub_tick().is_some()), Some(sleep as usize - 1));
}

#[test]
fn a_scrub_pass_ends_although_new_tables_appear_faster_than_it_reads() {
    let mut cluster = node_with_two_tables();
    let ends = |_| {
        cluster.next_scrub_step();
        cluster.fill_tree();
        cluster.run_all_jobs();
        cluster.cluster.nodes[0].1.scrub_mark.through_index == 0
    };
    assert!((0..30).any(ends));
}

#[test]
fn a_scrub_pauses_after_ten_failed_steps_in_a_row() {
    let mut cluster = node_with_two_tables();
    // The second round shows that a successful step restarts the count.
    for _ in 0..2 {
        cluster.fail_next_scrub_step();
        let pauses = [(); 11].map(|()| cluster.fail_next_scrub_step());
        let (short, long) = pauses.split_at(9);
        assert!(short.iter().all(|pause| *pause == TICK), "{pauses:?}");
        assert!(long.iter().all(|pause| pause.as_secs() == 1), "{pauses:?}");
        cluster.next_scrub_step();
    }
}

#[test]
fn after_a_restart_the_scrub_resumes_promptly_at_its_stored_position() {
    let mut before = node_with_two_tables();
    let (name, range) = [0; 3].map(|_| before.next_scrub_step())[2].clone();
    let tables = TableSizeLimits { scrub_bytes: STEP_BYTES, ..small_table_sizes() };
    let mut after = TableCluster::sole_node_with(|config| ReplicaConfig {
        tables,
        scrub_period: Some(TICK * 1_000_000),
        ..config
    });
    after.cluster.nodes[0].0.resume_scrub(|| before.cluster.nodes[0].1.scrub_mark);
    let step = (0..=100).find_map(|_| after.scrub_tick());
    assert_eq!(step, Some((name, range.end..range.end + STEP_BYTES)));
}

#[test]
fn after_a_restart_the_scrub_rereads_a_damaged_block_first() {
    let mut before = node_with_two_tables();
    before.flip_value_bit(0, UNCACHED_KEY);
    before.run_ticks_and_jobs(PERIOD_TICKS);
    let mut after =
        TableCluster::sole_node_with(|config| ReplicaConfig { scrub_period: Some(Duration::MAX), ..config });
    after.flip_value_bit(0, UNCACHED_KEY);
    after.cluster.nodes[0].0.resume_scrub(|| before.cluster.nodes[0].1.scrub_mark);
    after.run_ticks_and_jobs(1);
    assert_eq!(
        after.replica(0).tables().damage(),
        Some(before.replica(0).tables().damage().expect("a pass has ended"))
    );
}

#[test]
fn a_sole_node_reports_a_damaged_block_and_refuses_only_the_read_that_needs_it() {
    let mut cluster = node_with_two_tables();
    cluster.flip_value_bit(0, UNCACHED_KEY);
    cluster.run_ticks_and_jobs(PERIOD_TICKS);
    assert!(
        cluster
            .replica(0)
            .tables()
            .damage()
            .is_some_and(|damage| damage.description.starts_with("/d/table-"))
    );
    cluster.write(put("zz", "new"));
    assert_eq!([cluster.read(CACHED_KEY), cluster.read("zz")], [OLD_VALUE, "new"]);

    let read = cluster.send_get(UNCACHED_KEY);
    cluster.run_all_jobs();
    let refusal = cluster.take_response(read).unwrap().unwrap_err();
    assert!(refusal.damage().is_some_and(|why| why.starts_with("/d/table-")), "{refusal:?}");
    assert_eq!(cluster.read(CACHED_KEY), OLD_VALUE);
}

#[test]
fn a_block_that_can_be_read_again_is_no_longer_damaged() {
    let mut cluster = node_with_two_tables();
    cluster.flip_value_bit(0, UNCACHED_KEY);
    cluster.run_ticks_and_jobs(PERIOD_TICKS);
    assert!(cluster.replica(0).tables().damage().is_some());
    cluster.flip_value_bit(0, UNCACHED_KEY);
    cluster.run_ticks_and_jobs(PERIOD_TICKS + 101);
    assert_eq!(
        (cluster.replica(0).tables().damage(), cluster.cluster.nodes[0].1.scrub_mark.suspect),
        (None, None)
    );
}

#[test]
fn a_table_whose_file_is_deleted_counts_as_damaged_after_a_scrub_pass() {
    let mut cluster = node_with_two_tables();
    let name = cluster.replica(0).map().tables()[1].name();
    cluster.disks[0].0.remove(&Path::new(DIR).join(name.to_string())).unwrap();
    cluster.run_scrub_passes(1);
    assert_eq!(
        cluster.replica(0).tables().damage().map(|it| it.description.clone()),
        Some(format!("/d/{name} is missing"))
    );
    cluster.run_ticks_and_jobs(PERIOD_TICKS);
    assert!(
        cluster.replica(0).tables().damage().is_some(),
        "that the open file can be read does not bring it back"
    );
}
