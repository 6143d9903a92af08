//! What a row of the table of calls is given: handles to the map, and the means to make one call *across* the takeover.
//!
//! [`AsyncCaller`] and [`BlockingCaller`] have the same fields and methods, so that one text of a row compiles for both APIs.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

use raftmap::cluster::Monitor;
use raftmap::{Clerk, Node, blocking};
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The number of pairs that all rows may read and none changes. A stream fetches them in three pages.
pub(super) const FIXED_PAIRS: u32 = 90;

/// The fixed pairs lie within this prefix. Their keys are `00`, `01` and so on, and each value is its key.
pub(super) const FIXED_PREFIX: &str = "fixed/";

/// The name of a typed map that takes as many numbers to themselves.
pub(super) const FIXED_NUMBERS: &str = "numbers";

pub(super) fn fixed_keys() -> Vec<String> {
    (0..FIXED_PAIRS).map(|number| format!("{number:02}")).collect()
}

pub(super) fn store_fixed_pairs(map: &blocking::Map) {
    map.within(FIXED_PREFIX).load(fixed_keys().into_iter().map(|key| (key.clone(), key))).unwrap();
    map.typed::<u32, u32>(FIXED_NUMBERS).load((0..FIXED_PAIRS).map(|number| (number, number))).unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Api {
    Async,
    Blocking,
}

/// A row of the table of calls.
#[derive(Clone, Copy)]
pub(super) struct Row {
    /// The methods that the row calls across the takeover, separated by spaces: see [`surface`](super::surface).
    pub(super) methods: &'static str,
    pub(super) api: Api,
    pub(super) run: fn(&Trial),
}

impl Row {
    pub(super) fn title(&self) -> String {
        format!("{:?} {}", self.api, self.methods)
    }
}

/// What all rows of a round share.
pub(super) struct Stage {
    dir: PathBuf,
    runtime: Handle,
    node: Node,
    map: blocking::Map,
    have_calls_begun: watch::Sender<bool>,
}

impl Stage {
    pub(super) fn new(dir: &Path, runtime: &Handle, node: Node, map: blocking::Map) -> Self {
        Self {
            dir: dir.into(),
            runtime: runtime.clone(),
            node,
            map,
            have_calls_begun: watch::Sender::new(false),
        }
    }

    /// Runs the row with this `number` on a new thread. It prepares its call, and then waits for [`Self::begin_calls`].
    pub(super) fn start(self: &Arc<Self>, number: usize, row: Row) -> RunningRow {
        let progress = Arc::<Progress>::default();
        let trial =
            Trial { stage: self.clone(), prefix: format!("row/{number}/"), progress: progress.clone() };
        let thread = std::thread::Builder::new().name(row.title()).spawn(move || (row.run)(&trial)).unwrap();
        RunningRow { row, progress, thread }
    }

    pub(super) fn begin_calls(&self) {
        self.have_calls_begun.send_replace(true);
    }

    pub(super) fn close(self) {
        self.runtime.block_on(self.node.shutdown()).unwrap();
        self.map.close().unwrap();
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Preparing,
    Prepared,
    Calling,
    Checking,
}

#[derive(Default)]
struct Progress {
    phase: Mutex<Phase>,
    /// The file in which Linux shows the state of the row's thread.
    thread_state: OnceLock<PathBuf>,
}

pub(super) struct RunningRow {
    pub(super) row: Row,
    progress: Arc<Progress>,
    thread: JoinHandle<()>,
}

impl RunningRow {
    pub(super) fn phase(&self) -> Phase {
        *self.progress.phase.lock().unwrap()
    }

    /// Whether the row's thread sleeps within its call, or is past it. Only Linux tells that from a thread that is about to call.
    pub(super) fn waits_or_has_returned(&self) -> bool {
        let is_asleep = |file| std::fs::read_to_string(file).is_ok_and(|state| state.contains(") S "));
        match self.phase() {
            Phase::Preparing | Phase::Prepared => false,
            Phase::Calling => self.progress.thread_state.get().is_none_or(is_asleep),
            Phase::Checking => true,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    pub(super) fn title_if_failed(self) -> Option<String> {
        self.thread.join().is_err().then(|| self.row.title())
    }
}

/// One run of one row.
pub(super) struct Trial {
    stage: Arc<Stage>,
    /// The prefix of the keys that only this row uses.
    prefix: String,
    progress: Arc<Progress>,
}

impl Trial {
    pub(super) fn dir(&self) -> &Path {
        &self.stage.dir
    }

    /// The name of a file that only this row uses.
    pub(super) fn file(&self) -> PathBuf {
        self.dir().with_file_name(self.prefix.replace('/', "-"))
    }

    /// An async handle to this row's own keys, whatever the row's API.
    pub(super) fn clerk(&self) -> Clerk {
        self.stage.node.within(&self.prefix)
    }

    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.stage.runtime.block_on(future)
    }

    /// Runs `task` beside the row's call, for a call that waits for somebody else.
    pub(super) fn meanwhile(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut have_calls_begun = self.stage.have_calls_begun.subscribe();
        self.stage.runtime.spawn(async move {
            have_calls_begun.wait_for(|have_begun| *have_begun).await.unwrap();
            task.await;
        });
    }

    /// Stores the value `1` under this key of the row, beside the row's call.
    pub(super) fn put_meanwhile(&self, key: impl AsRef<[u8]>) {
        let (clerk, key) = (self.clerk(), key.as_ref().to_vec());
        self.meanwhile(async move { _ = clerk.put(key, "1").await.unwrap() });
    }

    /// Asserts that this key of the row has `value`, and returns its version.
    #[track_caller]
    pub(super) fn assert_holds(&self, key: impl AsRef<[u8]>, value: &str) -> u64 {
        let found = self.block_on(self.clerk().get(key)).unwrap().expect("the key is absent");
        assert_eq!(found.value, value);
        found.version
    }

    /// The number of this row's keys.
    pub(super) fn key_count(&self) -> usize {
        let contenders = self.block_on(support::contenders(&self.clerk())) as usize;
        self.block_on(self.clerk().range(raftmap::Keys::all()).into_vec()).unwrap().len() + contenders
    }

    /// Waits until all rows are prepared, and makes the call that the takeover interrupts.
    pub(super) fn call_across_takeover<T>(&self, call: impl FnOnce() -> T) -> T {
        if let Ok(thread) = std::fs::canonicalize("/proc/thread-self") {
            self.progress.thread_state.set(thread.join("stat")).unwrap();
        }
        let enter = |phase| *self.progress.phase.lock().unwrap() = phase;

        enter(Phase::Prepared);
        self.block_on(self.stage.have_calls_begun.subscribe().wait_for(|have_begun| *have_begun)).unwrap();
        enter(Phase::Calling);
        let result = call();
        enter(Phase::Checking);
        result
    }
}

/// The handles of a row. `Map` is the API's type for a map, and `Observer` the one that has `report`.
pub(super) struct Caller<'a, Map, Node, Observer> {
    trial: &'a Trial,
    /// The whole map.
    pub(super) root: Map,
    /// Within [`FIXED_PREFIX`].
    pub(super) fixed: Map,
    /// Within the prefix of the row's own keys.
    pub(super) own: Map,
    pub(super) node: Node,
    pub(super) monitor: Observer,
}

impl<Map, Node, Observer> Deref for Caller<'_, Map, Node, Observer> {
    type Target = Trial;

    fn deref(&self) -> &Trial {
        self.trial
    }
}

pub(super) type AsyncCaller<'a> = Caller<'a, Clerk, &'a Node, Monitor>;
pub(super) type BlockingCaller<'a> = Caller<'a, blocking::Map, blocking::Node, blocking::Node>;

impl<'a> AsyncCaller<'a> {
    pub(super) fn of(trial: &'a Trial) -> Self {
        let node = &trial.stage.node;
        let fixed = node.within(FIXED_PREFIX);
        Self { trial, root: node.clerk(), fixed, own: trial.clerk(), node, monitor: node.monitor() }
    }

    /// The result of a call before or after the takeover.
    pub(super) fn wait<F: Future>(&self, call: F) -> F::Output {
        self.block_on(call)
    }

    /// The result of the call that the takeover interrupts.
    pub(super) fn across<F: Future>(&self, call: impl FnOnce() -> F) -> F::Output {
        self.call_across_takeover(|| self.block_on(call()))
    }
}

impl<'a> BlockingCaller<'a> {
    pub(super) fn of(trial: &'a Trial) -> Self {
        let map = &trial.stage.map;
        let [fixed, own] = [FIXED_PREFIX, &trial.prefix].map(|prefix| map.within(prefix));
        Self { trial, root: map.clone(), fixed, own, node: map.node().unwrap(), monitor: map.node().unwrap() }
    }

    /// As [`AsyncCaller::wait`]. A blocking call has waited already.
    pub(super) fn wait<T>(&self, result: T) -> T {
        result
    }

    /// As [`AsyncCaller::across`].
    pub(super) fn across<T>(&self, call: impl FnOnce() -> T) -> T {
        self.call_across_takeover(call)
    }
}
