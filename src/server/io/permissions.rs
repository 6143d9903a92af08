//! Decides what a client may request. Every request from a remote client is checked here, before the replica sees it.
//!
//! The role in a client's certificate puts the client in one of four groups:
//!
//! - An *operator* may use every key, take backups and change the cluster. Operators are the nodes that have
//!   not been removed, and unrestricted clients named `operator` or `operator-…`.
//! - An *ordinary* client may read and write every key.
//! - A *restricted* client has *rights*: the prefixes of the keys that it may read, and those that it may write.
//! - A *removed* node may only learn of its removal.
//!
//! A [guest](crate::hosting::sharing) of a shared map has no certificate, and its file permissions decide whether it
//! may write.

use bytes::Bytes;
use raftmap_net::CertificateRole;
use raftmap_net::identity::Rights;
use raftmap_storage::types::NodeId;

use crate::kv::{
    Action, Condition, KEY_BYTES_MAX, Keys, SelectTarget, Transaction, TransactionWriteStep, WriteOperation,
    key_for_rights,
};
use crate::raft::membership::request::AdminRequest;
use crate::wire::client::{Query, Refusal, RequestBody};
use crate::wire::turn::TransactionTurnRequest;

/// What one client is allowed to do.
#[derive(Debug)]
pub(crate) struct ClientPermissions {
    role: CertificateRole,
    /// The key prefixes to which the client is restricted. `None` if it may read and write the whole map.
    rights: Option<Rights>,
}

impl ClientPermissions {
    /// Returns the permissions of a client whose certificate has this role.
    pub(super) fn for_role(role: CertificateRole) -> Self {
        Self { rights: role.rights(), role }
    }

    /// Returns the permissions of a guest: those of an operator if it `may_write` the map's files, and otherwise the
    /// right to read every key.
    pub(crate) fn for_guest(may_write: bool) -> Self {
        let rights = if may_write {
            None
        } else {
            // The empty prefix covers all keys.
            let readable_prefixes = vec![Vec::new()];
            Some(Rights::new(readable_prefixes, Vec::new()).unwrap_or_default())
        };
        Self { role: CertificateRole::Client("operator".into()), rights }
    }

    /// Checks a guest's request. Unlike in [`check`](Self::check), every guest may take a backup, since it can read the
    /// files anyway. A guest that may write can also request a compaction.
    pub(crate) fn check_guest(&self, request_body: &RequestBody) -> Result<(), Refusal> {
        let is_read_only = self.rights.is_some();
        match request_body {
            RequestBody::Image { .. } | RequestBody::Part { .. } => Ok(()),
            RequestBody::Compact if !is_read_only => Ok(()),
            // Each of these requests appends to the log, which a read-only guest must not cause.
            RequestBody::Open
            | RequestBody::Close { .. }
            | RequestBody::Cancel(_)
            | RequestBody::Write(_)
            | RequestBody::WriteBatch(_)
            | RequestBody::Transact(_)
                if is_read_only =>
            {
                Err(Refusal::NotAllowed)
            }
            RequestBody::Turn(_) if is_read_only => Err(permission_denied(&[], &[], true, KeyAccess::Write)),
            _ => self.check(request_body),
        }
    }

    /// Checks a request from a node that was removed from the cluster. `server` is the node that has received it.
    pub(super) fn check_removed(&self, request_body: &RequestBody, server: NodeId) -> Result<(), Refusal> {
        let is_own_id = |id: NodeId| self.role == CertificateRole::Node(id.0);
        allow_only_if(match request_body {
            // A member that removes itself repeats the request until that is final.
            RequestBody::AdminRequest(AdminRequest::Remove(id)) => is_own_id(*id),
            // The leader's refusal of a join is the news of the removal.
            RequestBody::AdminRequest(AdminRequest::Join(joiner)) => is_own_id(joiner.incarnation.id),
            RequestBody::Members | RequestBody::NodeInfo | RequestBody::ClusterInfo => true,
            // The processes that share the member ask it for its state.
            RequestBody::Status | RequestBody::Metrics | RequestBody::Report => is_own_id(server),
            _ => false,
        })
    }

    /// Checks the request of any client but a removed node, and returns the refusal if it is not allowed.
    pub(super) fn check(&self, request_body: &RequestBody) -> Result<(), Refusal> {
        match request_body {
            // Backups expose data that no other request does, such as the owners of sessions, and admin requests affect
            // every client.
            RequestBody::Image { .. }
            | RequestBody::Part { .. }
            | RequestBody::Init(_)
            | RequestBody::InitRestored(_)
            | RequestBody::AdminRequest(
                AdminRequest::Remove(_)
                | AdminRequest::Allow(_)
                | AdminRequest::Lead(_)
                | AdminRequest::Revoke(_)
                | AdminRequest::Quota(_),
            ) => allow_only_if(self.is_operator()),
            // A node may request a join only for itself.
            RequestBody::AdminRequest(AdminRequest::Join(joiner)) => {
                allow_only_if(self.role == CertificateRole::Node(joiner.incarnation.id.0))
            }
            RequestBody::Write(write) => {
                self.check_keys(|checker| checker.check_key(write.command.key(), KeyAccess::Write))
            }
            RequestBody::WriteBatch(batch) => self.check_keys(|checker| {
                batch.operations().try_for_each(|(_, operation)| match operation {
                    WriteOperation::Command(change) => checker.check_key(change.key, KeyAccess::Write),
                    WriteOperation::Transaction(transaction) => {
                        checker.check_transaction(&transaction.into())
                    }
                })
            }),
            RequestBody::Transact(transact) => {
                self.check_keys(|checker| checker.check_transaction(&transact.transaction))
            }
            RequestBody::Turn(request) => self.check_keys(|checker| checker.check_transaction_turn(request)),
            RequestBody::Read(query)
            | RequestBody::Stale(query)
            | RequestBody::ReadAt { query, .. }
            | RequestBody::ReadAtLeader { query, .. }
            | RequestBody::StampedRead { query, .. } => self.check_keys(|checker| checker.check_query(query)),
            // The processes that share a member have its certificate.
            RequestBody::Compact => allow_only_if(matches!(self.role, CertificateRole::Node(_))),
            // A digest, which is a hash of the whole map, would let a restricted client confirm a guess of the other
            // keys.
            RequestBody::Digest => {
                self.check_keys(|checker| checker.check_range(&Keys::prefix(""), KeyAccess::Read))
            }
            RequestBody::Open
            | RequestBody::Close { .. }
            | RequestBody::Cancel(_)
            | RequestBody::Status
            | RequestBody::Metrics
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::Report
            | RequestBody::Members => Ok(()),
        }
    }

    /// Runs `check` on the keys of a request if the client is restricted. Any other client may use every key.
    #[inline]
    fn check_keys(
        &self,
        check: impl FnOnce(KeyPermissionChecker<'_>) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        match &self.rights {
            Some(rights) => check(KeyPermissionChecker(rights)),
            None => Ok(()),
        }
    }

    /// Returns whether the client may take backups and change the cluster.
    fn is_operator(&self) -> bool {
        match &self.role {
            CertificateRole::Node(_) => true,
            CertificateRole::Client(name) => {
                self.rights.is_none() && (name == "operator" || name.starts_with("operator-"))
            }
        }
    }
}

fn allow_only_if(is_allowed: bool) -> Result<(), Refusal> {
    if is_allowed { Ok(()) } else { Err(Refusal::NotAllowed) }
}

/// What a request does with a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyAccess {
    Read,
    Write,
}

/// Checks the keys of a restricted client's request.
#[derive(Clone, Copy)]
struct KeyPermissionChecker<'a>(&'a Rights);

impl KeyPermissionChecker<'_> {
    /// Checks that the client may read every key that `query` looks at.
    fn check_query(self, query: &Query) -> Result<(), Refusal> {
        match query {
            Query::Get { key } => self.check_key(key, KeyAccess::Read),
            Query::Scan(scan) => self.check_range(&scan.keys, KeyAccess::Read),
            // Every client needs this query to get a read index, and the node's status shows the same number anyway.
            Query::Len => Ok(()),
            Query::Select(select) => {
                self.check_conditions(&select.conditions)?;
                match &select.wanted {
                    SelectTarget::Keys(keys) | SelectTarget::Ttls(keys) => {
                        keys.iter().try_for_each(|key| self.check_key(&key.0, KeyAccess::Read))
                    }
                    SelectTarget::Page(scan)
                    | SelectTarget::PageBack(scan)
                    | SelectTarget::KeyPage(scan)
                    | SelectTarget::Outlines(scan) => self.check_range(&scan.keys, KeyAccess::Read),
                }
            }
            Query::WatchRequest(watch) | Query::Entry { watch, .. } => {
                self.check_range(&watch.keys, KeyAccess::Read)
            }
            Query::Snapshot(request) => {
                let (keys, scan) = request.keys_and_scan();
                keys.iter().try_for_each(|key| self.check_key(&key.0, KeyAccess::Read))?;
                scan.map_or(Ok(()), |scan| self.check_range(&scan.keys, KeyAccess::Read))
            }
        }
    }

    /// Checks that the client may read the keys of all conditions, and write the keys of all steps.
    fn check_transaction(self, transaction: &Transaction) -> Result<(), Refusal> {
        let (conditions, steps) = transaction.parts();
        self.check_conditions(conditions)?;
        steps.iter().try_for_each(|step| self.check_step(step))
    }

    /// Checks a request about a [turn](crate::replica::machine::turns) on some keys. A turn delays other writers of
    /// those keys, so only a client that may write them can take it.
    fn check_transaction_turn(self, request: &TransactionTurnRequest) -> Result<(), Refusal> {
        match request {
            TransactionTurnRequest::Take { keys, .. } => {
                keys.keys.iter().try_for_each(|key| self.check_key(&key.0, KeyAccess::Write))?;
                keys.ranges.iter().try_for_each(|range| self.check_range(range, KeyAccess::Write))
            }
            TransactionTurnRequest::Commit { transact, .. } => self.check_transaction(&transact.transaction),
            TransactionTurnRequest::End(_) => Ok(()),
        }
    }

    fn check_conditions(self, conditions: &[Condition]) -> Result<(), Refusal> {
        conditions.iter().try_for_each(|condition| match condition {
            Condition::At { key, .. } | Condition::Present { key } | Condition::Holds { key, .. } => {
                self.check_key(key, KeyAccess::Read)
            }
            Condition::Count { keys, .. } => self.check_range(keys, KeyAccess::Read),
        })
    }

    fn check_step(self, step: &TransactionWriteStep) -> Result<(), Refusal> {
        match step {
            TransactionWriteStep::Put { key, .. }
            | TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Delete { key }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Touch { key, .. }
            | TransactionWriteStep::Replace { key, .. } => self.check_key(key, KeyAccess::Write),
            TransactionWriteStep::Insert { prefix, .. } => {
                self.check_range(&Keys::Prefix(prefix.clone()), KeyAccess::Write)
            }
            TransactionWriteStep::Clear { keys } => self.check_range(keys, KeyAccess::Write),
            TransactionWriteStep::Perform { key, action, .. } => match **action {
                // The map lets only a lease's own client renew or end it.
                Action::Renew(_) | Action::Resign { .. } => Ok(()),
                Action::Acquire { .. } | Action::Take { .. } => {
                    self.check_key(key, KeyAccess::Read).and_then(|()| self.check_key(key, KeyAccess::Write))
                }
                Action::Claim(_)
                | Action::Release { .. }
                | Action::Push { .. }
                | Action::End { .. }
                | Action::Import(_) => self.check_key(key, KeyAccess::Write),
            },
        }
    }

    fn check_key(self, key: &[u8], access: KeyAccess) -> Result<(), Refusal> {
        let name = key_for_rights(key);
        if self.has_permitted_prefix(access, |prefix| name.starts_with(prefix)) {
            return Ok(());
        }
        Err(permission_denied(key, &name, false, access))
    }

    /// Checks that all of `keys` lie within one permitted prefix. A range is refused as a whole and never filtered,
    /// because a partial result would pass for a complete one.
    fn check_range(self, keys: &Keys, access: KeyAccess) -> Result<(), Refusal> {
        let named = keys.range_for_rights();
        let named = named.as_ref().unwrap_or(keys);
        if self.has_permitted_prefix(access, |prefix| named.is_within_prefix(prefix)) {
            return Ok(());
        }
        Err(permission_denied(keys.start_key(), named.start_key(), true, access))
    }

    /// Returns whether `covers` accepts any of the prefixes for which the client has this access.
    fn has_permitted_prefix(self, access: KeyAccess, covers: impl Fn(&[u8]) -> bool) -> bool {
        match access {
            KeyAccess::Read => self.0.readable().any(covers),
            KeyAccess::Write => self.0.writable().any(covers),
        }
    }
}

/// Returns the refusal for `key`, or for the range that starts at it. The refusal shows the key's `name`, or its queue's prefix. An
/// overlong one is cut off.
fn permission_denied(key: &[u8], name: &[u8], is_range: bool, access: KeyAccess) -> Refusal {
    let of_queue = crate::kv::QueueKeys::parse(key).map(|(queue, _)| [queue.name(), b"/"].concat());
    let key = of_queue.as_deref().unwrap_or(name);
    let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX as usize)]);
    Refusal::PermissionDenied { key, is_range, is_write: access == KeyAccess::Write }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{DiskId, Index};

    use super::*;
    use crate::raft::Incarnation;
    use crate::raft::membership::request::JoinRequest;
    use crate::wire::members::JoinerWantedRole;

    const REMOVED: NodeId = NodeId(7);

    #[test]
    fn the_refusal_of_a_queue_names_its_prefix() {
        let key = crate::kv::QueueKeys::of(b"mail").record(7);
        let refusal = permission_denied(&key, &key_for_rights(&key), false, KeyAccess::Read);
        assert!(matches!(&refusal, Refusal::PermissionDenied { key, .. } if key == "mail/"), "{refusal:?}");
    }

    #[test]
    fn an_ordinary_client_may_not_change_members_revoke_keys_or_set_the_quota() {
        let id = NodeId(2);
        let admin_requests = [
            AdminRequest::Remove(id),
            AdminRequest::Allow(id),
            AdminRequest::Lead(None),
            AdminRequest::Revoke([0; 32]),
            AdminRequest::Quota(None),
        ];
        for request_body in admin_requests.map(RequestBody::AdminRequest) {
            for (name, may) in [
                ("app", false),
                ("operators", false),
                ("operator", true),
                ("operator-2", true),
                ("operator-2?v=1", false),
            ] {
                assert_eq!(
                    is_allowed(&CertificateRole::Client(name.into()), &request_body),
                    may,
                    "{name}: {request_body:?}"
                );
            }
            assert!(is_allowed(&CertificateRole::Node(1), &request_body));
            assert!(!is_allowed(&CertificateRole::Node(REMOVED.0), &request_body));
        }
    }

    #[test]
    fn a_removed_node_finishes_its_own_removal_and_may_neither_read_nor_write() {
        for (request_body, may) in [
            (RequestBody::AdminRequest(AdminRequest::Remove(REMOVED)), true),
            (RequestBody::AdminRequest(AdminRequest::Allow(REMOVED)), false),
            (RequestBody::Image { at_least: Index(0) }, false),
            (RequestBody::Members, true),
            (RequestBody::Read(Query::Get { key: "k".into() }), false),
            (RequestBody::Stale(Query::Len), false),
            (RequestBody::Open, false),
            (RequestBody::Digest, false),
            (RequestBody::Status, false),
        ] {
            assert_eq!(is_allowed(&CertificateRole::Node(REMOVED.0), &request_body), may, "{request_body:?}");
        }
    }

    #[test]
    fn only_a_nodes_own_certificate_may_request_its_join() {
        let incarnation = Incarnation { id: NodeId(2), disk: DiskId([2; 16]) };
        let address = "a:1".parse().unwrap();
        let wanted_role = JoinerWantedRole::Copy;
        let join = RequestBody::AdminRequest(AdminRequest::Join(JoinRequest {
            incarnation,
            address,
            wanted_role,
            origin: None,
        }));
        let requesters =
            [CertificateRole::Node(2), CertificateRole::Node(3), CertificateRole::Client("operator".into())];
        assert_eq!(requesters.map(|role| is_allowed(&role, &join)), [true, false, false]);
    }

    #[test]
    fn a_restricted_client_may_read_only_its_own_prefix_from_a_read_snapshot() {
        use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotSelection, Scan, SelectedKey};
        let role = CertificateRole::Client("app?v=1&read=a/".into());
        let id = ReadSnapshotId { index: Index(1), token: 1 };
        for (prefix, may) in [("a/", true), ("", false), ("b/", false)] {
            let scans =
                [ReadSnapshotSelection::Page, ReadSnapshotSelection::PageBack, ReadSnapshotSelection::Count]
                    .map(|read| read(Scan::prefix(prefix)));
            for read in scans.into_iter().chain(
                [ReadSnapshotSelection::Keys, ReadSnapshotSelection::Ttls]
                    .map(|read| read(vec![SelectedKey(prefix.into())])),
            ) {
                let request_body =
                    RequestBody::Stale(Query::Snapshot(ReadSnapshotRequest::Read(id, read).into()));
                assert_eq!(is_allowed(&role, &request_body), may, "{request_body:?}");
            }
        }
    }

    #[test]
    fn each_condition_and_step_of_a_batched_transaction_needs_permission_for_its_keys() {
        use crate::kv::{RequestId, SessionId, WriteBatch};
        let role = CertificateRole::Client("app?v=1&write=a/".into());
        let new = Transaction::new;
        let first = RequestId { session: SessionId(1), sequence: 1, acked_below: 1 };
        for (last, may) in [
            (new().when(Condition::present("a/k")).clear(Keys::prefix("a/")), true),
            (new().when(Condition::present("b/k")).put("a/k", ""), false),
            (new().put("a/k", "").add("b/k", 1), false),
            (new().clear(Keys::Range { start: "a/".into(), end: None }), false),
        ] {
            let batch = WriteBatch::from_transactions_that_fit(first, &[new().add("a/n", 1), last]).unwrap();
            assert_eq!(is_allowed(&role, &RequestBody::WriteBatch(batch.clone())), may, "{batch:?}");
        }
    }

    fn is_allowed(role: &CertificateRole, request_body: &RequestBody) -> bool {
        let permissions = ClientPermissions::for_role(role.clone());
        if *role == CertificateRole::Node(REMOVED.0) {
            return permissions.check_removed(request_body, NodeId(1)).is_ok();
        }
        permissions.check(request_body).is_ok()
    }

    #[test]
    fn a_range_is_allowed_only_if_no_key_outside_a_prefix_can_be_in_it() {
        let bounds: [&[u8]; 10] =
            [b"", b"a", b"a/", b"a/\xff", b"a0", b"a0\0", b"b", b"c", b"\xff", b"\xff\xff"];
        let keys = || {
            bounds
                .iter()
                .flat_map(|key| [key.to_vec(), [key, &b"\0"[..]].concat(), [key, &b"\xff"[..]].concat()])
                .chain([b"d".to_vec(), b"a1".to_vec(), b"a0\x01".to_vec()])
        };
        for (prefix, start) in bounds.iter().flat_map(|prefix| bounds.map(|start| (prefix, start))) {
            for end in bounds.into_iter().filter(|end| *end > start).map(Some).chain([None]) {
                let range = Keys::Range { start: start.into(), end: end.map(Bytes::from) };
                let is_inside = keys().all(|key| !range.contains(&key) || key.starts_with(prefix));
                assert_eq!(range.is_within_prefix(prefix), is_inside, "{range:?} in {prefix:?}");
            }
        }
    }
}
