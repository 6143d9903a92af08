use std::os::fd::AsFd;

use raftmap_storage::types::Position;
use raftmap_storage::view::View;

use super::*;
use crate::kv::{
    ApplyOutcome, Command, Limits, LogTime, Proposal, ReadSnapshotStates, Request, RequestId, SessionId,
    SessionOwner, Write,
};

const OWNER: SessionOwner = SessionOwner([1; 16]);

/// A map whose writes are announced and lent step by step.
struct Host {
    views: Arc<Views>,
    map: StateMachine,
    session: SessionId,
    dir: tempfile::TempDir,
}

impl Host {
    fn new() -> Self {
        let mut map = StateMachine::new(Limits::default());
        let opened = map
            .apply(Position::new(1, 1), Proposal { at: LogTime(0), request: Request::Open { owner: OWNER } });
        let Ok(ApplyOutcome::Opened { session }) = opened else { panic!("{opened:?}") };
        let host = Self {
            views: Views::new(Arc::default(), Some(16 << 20)),
            map,
            session,
            dir: tempfile::tempdir().unwrap(),
        };
        host.lend(true);
        host
    }

    /// Applies and announces a put, or with `None` a delete, and returns its log index.
    fn write(&mut self, key: &'static str, value: Option<&[u8]>) -> u64 {
        let index = self.map.applied_index().0 + 1;
        let command = match value {
            Some(value) => Command::Put { key: key.into(), value: value.to_vec().into() },
            None => Command::Delete { key: key.into() },
        };
        let id = RequestId { session: self.session, sequence: index - 1, acked_below: index - 1 };
        let request = Request::Write { owner: OWNER, write: Write { id, command } };
        self.map.apply(Position::new(index, 1), Proposal { at: LogTime(0), request }).unwrap();
        self.views.on_key_changed(index, key.as_bytes(), value.map_or(KeyEffect::Removed, KeyEffect::Stored));
        index
    }

    fn lend(&self, is_linearizable: bool) {
        let (map, snapshots) = (self.map.without_sessions(), ReadSnapshotStates::default());
        self.views.lend(Some(LentMap {
            map,
            snapshots,
            is_linearizable,
            clock: None,
            counts_table_reads: false,
        }));
    }

    async fn view(&self) -> Option<View> {
        let wish = ViewWish { urgency: Urgency::Now, ..ViewWish::default() };
        let offer = self.views.ask(wish, &SharedDir::new(self.dir.path())).await?;
        Some(View::open(offer.file.as_fd()).unwrap())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.views.close();
    }
}

/// Returns the value of `key` in the newest state, or `None` if a guest must ask the host.
fn newest(view: &View, key: &str) -> Option<Option<Vec<u8>>> {
    let map =
        StateMachine::of_view(view.clone(), Vec::new()).at_state(view.published(view.stamp()?).unwrap());
    Some(map.get(key.as_bytes()).unwrap().map(|found| found.value.into()))
}

#[tokio::test]
async fn a_view_shows_just_what_a_linearizable_loan_shows() {
    let mut host = Host::new();
    let view = host.view().await.unwrap();
    host.write("color", Some(b"red"));
    assert_eq!(newest(&view, "color"), Some(None));

    host.views.lend(None);
    assert_eq!(newest(&view, "color"), None);
    host.lend(false);
    assert_eq!(newest(&view, "color"), None);
    host.lend(true);
    assert_eq!(newest(&view, "color"), Some(Some(b"red".into())));
}

#[tokio::test]
async fn a_view_has_the_frozen_tree_below_the_active_one() {
    let mut host = Host::new();
    ["kept", "changed", "removed"].into_iter().for_each(|key| _ = host.write(key, Some(b"old")));
    host.map.freeze();
    host.write("changed", Some(b"new"));
    host.write("removed", None);
    host.lend(true);

    let view = host.view().await.unwrap();
    let found = ["kept", "changed", "removed"].map(|key| newest(&view, key).unwrap());
    assert_eq!(found, [Some(b"old".into()), Some(b"new".into()), None]);
}

#[tokio::test]
async fn no_view_is_built_from_a_loan_that_lacks_an_earlier_change() {
    let mut host = Host::new();
    host.write("color", Some(b"red"));
    assert!(host.view().await.is_none());
    host.lend(true);
    assert_eq!(newest(&host.view().await.unwrap(), "color"), Some(Some(b"red".into())));
}

#[test]
fn a_new_view_takes_the_changes_of_its_build_or_is_dropped() {
    let mut host = Host::new();
    let (built_from, is_cancelled) = (host.map.without_sessions(), AtomicBool::new(false));
    let finish = |host: &Host| {
        let allowance = Allowance { line: 0, limit: 4 << 20, may_be_whole: false };
        let (view, lifeline) = build(&built_from, Scope::Recent, allowance, &is_cancelled).unwrap();
        Some((catch_up(view, lock(&host.views.state).backlog.take(), 1).ok()?, lifeline))
    };

    lock(&host.views.state).backlog = Some(Backlog::default());
    let index = host.write("color", Some(b"red"));
    let (caught_up, _) = finish(&host).unwrap();
    let view = View::open(caught_up.writer.file().as_fd()).unwrap();
    assert_eq!(view.get(b"color", index).unwrap().unwrap().value, Some(&b"red"[..]));

    lock(&host.views.state).backlog = Some(Backlog::default());
    (0..3).for_each(|_| _ = host.write("large", Some(&[0; 1 << 20])));
    assert!(finish(&host).is_none());
}

#[tokio::test]
async fn a_view_is_retired_when_it_is_full_when_memory_shrinks_and_at_the_close() {
    let ends: [fn(&mut Host); 3] = [
        |host| (0..2).for_each(|_| _ = host.write("color", Some(&[0; 600_000]))),
        |host| host.views.set_memory(2 << 20),
        |host| host.views.close(),
    ];
    for end in ends {
        let mut host = Host::new();
        let view = host.view().await.unwrap();
        let views = host.views.clone();
        let mut guest = views.add_guest();

        end(&mut host);
        host.lend(true);
        assert_eq!(newest(&view, "color"), None);
        assert!(guest.wait_for_retirement().await && view.has_ended());
    }
}
