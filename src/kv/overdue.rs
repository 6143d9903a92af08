//! Finds and hides *overdue* keys: those whose TTL has ended, and that no entry has removed yet.
//!
//! Only entries remove keys, and each removes a bounded number. So keys are overdue for a while if many expire together,
//! or if the disk is full. The replica decides from when on a key counts as overdue (`replica/machine/overdue.rs`).

use bytes::Bytes;
use raftmap_storage::table::Direction;

use super::action::Action;
use super::command::LogTime;
use super::command_ref::MapCommandKind;
use super::encoded::{KeyRangeEnd, StepKind};
use super::internal::{InternalSpace, is_internal};
use super::layers::ReadResult;
use super::leases::lease_records;
use super::machine::StateMachine;
use super::operation::WriteOperation;
use super::query::scan::{Keys, Page, Scan};
use super::store::pairs::PairStore;
use super::transaction::Condition;

/// How many TTLs are examined to rule out that a range has an overdue key: first a few, which usually suffice.
const RANGE_SAMPLES: [usize; 2] = [16, 1_024];

/// The keys that reads treat as absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HiddenKeys {
    /// A key is hidden if its TTL ends at or before this time.
    pub(crate) through: LogTime,
    /// Whether leased keys stay visible, because their TTLs may yet be [postponed](super::outage).
    pub(crate) spares_leases: bool,
}

impl PairStore {
    /// Returns whether reads must treat `key` as absent.
    #[inline]
    pub(super) fn is_hidden(&self, key: &[u8]) -> ReadResult<bool> {
        let Some(hidden) = self.hidden else { return Ok(false) };
        self.expiry(key)?.map_or(Ok(false), |end| self.hides(hidden, key, end))
    }

    fn hides(&self, hidden: HiddenKeys, key: &[u8], end: LogTime) -> ReadResult<bool> {
        Ok(end <= hidden.through && !(hidden.spares_leases && self.is_leased(key)?))
    }

    /// Returns the first page of `scan` that has a visible pair or is the last, without its hidden pairs.
    #[inline]
    pub(super) fn visible_page(
        &self,
        scan: &Scan,
        read: impl Fn(&Scan) -> ReadResult<Page>,
    ) -> ReadResult<Page> {
        let mut page = read(scan)?;
        if self.hidden.is_none() {
            return Ok(page);
        }

        // Callers take a short page for a large one, so fill it up to the limit.
        let mut visible = Vec::new();
        let mut bytes = 0;
        loop {
            let next = scan.clone().next(&page);
            for pair in page.pairs {
                if self.is_hidden(&pair.key)? {
                    continue;
                }
                bytes += (pair.key.len() + pair.value.len()) as u64;
                if !visible.is_empty() && !scan.page_fits(visible.len() + 1, bytes) {
                    return Ok(Page { pairs: visible, more: true });
                }
                visible.push(pair);
            }
            let Some(next) = next else { return Ok(Page { pairs: visible, more: false }) };
            page = read(&next)?;
        }
    }
}

impl StateMachine {
    /// Makes reads treat some keys as absent, or ends that. No entry may be applied while keys are hidden.
    pub(crate) fn hide(&mut self, hidden: Option<HiddenKeys>) {
        self.pairs.hidden = hidden;
    }

    /// Returns the number of keys that are not hidden.
    ///
    /// # Errors
    /// A table cannot be read.
    pub(crate) fn visible_len(&self) -> ReadResult<usize> {
        let Some(hidden) = self.pairs.hidden else { return Ok(self.len()) };
        let mut overdue = 0;
        self.pairs.for_each_expired(hidden.through, |key, _| overdue += usize::from(!is_internal(key)))?;
        let spared = if hidden.spares_leases { self.pairs.count_overdue_claims(hidden.through)? } else { 0 };
        Ok((self.len() + spared).saturating_sub(overdue))
    }

    /// Returns whether some key may have a TTL that ends at or before `through`. This is cheap, and reads no table.
    #[inline]
    pub(crate) fn may_have_overdue_keys(&self, through: LogTime) -> bool {
        self.pairs.may_have_expired_keys(through) && self.next_key_expiry().is_some_and(|end| end <= through)
    }

    /// Returns whether the TTL of `key` may end at or before `through`. Without the disk, that is not always known.
    pub(crate) fn may_be_overdue(&self, key: &[u8], through: LogTime) -> bool {
        !matches!(self.pairs.expiry(key).map(|end| end.is_some_and(|end| end <= through)), Ok(false))
            || self.may_belong_to_overdue_lease(key, through)
    }

    /// Returns the same for a lease that may own `key`, or a key in the range that begins there.
    fn may_belong_to_overdue_lease(&self, key: &[u8], through: LogTime) -> bool {
        let can_be_owned = InternalSpace::Locks.name_in(key).or(InternalSpace::Jobs.name_in(key)).is_some();
        can_be_owned && self.may_have_overdue_in(&lease_records(), through)
    }

    /// Returns the same for any key that `scan` has yet to read.
    pub(crate) fn may_scan_overdue(&self, scan: &Scan, direction: Direction, through: LogTime) -> bool {
        let (start, end) = scan.remaining_bounds(direction);
        self.may_have_overdue_between(&start, end.as_deref(), through)
    }

    fn may_have_overdue_between(&self, start: &[u8], end: Option<&[u8]>, through: LogTime) -> bool {
        if self.may_belong_to_overdue_lease(start, through) {
            return true;
        }
        for sample in RANGE_SAMPLES {
            let Ok(ttls) = self.pairs.expiries_from(start, sample) else { return true };
            let inside = &ttls[..ttls.partition_point(|(key, _)| end.is_none_or(|end| &key[..] < end))];
            let has_overdue = inside.iter().any(|(_, ends_at)| *ends_at <= through);
            if has_overdue || inside.len() < sample {
                return has_overdue;
            }
        }
        true
    }

    /// Returns the same for any of `keys`.
    pub(crate) fn may_have_overdue_in(&self, keys: &Keys, through: LogTime) -> bool {
        self.may_have_overdue_between(keys.start_key(), keys.end_key().as_deref(), through)
    }

    /// Returns the same for any key that `condition` tests.
    pub(crate) fn may_test_overdue(&self, condition: &Condition, through: LogTime) -> bool {
        match condition {
            Condition::At { key, .. } | Condition::Present { key } | Condition::Holds { key, .. } => {
                self.may_be_overdue(key, through)
            }
            Condition::Count { keys, .. } => self.may_have_overdue_in(keys, through),
        }
    }

    /// Returns the same for any key on which the result of `write` depends. That of a put depends on none.
    pub(crate) fn may_depend_on_overdue(&self, write: WriteOperation<'_>, through: LogTime) -> bool {
        let transaction = match write {
            WriteOperation::Command(command) => {
                return command.verb != MapCommandKind::Put && self.may_be_overdue(command.key, through);
            }
            WriteOperation::Transaction(transaction) => transaction,
        };

        transaction.conditions().any(|condition| self.may_test_overdue(&condition, through))
            || transaction.steps().any(|step| match step.verb {
                StepKind::Clear(KeyRangeEnd::WithPrefix) | StepKind::Perform(Action::Acquire { .. }) => {
                    self.may_have_overdue_in(&Keys::Prefix(Bytes::copy_from_slice(step.key)), through)
                }
                StepKind::Clear(KeyRangeEnd::Before(end)) => {
                    self.may_have_overdue_between(step.key, end, through)
                }
                StepKind::Put | StepKind::Insert | StepKind::Perform(_) => false,
                StepKind::Append
                | StepKind::Delete
                | StepKind::Add { .. }
                | StepKind::Touch
                | StepKind::Replace => self.may_be_overdue(step.key, through),
            })
    }
}
