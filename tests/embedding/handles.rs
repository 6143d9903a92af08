//! The three kinds of map, and one handle of every type that a map gives out.

use std::path::Path;
use std::time::Duration;

use raftmap::blocking::{
    Election, Lease, Lock, Map, Mirror, Node, Pairs, Registration, Snapshot, TypedMap, TypedMirror, Watch,
};
use raftmap::typed::TypedError;
use raftmap::{ConnectOptions, Error, Keys};
use support::{DEADLINE, free_address, node_config};

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapKind {
    Open,
    Start,
    Connect,
}

pub(crate) const MAP_KINDS: [MapKind; 3] = [MapKind::Open, MapKind::Start, MapKind::Connect];

impl MapKind {
    /// A map of this kind, and for a client its server.
    pub(crate) fn open_map(self, dir: &Path) -> (Map, Option<Map>) {
        let (dir, address) = (dir.join(format!("{self:?}")), free_address());
        let options = raftmap::NodeOptions::of(node_config(1, &dir, address)).standalone();
        let start = || Map::start(options).unwrap().with_deadline(DEADLINE);
        let connect = || Map::connect(&[address.into()], &ConnectOptions::default()).unwrap();
        match self {
            Self::Open => (Map::open(&dir).unwrap(), None),
            Self::Start => (start(), None),
            Self::Connect => (connect().with_deadline(DEADLINE), Some(start())),
        }
    }
}

pub(crate) struct Handles {
    pub(crate) map: Map,
    pub(crate) node: Option<Node>,
    pub(crate) lease: Lease,
    pub(crate) lock: Lock,
    pub(crate) registration: Registration,
    pub(crate) snapshot: Snapshot,
    pub(crate) pairs: [Pairs; 2],
    pub(crate) watch: Watch,
    pub(crate) mirror: Mirror,
    pub(crate) election: Election,
    pub(crate) typed: TypedMap<u64, u64>,
    pub(crate) typed_mirror: TypedMirror<u64, u64>,
}

impl Handles {
    /// Each iterator has items that it has not yielded yet.
    pub(crate) fn of(map: &Map) -> Self {
        let (lease, typed) = (map.lease(HOUR).unwrap(), map.typed("typed"));
        let (watch, mirror) = (map.watch(Keys::all(), None).unwrap(), map.mirror(Keys::all()).unwrap());
        let (election, typed_mirror) = (map.observe("job").unwrap(), typed.mirror().unwrap());
        let (lock, registration) = (lease.lock("job").unwrap(), map.register("web", "here", HOUR).unwrap());
        mirror.reached(typed.put(&1, &1).unwrap()).unwrap();
        let snapshot = map.snapshot().unwrap();
        let mut pairs = [map.pairs(Keys::all()), snapshot.range(Keys::all())];
        pairs.iter_mut().for_each(|pairs| _ = pairs.next().unwrap().unwrap());
        let (map, node) = (map.clone(), map.node());
        Self {
            map,
            node,
            lease,
            lock,
            registration,
            snapshot,
            pairs,
            watch,
            mirror,
            election,
            typed,
            typed_mirror,
        }
    }

    /// Checks that every call fails with the `expected` error, and that every iterator ends after it.
    pub(crate) fn assert_all_calls_fail(mut self, expected: fn(&Error) -> bool) {
        let check = |call: &str, result: Result<(), Error>| {
            assert!(result.as_ref().is_err_and(expected), "{call}: {result:?}");
        };
        let untyped = |error| if let TypedError::Call(error) = error { error } else { panic!("{error}") };
        let map = &self.map;
        check("put", map.put("key", "value").map(drop));
        check(
            "put_many",
            map.put_many([("key", "value")])
                .map(drop)
                .map_err(|mut error| error.results.remove(0).unwrap_err()),
        );
        assert!(map.load([("key", "value")]).is_err());
        check("get", map.get("web").map(drop));
        check("get_stale", map.get_stale("web").map(drop));
        check("add", map.add("count", 1).map(drop));
        check("transact", map.transact(|_| Ok(())));
        check("count", map.count(Keys::all()).map(drop));
        check("members", map.members().map(drop));
        check("close_session", map.close_session());
        check("watch", map.watch(Keys::all(), None).map(drop));
        check("mirror", map.mirror(Keys::all()).map(drop));
        check("lease", map.lease(HOUR).map(drop));
        check("register", map.register("other", "here", HOUR).map(drop));
        check("the async client", map.block_on(map.clerk().put("key", "value")).map(drop));
        check("a typed get", self.typed.get(&1).map(drop).map_err(untyped));
        check("a typed mirror's get", self.typed_mirror.get(&1).map(drop).map_err(untyped));
        check("a snapshot's get", self.snapshot.get("web").map(drop));
        check("a view", self.mirror.view().map(drop));
        check("a typed view", self.typed_mirror.view().map(drop));
        check("reached", self.mirror.reached(0));
        check("lock", self.lease.lock("job").map(drop));
        check("lock_timeout", self.lease.lock_timeout("job", HOUR).map(drop));
        check("release_all", self.lease.release_all());
        if let Some(node) = &self.node {
            check("wait_ready", node.wait_ready(HOUR));
            check("node_status", node.node_status().map(drop));
            check("readiness", node.readiness().map(drop));
            assert!(node.has_stopped() && node.leader().is_none() && node.changes().count() <= 1);
        }
        let [of_map, of_snapshot] = &mut self.pairs;
        let iterators: [(_, &mut dyn Iterator<Item = Result<(), Error>>); 6] = [
            ("pairs", &mut of_map.map(|item| item.map(drop))),
            ("a snapshot's pairs", &mut of_snapshot.map(|item| item.map(drop))),
            ("a watch", &mut self.watch.by_ref().map(|item| item.map(drop))),
            ("a mirror", &mut self.mirror.by_ref().map(|item| item.map(drop))),
            ("a typed mirror", &mut self.typed_mirror.by_ref().map(|item| item.map(drop))),
            ("an election", &mut self.election.by_ref().map(|item| item.map(drop))),
        ];
        for (name, iterator) in iterators {
            check(name, iterator.next().unwrap());
            assert!(iterator.next().is_none(), "{name} goes on");
        }
        check("next_timeout", self.watch.next_timeout(HOUR).map(drop));
        assert!(!self.lock.is_held());
        self.lock.lost();
        check("release", self.lock.release());
        check("end", self.registration.end());
    }
}
