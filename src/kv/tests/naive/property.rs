//! The reference model of leases, locks and jobs. It has plain lists, and searches them for every answer.

use std::collections::BTreeMap;

use super::*;

const SOLITUDE_MS: u64 = 30_000;

#[derive(Clone, Default)]
pub(crate) struct Property {
    pub(crate) leases: BTreeMap<u64, Lease>,
    pub(crate) contenders: BTreeMap<Bytes, Place>,
    /// By the key of the job's record.
    pub(crate) jobs: BTreeMap<Bytes, Job>,
    used_queues: std::collections::BTreeSet<QueueKeys>,
}

#[derive(Clone)]
pub(crate) struct Lease {
    pub(crate) end: u64,
    owner: SessionOwner,
    is_private: bool,
    since: u64,
    suspects_since: u64,
    resigned_after: Option<u64>,
    claims: BTreeMap<Vec<u8>, u64>,
}

#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) lease: u64,
    pub(crate) token: u64,
    pub(crate) waits: bool,
    pub(crate) version: u64,
    lock: Bytes,
    permits: u16,
    published: Bytes,
}

#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) queue: QueueKeys,
    pub(crate) id: u64,
    pub(crate) state: JobState,
    pub(crate) holder: u64,
    pub(crate) version: u64,
    value: Bytes,
    reason: Bytes,
    priority: u8,
    due: u64,
    attempts: u32,
    attempts_max: u32,
    deaths: u16,
    returns: u32,
}

/// All that one entry can change.
pub(super) struct Entry<'a> {
    pub(super) pairs: &'a mut ModelPairs,
    pub(super) expiries: &'a mut Expiries,
    pub(super) all: &'a mut Property,
    pub(super) version: u64,
    pub(super) now: u64,
}

impl Place {
    pub(crate) fn value(&self) -> Vec<u8> {
        [&(self.permits + if self.waits { 0x8000 } else { 0 }).to_be_bytes()[..], &self.published].concat()
    }
}

impl Job {
    fn new(queue: &QueueKeys, id: u64, value: Bytes, priority: u8, due: u64) -> Self {
        let (queue, state, reason) = (queue.clone(), JobState::Due, Bytes::new());
        Self {
            queue,
            id,
            state,
            holder: 0,
            version: 0,
            value,
            reason,
            priority,
            due,
            attempts: 0,
            attempts_max: 0,
            deaths: 0,
            returns: 0,
        }
    }

    fn is_suspect(&self) -> bool {
        self.deaths >= 2
    }

    fn runs_in(&self, lease: u64) -> bool {
        self.state == JobState::Running && self.holder == lease
    }
}

impl Property {
    pub(super) fn version(&self, key: &[u8]) -> Option<u64> {
        self.contenders.get(key).map(|place| place.version).or(self.jobs.get(key).map(|job| job.version))
    }

    pub(crate) fn is_untouched(&self) -> bool {
        self.leases.is_empty() && self.used_queues.is_empty()
    }

    /// Returns the TTLs of the leases and of the queues' alarms.
    pub(crate) fn expiries(&self) -> Expiries {
        let mut all =
            Expiries::from_iter(self.leases.iter().map(|(id, lease)| (lease_key(*id).to_vec(), lease.end)));
        for job in self.jobs.values().filter(|job| job.state == JobState::Delayed) {
            let end = all.entry([&job.queue.head[..], b"a"].concat()).or_insert(job.due);
            *end = job.due.min(*end);
        }
        all
    }

    /// Returns the keys of what `lease` owns, in the order in which its expiry frees them.
    fn owned_by(&self, lease: u64) -> Vec<Bytes> {
        let claims = self.leases[&lease].claims.keys().map(|key| Bytes::from(key.clone()));
        let jobs = self.jobs.iter().filter(|(_, job)| job.runs_in(lease)).map(|(key, _)| key.clone());
        let places =
            self.contenders.iter().filter(|(_, place)| place.lease == lease).map(|(key, _)| key.clone());
        claims.chain(jobs).chain(places).collect()
    }

    fn end_empty_leases(&mut self) {
        let empty = Vec::from_iter(self.leases.keys().copied().filter(|id| self.owned_by(*id).is_empty()));
        self.leases.retain(|id, _| !empty.contains(id));
    }

    pub(crate) fn assert_equals(&self, map: &StateMachine) {
        let stored = |space: InternalSpace| {
            let page =
                map.scan(&Scan { limit: SCAN_PAGE_PAIRS_MAX, ..Scan::prefix(space.key(b"")) }).unwrap();
            assert!(!page.more);
            page.pairs
        };
        let places = stored(InternalSpace::Locks)
            .into_iter()
            .map(|pair| (pair.key, pair.value.to_vec(), pair.version));
        let expected = self.contenders.iter().map(|(key, place)| (key.clone(), place.value(), place.version));
        assert_eq!(Vec::from_iter(places), Vec::from_iter(expected), "contenders differ");

        let mut counts = BTreeMap::<&Bytes, [u64; 4]>::new();
        for (key, job) in &self.jobs {
            let found = map.get(key).unwrap().expect("a job is missing");
            let JobRecord { state, attempts, deaths, priority, reason, .. } =
                JobRecord::decode(&found.value).unwrap();
            assert_eq!(
                (found.version, state, attempts, deaths, priority, reason),
                (job.version, job.state, job.attempts, job.deaths, job.priority, job.reason.clone())
            );
            assert_eq!(map.get(&job.queue.value(job.id)).unwrap().unwrap().value, job.value);
            counts.entry(&job.queue.head).or_default()[job.state as usize] += 1;
        }
        for (head, counts) in &counts {
            let found = QueueRecord::decode(&map.get(head).unwrap().unwrap().value).unwrap();
            assert_eq!([found.due, found.delayed, found.running.into(), found.failed], *counts);
        }

        // Nothing else takes space.
        let job_keys: usize =
            self.jobs.values().map(|job| if job.state == JobState::Running { 2 } else { 3 }).sum();
        let alarms = self.expiries().len() - self.leases.len();
        assert_eq!(stored(InternalSpace::Jobs).len(), job_keys + counts.len() + alarms);
        let lease_keys: usize = self.leases.keys().map(|id| 1 + self.owned_by(*id).len()).sum();
        assert_eq!(stored(InternalSpace::Leases).len(), lease_keys);
    }
}

impl Entry<'_> {
    /// Removes or frees what has expired, `budget` things at most.
    pub(super) fn expire(&mut self, mut budget: usize) {
        while budget > 0 {
            let ends = self.all.expiries().into_iter().chain(self.expiries.clone());
            let Some((_, key)) = ends.map(|(key, end)| (end, key)).filter(|(end, _)| *end <= self.now).min()
            else {
                return;
            };

            if let Some(lease) = self.all.leases.keys().copied().find(|id| lease_key(*id) == key) {
                for key in self.all.owned_by(lease).into_iter().take(budget) {
                    self.free(lease, &key);
                    budget -= 1;
                }
                self.all.end_empty_leases();
            } else if let Some((queue, _)) = QueueKeys::parse(&key) {
                let is_late =
                    |job: &&Job| job.queue == queue && job.state == JobState::Delayed && job.due <= self.now;
                let mut late = Vec::from_iter(self.all.jobs.values().filter(is_late).cloned());
                late.sort_by_key(|job| (job.due, job.id));
                for job in late.into_iter().take(budget) {
                    self.put_back(job);
                    budget -= 1;
                }
            } else {
                self.remove(&key);
                budget -= 1;
            }
        }
    }

    pub(super) fn postpone(&mut self, outage: u64) {
        for lease in self.all.leases.values_mut().filter(|lease| lease.end > self.now) {
            lease.end = lease.end.saturating_add(outage);
            for (key, version) in &lease.claims {
                if let Some(end) =
                    self.expiries.get_mut(key).filter(|end| **end > self.now && self.pairs[key].1 == *version)
                {
                    *end = end.saturating_add(outage);
                }
            }
        }
    }

    pub(super) fn end_private_leases(&mut self, spares: bool) {
        for lease in self.all.leases.values_mut().filter(|lease| lease.is_private && lease.end > self.now) {
            if spares { lease.is_private = false } else { lease.end = self.now }
        }
    }

    /// Carries out an action as the transaction's `step`.
    pub(super) fn perform(
        &mut self,
        (owner, step): (SessionOwner, usize),
        action: Action,
        key: &Bytes,
        value: &Bytes,
    ) -> Result<i64, AbortReason> {
        let (queue, new_id) = (QueueKeys { head: key.clone() }, self.version * 4_096 + step as u64);
        let number = match action {
            Action::Renew(terms) => self.renew(owner, terms).into(),
            Action::Resign { lease, begun_through } => {
                if let Some(lease) = self
                    .all
                    .leases
                    .get_mut(&lease)
                    .filter(|lease| lease.owner == owner && lease.end > self.now)
                {
                    (lease.end, lease.resigned_after) = (self.now, Some(begun_through));
                }
                0
            }
            Action::Claim(terms) => {
                let (version, end) = (self.version, self.now.saturating_add(terms.ttl_ms.into()));
                self.extend(owner, terms)?.claims.insert(key.to_vec(), version);
                self.pairs.insert(key.to_vec(), (value.to_vec(), version));
                self.expiries.insert(key.to_vec(), end);
                0
            }
            Action::Acquire { lease, permits, if_taken } => {
                self.acquire(owner, lease, key, value, (permits, if_taken))?.into()
            }
            Action::Release { lease, token } => self.release(lease, token, key) as i64,
            Action::Push { delay_ms, priority, .. } => {
                self.all.used_queues.insert(queue.clone());
                self.put_back(Job::new(
                    &queue,
                    new_id,
                    value.clone(),
                    priority,
                    self.now.saturating_add(delay_ms),
                ));
                new_id as i64
            }
            Action::Take { lease, attempts_max, .. } => self.take(owner, lease, &queue, attempts_max)?.into(),
            Action::End { job, ending, .. } => self.end(&queue.record(job), ending, value, new_id).into(),
            Action::Import(import) => self.import(&queue, new_id, import, value).map(|()| 0)?,
        };
        self.all.end_empty_leases();
        Ok(number)
    }

    fn remove(&mut self, key: &[u8]) {
        self.pairs.remove(key);
        self.expiries.remove(key);
    }

    fn has_ended(&self, owner: SessionOwner, terms: LeaseTerms) -> bool {
        self.all.leases.get(&terms.id).is_some_and(|lease| lease.owner != owner || lease.end <= self.now)
    }

    /// Returns the lease that is about to get some property.
    fn extend(&mut self, owner: SessionOwner, terms: LeaseTerms) -> Result<&mut Lease, AbortReason> {
        if self.has_ended(owner, terms) {
            return Err(AbortReason::LeaseEnding);
        }
        let new = Lease {
            end: 0,
            owner,
            is_private: terms.is_private,
            since: self.version,
            suspects_since: 0,
            resigned_after: None,
            claims: BTreeMap::new(),
        };
        let lease = self.all.leases.entry(terms.id).or_insert(new);
        lease.end = self.now.saturating_add(terms.ttl_ms.into());
        Ok(lease)
    }

    fn renew(&mut self, owner: SessionOwner, terms: LeaseTerms) -> Renewal {
        if self.has_ended(owner, terms) || !self.all.leases.contains_key(&terms.id) {
            return Renewal { since: self.version, has_lost_claim: false };
        }
        let lease = self.extend(owner, terms).unwrap().clone();
        let mut has_lost_claim = false;
        for (key, version) in lease.claims {
            let is_intact = self.pairs.get(&key).is_some_and(|found| found.1 == version);
            let is_over = self.expiries.get(&key).is_some_and(|end| *end <= self.now);
            has_lost_claim |= !is_intact || is_over;
            match (is_intact, is_over) {
                (true, true) => self.remove(&key),
                (true, false) => _ = self.expiries.insert(key, lease.end),
                (false, _) => {}
            }
        }
        Renewal { since: lease.since, has_lost_claim }
    }

    fn acquire(
        &mut self,
        owner: SessionOwner,
        terms: LeaseTerms,
        lock: &Bytes,
        published: &Bytes,
        (permits, if_taken): (u16, IfTaken),
    ) -> Result<Acquired, AbortReason> {
        let key = Bytes::from([&lock[..], format!("{:016x}000", self.version).as_bytes()].concat());
        let others = Vec::from_iter(self.all.contenders.values().filter(|place| place.lock == lock));
        let waits = others.len() >= permits.into()
            || others.iter().any(|other| other.waits || other.permits != permits);
        let held_with = others.first().map_or(permits, |first| first.permits);
        if (if_taken == IfTaken::Leave && waits)
            || (if_taken == IfTaken::WaitForSamePermits && held_with != permits)
        {
            return Ok(Acquired::Left(held_with));
        }

        self.extend(owner, terms)?;
        let (lock, published, version) = (lock.clone(), published.clone(), self.version);
        self.all
            .contenders
            .insert(key, Place { lease: terms.id, token: version, waits, version, lock, permits, published });
        Ok(if waits { Acquired::Waits } else { Acquired::Holds })
    }

    fn release(&mut self, lease: u64, token: u64, key: &Bytes) -> u64 {
        let is_claim =
            self.all.leases.get(&lease).is_some_and(|lease| lease.claims.get(&key[..]) == Some(&token));
        let is_place =
            self.all.contenders.get(key).is_some_and(|place| (place.lease, place.token) == (lease, token));
        if !is_claim && !is_place {
            return 0;
        }
        self.free(lease, key);
        self.expiries.get(&key[..]).map_or(0, |_| self.pairs[&key[..]].1)
    }

    fn free(&mut self, lease: u64, key: &Bytes) {
        if let Some(gone) = self.all.contenders.remove(key) {
            let mut others =
                Vec::from_iter(self.all.contenders.values_mut().filter(|place| place.lock == gone.lock));
            let permits = others.first().map_or(0, |first| first.permits);
            for place in others.iter_mut().take(permits.into()).take_while(|place| place.permits == permits) {
                if std::mem::take(&mut place.waits) {
                    place.version = self.version;
                }
            }
        } else if let Some(mut job) = self.all.jobs.remove(key) {
            match self.all.leases[&lease].resigned_after {
                Some(begun_through) if job.version > begun_through => job.attempts -= 1,
                Some(_) if job.returns < 20 && job.attempts_max > 1 => {
                    (job.returns, job.attempts, job.reason) =
                        (job.returns + 1, job.attempts - 1, Bytes::new());
                }
                Some(_) => job.reason = Bytes::new(),
                None => {
                    (job.deaths, job.reason) = (job.deaths + 1, Bytes::new());
                    if job.is_suspect() {
                        job.due = self.now;
                    }
                }
            }
            self.put_back(job);
        } else if self.all.leases.get_mut(&lease).unwrap().claims.remove(&key[..])
            == self.pairs.get(&key[..]).map(|found| found.1)
        {
            self.remove(key);
        }
    }

    fn store(&mut self, job: Job, state: JobState) {
        self.all.jobs.insert(job.queue.record(job.id), Job { state, version: self.version, ..job });
    }

    fn put_back(&mut self, job: Job) {
        let state = if job.due <= self.now { JobState::Due } else { JobState::Delayed };
        self.store(job, state);
    }

    fn take(
        &mut self,
        owner: SessionOwner,
        terms: LeaseTerms,
        queue: &QueueKeys,
        attempts_max: u32,
    ) -> Result<Took, AbortReason> {
        let mut due = Vec::from_iter(
            self.all.jobs.values().filter(|job| job.queue == *queue && job.state == JobState::Due),
        );
        due.sort_by_key(|job| (job.priority, job.due, job.id));
        if due.is_empty() {
            return Ok(Took::Nothing);
        }
        if self.has_ended(owner, terms) {
            return Err(AbortReason::LeaseEnding);
        }

        let is_long_ago = |at: u64| at.saturating_add(SOLITUDE_MS) <= self.now;
        let is_idle = !self.all.jobs.values().any(|job| job.runs_in(terms.id));
        let has_suspect = self.all.jobs.values().any(|job| job.runs_in(terms.id) && job.is_suspect());
        if has_suspect && !is_long_ago(self.all.leases[&terms.id].suspects_since) {
            return Ok(Took::HeldBack);
        }
        let deaths_max = (attempts_max / 4).max(5);
        let may_join =
            |job: &Job| is_long_ago(job.due) && !(has_suspect && u32::from(job.deaths) == deaths_max - 1);
        let suspect = due.iter().find(|job| job.is_suspect()).filter(|job| is_idle || may_join(job));
        let other = due.iter().find(|job| !job.is_suspect());
        let Some(job) = suspect.or(other).map(|job| (*job).clone()) else { return Ok(Took::HeldBack) };

        if job.attempts >= attempts_max || u32::from(job.deaths) >= deaths_max {
            self.store(job, JobState::Failed);
            return Ok(Took::SetAside);
        }
        let (id, now) = (job.id, self.now);
        let lease = self.extend(owner, terms)?;
        if !has_suspect {
            lease.suspects_since = now;
        }
        self.store(
            Job { attempts: job.attempts + 1, attempts_max, holder: terms.id, ..job },
            JobState::Running,
        );
        Ok(Took::Job(id))
    }

    /// Returns whether the job was set aside.
    fn end(&mut self, key: &[u8], ending: Ending, reason: &Bytes, new_id: u64) -> bool {
        match (self.all.jobs.get(key).map(|job| job.state), ending) {
            (Some(JobState::Running), Ending::Revive) => return false,
            (Some(JobState::Running), _) | (Some(JobState::Failed), Ending::Done | Ending::Revive) => {}
            _ => return false,
        }
        let mut job = self.all.jobs.remove(key).unwrap();
        match ending {
            Ending::Done => {}
            Ending::Revive => self.put_back(Job::new(&job.queue, new_id, job.value, job.priority, self.now)),
            Ending::Undo => self.put_back(Job { attempts: job.attempts - 1, ..job }),
            Ending::Retry(_) | Ending::Fail | Ending::Release | Ending::Pass => {
                job.reason = reason.clone();
                let is_free = job.returns < 20
                    && (ending == Ending::Pass || (ending == Ending::Release && job.attempts_max > 1));
                if is_free {
                    (job.returns, job.attempts) = (job.returns + 1, job.attempts - 1);
                }
                if ending == Ending::Fail || job.attempts >= job.attempts_max {
                    self.store(job, JobState::Failed);
                    return true;
                }

                let failures = if is_free { job.returns } else { job.attempts };
                let usual = (1..failures).fold(1_000_u64, |pause, _| (2 * pause).min(3_600_000));
                let jitter = u64::from(crc32fast::hash(&(job.id ^ self.version).to_le_bytes())) % (usual / 2);
                let pause = match ending {
                    Ending::Retry(Some(pause)) => pause,
                    Ending::Release if is_free => 0,
                    _ => usual * 3 / 4 + jitter,
                };
                if pause > 0 {
                    job.due = self.now.saturating_add(pause);
                }
                self.put_back(job);
            }
        }
        false
    }

    fn import(
        &mut self,
        queue: &QueueKeys,
        id: u64,
        import: JobImport,
        content: &Bytes,
    ) -> Result<(), AbortReason> {
        if !self.all.used_queues.insert(queue.clone()) && !import.is_forced {
            return Err(AbortReason::QueueUsed);
        }

        let (reason, value) = (
            content.slice(..usize::from(import.reason_bytes)),
            content.slice(usize::from(import.reason_bytes)..),
        );
        let due = self.now.saturating_add(import.delay_ms.unwrap_or(0));
        let job =
            Job { reason, attempts: import.attempts, ..Job::new(queue, id, value, import.priority, due) };
        if import.delay_ms.is_some() {
            self.put_back(job)
        } else {
            self.store(job, JobState::Failed)
        }
        Ok(())
    }
}
