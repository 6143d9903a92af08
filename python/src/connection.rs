//! Opening and closing a map: on a path, as a member of a cluster, or as its client.
//!
//! A [`Connection`] owns a `blocking::Map`, because that type keeps the library's threads, descriptors and close in order
//! across forks. All calls on the data go to the async client inside it, so that they can be interrupted.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use raftmap::blocking::Map;
use raftmap::net::listen::{ListenAddress, from_own_machine};
use raftmap::settings::Reads;
use raftmap::{Address, ConnectOptions, NodeOptions, OpenOptions};

use crate::arguments::Seconds;
use crate::call::{Call, Length};
use crate::exit::without_gil;
use crate::failure::Failure;
use crate::handle::Handle;
use crate::member::{LEADER_TIMEOUT, Observer};
use crate::runtime::{Runtime, on_thread, with_sockets};

/// How long a write to a cluster goes on after its deadline, to learn whether it was applied.
const CLUSTER_RESOLVE_TIME: Duration = Duration::from_secs(30);

/// Creates the secret of a new cluster in `dir`.
#[pyfunction]
pub(crate) fn new_secret(py: Python<'_>, dir: PathBuf) -> PyResult<()> {
    let created = without_gil(py, || raftmap::net::identity::new_cluster(&dir));
    created.map(drop).map_err(|error| Failure::from(error).into_exception(py))
}

/// A runtime that is about to get its connection. Creating it starts a thread.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Connector(Arc<Runtime>);

#[pymethods]
impl Connector {
    /// `shared_dir` is the directory of the map that [`Self::open`] is going to open, if any.
    #[new]
    fn new(py: Python<'_>, shared_dir: Option<PathBuf>) -> PyResult<Self> {
        let runtime = Runtime::start(shared_dir.as_deref());
        Ok(Self(Arc::new(runtime.map_err(|error| Failure::from(error).into_exception(py))?)))
    }

    fn open(&self, dir: PathBuf, memory: u64, may_create: bool, timeout: Option<Seconds>) -> Call {
        let mut options = OpenOptions::new().shared().memory(memory);
        if let Some(Seconds(timeout)) = timeout {
            options = options.lock_timeout(timeout);
        }
        self.connect_with(Duration::ZERO, move || {
            if !may_create {
                raftmap::check_has_map(&raftmap::storage::os::OsFs, &dir)?;
            }
            Ok(Map::open_with(dir, options)?)
        })
    }

    #[expect(clippy::too_many_arguments, reason = "these are the options of `raftmap.start`")]
    fn start(
        &self,
        dir: PathBuf,
        id: u64,
        members: BTreeMap<u64, String>,
        secret: PathBuf,
        memory: u64,
        listen: Option<String>,
        allow_ephemeral_storage: bool,
    ) -> PyResult<Call> {
        let listen = listen.as_deref().map(parse_listen_address).transpose()?;
        Ok(self.connect_with(CLUSTER_RESOLVE_TIME, move || {
            let mut options = NodeOptions::for_member(dir, id, members, secret)?.memory(memory).shared();
            if let Some(listen) = listen {
                options = options.listen(listen.into_socket());
            }
            if allow_ephemeral_storage {
                options = options.allow_ephemeral_storage();
            }
            Ok(Map::start(options)?)
        }))
    }

    fn connect(&self, servers: Vec<String>, identity: Option<PathBuf>) -> PyResult<Call> {
        let servers = servers.iter().map(|server| parse_address(server)).collect::<PyResult<Vec<_>>>()?;
        let connect = move || Ok(Map::connect(&servers, &ConnectOptions { identity })?);
        Ok(self.connect_with(CLUSTER_RESOLVE_TIME, connect))
    }

    /// Bootstraps a cluster. The call returns whether the cluster is new. `listens` has the listen addresses of the
    /// members that this process has started, by id.
    fn init(
        &self,
        members: BTreeMap<u64, String>,
        listens: BTreeMap<u64, String>,
        identity: PathBuf,
        timeout: Seconds,
    ) -> PyResult<Call> {
        let parse = |(id, address): (u64, String)| Ok((id, parse_address(&address)?));
        let members = members.into_iter().map(parse).collect::<PyResult<Vec<_>>>()?;

        let locate =
            |(id, listen): (u64, String)| Ok((id, from_own_machine(parse_listen_address(&listen)?.socket)));
        let own = listens.into_iter().map(locate).collect::<PyResult<_>>()?;

        let options = ConnectOptions { identity: Some(identity) };
        let init = async move {
            Ok(raftmap::admin::init_beside(&members, own, &options, timeout.0, |_| {}).await?.created)
        };
        Ok(Call::new(&self.0, Length::Long, with_sockets(init)))
    }
}

impl Connector {
    /// Returns a call that runs `connect` on a thread. If the call is interrupted, that thread closes the map again.
    fn connect_with(
        &self,
        resolve_time: Duration,
        connect: impl FnOnce() -> Result<Map, Failure> + Send + 'static,
    ) -> Call {
        let runtime = self.0.clone();
        Call::new(&self.0, Length::Long, async move {
            Ok(Connection { map: on_thread(connect).await??, runtime, resolve_time })
        })
    }
}

fn parse_address(text: &str) -> PyResult<Address> {
    text.parse().map_err(|error| PyValueError::new_err(format!("{text:?} is not a 'host:port': {error}")))
}

fn parse_listen_address(text: &str) -> PyResult<ListenAddress> {
    text.parse().map_err(|why| PyValueError::new_err(format!("listen: {why}")))
}

/// The options of a handle, which are checked before its map is opened.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Options {
    deadline: Duration,
    /// `None` leaves the time for an unknown outcome to the connection.
    resolve_time: Option<Duration>,
    reads: Reads,
}

#[pymethods]
impl Options {
    #[new]
    fn new(
        timeout: Option<Seconds>,
        resolve_timeout: Option<Seconds>,
        reads: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        let reads = match reads.extract::<&str>() {
            Ok("newest") => Reads::Newest,
            Ok("own") => Reads::Own,
            Ok("any") => Reads::Any,
            Ok(_) => {
                return Err(PyValueError::new_err(
                    "reads must be 'newest', 'own', 'any' or a number of seconds",
                ));
            }
            Err(_) => Reads::Within(reads.extract::<Seconds>()?.0),
        };
        let deadline = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        Ok(Self { deadline, resolve_time: resolve_timeout.map(|timeout| timeout.0), reads })
    }
}

/// An open map, which the handles of one process share.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Connection {
    map: Map,
    runtime: Arc<Runtime>,
    /// How long a write goes on after its deadline by default, to learn whether it was applied.
    resolve_time: Duration,
}

#[pymethods]
impl Connection {
    fn handle(&self, options: &Options) -> Handle {
        let resolve_time = options.resolve_time.unwrap_or(self.resolve_time);
        let clerk = self.map.clerk().with_deadline(options.deadline).resolving(resolve_time);
        let monitor = self.map.node().map(|node| node.monitor());
        Handle::new(clerk.with_reads(options.reads), options.reads, monitor, self.runtime.clone())
    }

    /// Returns `None` for a mere client, which has no node.
    fn observer(&self, timeout: Option<Seconds>) -> Option<Observer> {
        let deadline = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        let monitor = self.map.node()?.monitor().with_deadline(deadline);
        let clerk = self.map.clerk().with_deadline(deadline.min(LEADER_TIMEOUT));
        Some(Observer { monitor, clerk, runtime: self.runtime.clone() })
    }

    fn has_stopped(&self) -> bool {
        self.map.node().is_some_and(|node| node.has_stopped())
    }

    fn wait_serving(&self, timeout: Seconds) -> Call {
        let map = self.map.clone();
        Call::new(&self.runtime, Length::Long, async move {
            Ok(on_thread(move || map.wait_serving(timeout.0)).await??)
        })
    }

    fn wait_ready(&self, timeout: Seconds) -> Call {
        let map = self.map.clone();
        Call::new(&self.runtime, Length::Long, async move {
            Ok(on_thread(move || map.wait_ready(timeout.0)).await??)
        })
    }

    /// Closes the map. The call ends after `patience` at the latest, and the close then goes on in the background.
    fn close(&self, patience: Seconds) -> Call {
        let map = self.map.clone();
        Call::new(&self.runtime, Length::Long, async move {
            match tokio::time::timeout(patience.0, on_thread(|| map.close())).await {
                Ok(closed) => Ok(closed??),
                Err(_still_closing) => Ok(()),
            }
        })
    }
}
