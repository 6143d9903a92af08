//! Leases, locks and jobs against their reference model, and the rules that only a long history reaches.

use std::collections::BTreeSet;

use raftmap_storage::random::SplitMix64;

use super::layers::{LayeredMap, for_each_seed};
use super::naive::Model;
use super::*;

const LIMITS: Limits =
    Limits { key_bytes: 64, value_bytes: 128, sessions: 2, session_ttl_ms: u64::MAX, window: 1 };

fn pick<T: Clone>(rng: &mut SplitMix64, all: impl IntoIterator<Item = T>) -> Option<T> {
    let all = Vec::from_iter(all);
    all.get(rng.below(all.len().max(1) as u64) as usize).cloned()
}

/// Adds a step that mostly concerns something that exists.
fn add_random_step(steps: Transaction, rng: &mut SplitMix64, model: &Model) -> Transaction {
    let id = rng.below(5);
    let lease = LeaseTerms {
        id,
        ttl_ms: [60, 400, 400, 5_000, 90_000][id as usize],
        is_private: id.is_multiple_of(2),
    };
    let (key, value) =
        (Bytes::from(format!("k{}", rng.below(4))), Bytes::from(vec![b'v'; rng.below(4) as usize]));
    let (head, priority) = (QueueKeys::of(&[b'a' + rng.below(2) as u8]).head, 127 + rng.below(2) as u8);
    let delay_ms = [0, 0, rng.below(500)][rng.below(3) as usize];

    match rng.below(24) {
        0 | 1 => steps.perform(Action::Renew(lease), lease_key(id), Bytes::new()),
        17 if rng.below(3) == 0 => steps.perform(
            Action::Resign { lease: id, begun_through: model.index.saturating_sub(rng.below(9)) },
            lease_key(id),
            Bytes::new(),
        ),
        2 => steps.perform(Action::Claim(lease), key, value),
        3 => match rng.below(3) {
            0 => steps.put(key, value),
            1 => steps.append(key, ""),
            _ => steps.touch(key, std::time::Duration::from_millis(delay_ms)),
        },
        4 => {
            let token = model.pairs.get(&key[..]).map_or(0, |found| found.1);
            steps.perform(Action::Release { lease: id, token }, key, Bytes::new())
        }
        5..8 if steps.parts().1.is_empty() => {
            let if_taken =
                [IfTaken::Leave, IfTaken::Wait, IfTaken::WaitForSamePermits][rng.below(3) as usize];
            let lock = LockKeys::of([&b"l"[..], b"l/0000"][rng.below(2) as usize]);
            steps.perform(
                Action::Acquire { lease, permits: [1, 2, 2][rng.below(3) as usize], if_taken },
                lock.prefix,
                value,
            )
        }
        8 | 9 if let Some((key, place)) = pick(rng, &model.property.contenders) => {
            let (lease, token) =
                [(place.lease, place.token), (place.lease, place.token), (id, place.version)]
                    [rng.below(3) as usize];
            steps.perform(Action::Release { lease, token }, key.clone(), Bytes::new())
        }
        10 | 11 if model.property.jobs.len() < 12 => {
            steps.perform(Action::Push { delay_ms, priority, unix_ms: 1 }, head, value)
        }
        12 if model.property.jobs.len() < 12 => {
            let is_forced = rng.below(2) == 0;
            let delay_ms = (rng.below(4) > 0).then_some(delay_ms);
            let reason_bytes = value.len() as u16 / 2;
            let import = JobImport { is_forced, delay_ms, priority, attempts: 1, unix_ms: 1, reason_bytes };
            steps.perform(Action::Import(import), head, value)
        }
        13..17
            if let Some((key, job)) =
                pick(rng, model.property.jobs.iter().filter(|(_, job)| job.state != JobState::Due)) =>
        {
            use Ending::*;
            let ending = [Done, Retry(None), Retry(Some(delay_ms)), Fail, Release, Pass, Undo, Revive]
                [rng.below(8) as usize];
            let held = steps.when(Condition::at(key, job.version - u64::from(rng.below(10) == 0)));
            held.perform(Action::End { job: job.id, ending, unix_ms: 1 }, job.queue.head.clone(), value)
        }
        _ => steps.perform(
            Action::Take { lease, attempts_max: [1, 4, 20, 20, 24][rng.below(5) as usize], unix_ms: 1 },
            head,
            Bytes::new(),
        ),
    }
}

#[test]
fn leases_locks_and_jobs_match_the_reference_model_on_random_logs() {
    for_each_seed("leases_locks_and_jobs_match", 0..sample!(6, 60), |seed| {
        let (mut rng, mut model, mut now) = (SplitMix64(seed), Model::default(), 0);
        let (mut layered, mut outcomes) = (LayeredMap::new(LIMITS, 0), BTreeSet::new());
        for index in 1..1_500 {
            now += if rng.below(60) == 0 { rng.below(40_000) } else { rng.below(60) };
            let (owner, session) = if index == 2 || rng.below(30) == 0 { (BOB, 2) } else { (ALICE, 1) };
            let request = match rng.below(40) {
                _ if index <= 2 => Request::Open { owner: if index == 1 { ALICE } else { BOB } },
                0 => Request::Tick,
                1 | 2 => Request::ShortTick { keys_max: rng.below(4) as u16 },
                3 => Request::Resume { leased: Vec::new() },
                4 if rng.below(4) == 0 => Request::EndPrivateLeases { spares: rng.below(2) == 0 },
                _ => {
                    let steps = (0..=rng.below(5) / 3)
                        .fold(Transaction::new(), |steps, _| add_random_step(steps, &mut rng, &model));
                    let id = RequestId { session: SessionId(session), sequence: index, acked_below: index };
                    Request::Transact { owner, transact: Transact { id, transaction: steps } }
                }
            };

            let (proposal, mut encoded) = (Proposal { at: LogTime(now), request }, Vec::new());
            proposal.encode_into(&mut encoded, &LIMITS).unwrap();
            let outcome = layered.map.apply_bytes(Position::new(index, 1), &encoded, |_, _| {}).unwrap();
            assert_eq!(outcome, model.apply(&LIMITS, &proposal), "entry {index}: {proposal:?}");
            if let ApplyOutcome::Transacted { result: Ok(Transacted::Done { number, .. }), .. } = outcome {
                outcomes.insert(number.min(3));
            }
            if seed % 2 == 1 && layered.change_layers_at_random(&mut rng) {
                model.forget_fingerprints();
            }
            model.assert_equals(&layered.map);
        }
        assert_eq!(Vec::from_iter(outcomes), [-2, -1, 0, 1, 2, 3]);
    });
}

/// A map with one queue, and one worker.
struct Worker {
    log: Log,
    now: u64,
    queue: QueueKeys,
}

impl Worker {
    fn with_jobs(count: usize) -> Self {
        let mut worker = Self { log: Log::new(Limits::default()), now: 0, queue: QueueKeys::of(b"q") };
        (0..count).for_each(|_| {
            _ = worker.perform(Action::Push { delay_ms: 0, priority: DEFAULT_PRIORITY, unix_ms: 0 })
        });
        worker
    }

    fn perform(&mut self, action: Action) -> i64 {
        let session = self.log.open_session(self.now, ALICE);
        let steps = Transaction::new().perform(action, self.queue.head.clone(), Bytes::new());
        let outcome = self.log.apply(self.now, transact(session, (1, 1), steps));
        self.log.close_session(self.now, ALICE, session);
        let ApplyOutcome::Transacted { result: Ok(Transacted::Done { number, .. }), .. } = outcome else {
            panic!("{outcome:?}")
        };
        number
    }

    fn take(&mut self) -> Took {
        let lease = LeaseTerms { id: 1, ttl_ms: 1_000, is_private: false };
        self.perform(Action::Take { lease, attempts_max: 20, unix_ms: 0 }).into()
    }

    /// Ends each run of the only job by `ending`, until it is set aside. Returns the time of each run.
    fn runs_until_set_aside(&mut self, ending: Ending) -> Vec<u64> {
        let mut runs = Vec::new();
        loop {
            let Took::Job(job) = self.take() else { panic!("no job after {runs:?}") };
            runs.push(self.now);
            if self.perform(Action::End { job, ending, unix_ms: 0 }) == 1 {
                return runs;
            }
            assert!(runs.len() < 100, "the job never fails");
            self.now = self.log.map.next_key_expiry().map_or(self.now, |due| due.0);
        }
    }
}

#[test]
fn the_default_attempts_begin_a_second_apart_and_outlast_six_hours() {
    let runs = Worker::with_jobs(1).runs_until_set_aside(Ending::Retry(None));
    assert_eq!(runs.len(), 20);
    assert!((750..1_250).contains(&runs[1]) && (6..10).contains(&(runs[19] / 3_600_000)), "{runs:?}");
}

#[test]
fn a_job_that_is_always_released_or_passed_on_fails_in_the_end() {
    let runs = Worker::with_jobs(1).runs_until_set_aside(Ending::Release);
    assert_eq!((runs.len(), runs[20]), (40, 0));
    assert_eq!(Worker::with_jobs(1).runs_until_set_aside(Ending::Pass).len(), 40);
}

#[test]
fn a_job_that_kills_its_workers_fails_alone() {
    let mut worker = Worker::with_jobs(8);
    let (mut poison, mut deaths) = (None, 0);
    while worker.log.map.queue_record(&worker.queue.head).unwrap().due > 0 {
        let taken = Vec::from_iter(std::iter::from_fn(|| {
            if let Took::Job(job) = worker.take() { Some(job) } else { None }
        }));
        if taken.first().is_some_and(|first| taken.contains(poison.get_or_insert(*first))) {
            deaths += 1;
            worker.now += 1_000;
            worker.log.apply(worker.now, Request::Tick);
        } else {
            taken
                .into_iter()
                .for_each(|job| _ = worker.perform(Action::End { job, ending: Ending::Done, unix_ms: 0 }));
        }
    }
    assert_eq!((deaths, worker.log.map.queue_record(&worker.queue.head).unwrap().failed), (5, 1));
}

#[test]
fn long_jobs_that_have_all_seen_their_worker_die_run_together_again_until_their_last_chance() {
    let mut worker = Worker::with_jobs(100);
    let running = [0; 5].map(|_| {
        for _ in 0..=60 {
            while matches!(worker.take(), Took::Job(_)) {}
            worker.now += 500;
            worker.perform(Action::Renew(LeaseTerms { id: 1, ttl_ms: 1_000, is_private: false }));
        }
        let running = worker.log.map.queue_record(&worker.queue.head).unwrap().running;
        worker.now += 1_000;
        worker.log.apply(worker.now, Request::Tick);
        running
    });
    assert_eq!(running, [100, 100, 100, 100, 1]);
}

#[test]
fn the_expiry_of_a_large_lease_takes_several_entries() {
    let mut worker = Worker::with_jobs(1_100);
    while worker.take() != Took::Nothing {}
    let running = [0, 1].map(|_| {
        worker.log.apply(1_000, Request::Tick);
        worker.log.map.queue_record(&worker.queue.head).unwrap().running
    });
    assert_eq!(running, [76, 0]);
}

#[test]
fn a_contender_of_an_earlier_release_holds_its_lock_until_its_ttl_ends() {
    let (mut worker, lock) = (Worker::with_jobs(0), LockKeys::of(b"l"));
    let old = Transaction::new().push_for(&lock.prefix, [0, 1], std::time::Duration::from_millis(500));
    let session = worker.log.open_session(0, ALICE);
    worker.log.apply(0, transact(session, (1, 1), old));

    worker.queue.head = lock.prefix.clone();
    let lease = LeaseTerms { id: 1, ttl_ms: 1_000, is_private: false };
    assert_eq!(
        Acquired::from(worker.perform(Action::Acquire { lease, permits: 1, if_taken: IfTaken::Wait })),
        Acquired::Waits
    );
    worker.log.apply(500, Request::Tick);
    let queue = worker.log.map.scan(&Scan::prefix(&lock.prefix)).unwrap().pairs;
    assert!(matches!(&queue[..], [next] if !Contender::decode(&next.value).waits), "{queue:?}");
}

#[test]
fn the_jobs_of_the_last_release_are_converted_in_order_and_in_bounded_entries() {
    let mut worker = Worker::with_jobs(0);
    let key = |rest: String| InternalSpace::OldQueues.key(&[b"q/\xffq1", rest.as_bytes()].concat());
    let delayed = format!("d{:012x}{:019x}", 77, 9);
    let old = (0..1_100)
        .fold(Transaction::new(), |all, number| all.put(key(format!("jr{number:019x}")), number.to_string()));
    let old = old
        .put(key(format!("ar{:019x}", 0)), "3")
        .put(key(format!("fr{:019x}/5", 2_000)), "failed")
        .put(key(format!("j{delayed}")), "delayed")
        .put_for(key(format!("d{delayed}")), "", std::time::Duration::from_millis(500));
    let session = worker.log.open_session(0, ALICE);
    worker.log.apply(0, transact(session, (1, 1), old));

    let mut counts = Vec::new();
    while worker.log.map.has_old_jobs().unwrap() {
        worker.log.apply(0, Request::ConvertJobs);
        let QueueRecord { due, delayed, failed, .. } =
            worker.log.map.queue_record(&worker.queue.head).unwrap();
        counts.push([due, delayed, failed]);
    }
    assert_eq!(counts, [[1_023, 1, 0], [1_100, 1, 1], [1_100, 1, 1]]);
    assert_eq!(worker.log.map.next_key_expiry(), Some(LogTime(500)));

    for number in 0..1_100 {
        let Took::Job(id) = worker.take() else { panic!("job {number} is missing") };
        let [record, value] = [worker.queue.record(id), worker.queue.value(id)]
            .map(|key| worker.log.map.get(&key).unwrap().unwrap().value);
        assert_eq!(
            (value, JobRecord::decode(&record).unwrap().attempts),
            (number.to_string().into(), if number == 0 { 4 } else { 1 })
        );
    }
}

#[test]
fn a_salvage_frees_each_lock_and_keeps_each_job_whatever_key_or_ttl_is_lost() {
    let mut whole = Worker::with_jobs(2);
    whole.perform(Action::Push { delay_ms: 9, priority: DEFAULT_PRIORITY, unix_ms: 0 });
    whole.take();
    let lease = LeaseTerms { id: 1, ttl_ms: 1_000, is_private: false };
    let lock = LockKeys::of(b"l").prefix;
    let acquire = Transaction::new().perform(
        Action::Acquire { lease, permits: 1, if_taken: IfTaken::Wait },
        lock.clone(),
        Bytes::new(),
    );
    let session = whole.log.open_session(0, ALICE);
    whole.log.apply(0, transact(session, (1, 1), acquire));

    for Pair { key, .. } in whole.log.map.scan(&Scan::prefix(INTERNAL_PREFIX)).unwrap().pairs {
        let is_value = matches!(QueueKeys::parse(&key), Some((_, QueuePart::Value(_))));
        for (damage, lost) in
            [(Transaction::new().delete(&key), is_value), (Transaction::new().keep(&key), false)]
        {
            let mut worker =
                Worker { log: Log { map: whole.log.map.clone() }, now: 9, queue: whole.queue.clone() };
            worker.log.apply(0, transact(session, (2, 2), damage));
            worker.log.map.mend_leases_and_queues().unwrap();

            let jobs = std::iter::repeat_with(|| worker.take())
                .take_while(|took| matches!(took, Took::Job(_)))
                .count();
            assert_eq!(jobs, 3 - usize::from(lost), "{key:?}");
            assert_eq!(worker.log.map.scan(&Scan::prefix(&lock)).unwrap().pairs, [], "{key:?}");
        }
    }
}

#[test]
fn the_stored_keys_of_a_lease_a_waiter_and_a_job_match_their_golden_bytes() {
    let mut worker = Worker::with_jobs(2);
    worker.perform(Action::Push { delay_ms: 9, priority: 3, unix_ms: 7 });
    worker.take();
    worker.queue.head = LockKeys::of(b"l").prefix;
    let lease = LeaseTerms { id: 1, ttl_ms: 1_000, is_private: false };
    let acquired: [Acquired; 2] =
        [0, 1].map(|_| worker.perform(Action::Acquire { lease, permits: 1, if_taken: IfTaken::Wait }).into());
    assert_eq!(acquired, [Acquired::Holds, Acquired::Waits]);

    let pairs = worker.log.map.scan(&Scan::prefix(INTERNAL_PREFIX)).unwrap().pairs;
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let found =
        pairs.iter().map(|pair| format!("{}={}", hex(&pair.key[INTERNAL_PREFIX.len()..]), hex(&pair.value)));
    let expected = [
        // The lease lists a job and two contenders.
        "65 68 0000000000000001 6a 712fff7132 6a 0000000000002000 =",
        "65 68 0000000000000001 6c 6c2f 30303030303030303030303030303065303030 =",
        "65 68 0000000000000001 6c 6c2f 30303030303030303030303030303131303030 =",
        "65 72 0000000000000001 = 01 00 a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1 000000000000000b 00000000 00000003 00000001 00000000 \
         0000000000000000 ffffffffffffffff",
        // The queue, its alarm, and the place of the delayed job.
        "6a 712fff7132 = 01 0000000000000001 00000000 0000000000000001 00000001 0000000000000000 0000000000000000 \
         80 0000000000000000 0000000000002000",
        "6a 712fff7132 61 =",
        "6a 712fff7132 64 0000000000000009 0000000000008000 =",
        // The running job, the due one and the delayed one.
        "6a 712fff7132 6a 0000000000002000 = 01 02 00 80 00000001 00000014 0000 0000 00000000 0000000000000000 0000000000000000 0000000000000001",
        "6a 712fff7132 6a 0000000000002000 76 =",
        "6a 712fff7132 6a 0000000000005000 = 01 00 00 80 00000000 00000000 0000 0000 00000000 0000000000000000 0000000000000000 0000000000000000",
        "6a 712fff7132 6a 0000000000005000 76 =",
        "6a 712fff7132 6a 0000000000008000 = 01 01 00 03 00000000 00000000 0000 0000 00000000 0000000000000009 0000000000000010 0000000000000000",
        "6a 712fff7132 6a 0000000000008000 76 =",
        "6a 712fff7132 72 80 0000000000000000 0000000000005000 =",
        // The holder, the waiter, and the mark of a used queue.
        "6c 6c2f 30303030303030303030303030303065303030 = 0001",
        "6c 6c2f 30303030303030303030303030303131303030 = 8001",
        "75 6e f003db3c8fddc361 =",
    ];
    assert_eq!(Vec::from_iter(found), expected.map(|line| line.replace(' ', "")));
}
