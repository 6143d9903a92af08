//! Node 2 with its authority on disk, so that a bare client can show the authority's certificates.

use quinn::{Connection, ConnectionError, Endpoint};
use raftmap_net::*;
use support::{finishes, free_address};
use tokio::runtime::Runtime;

use super::endpoints::*;
use crate::bare::{self, CLIENT, HELLO, PEER, Shown, frame, shown};

pub(crate) struct World {
    pub(crate) runtime: Runtime,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) server: Running,
    /// The bare client's port.
    pub(crate) endpoint: Endpoint,
}

impl World {
    pub(crate) fn new(change: impl FnOnce(&mut Plan)) -> Self {
        let (runtime, dir) = (runtime(), tempfile::tempdir().unwrap());
        let ca = dir.path().join("ca");
        new_cluster(&ca).unwrap();
        issue_client(&ca, "eve", &dir.path().join("eve")).unwrap();
        issue_node(&ca, 1, &dir.path().join("n1")).unwrap();
        issue_node(&ca, 2, &dir.path().join("n2")).unwrap();
        let mut plan = Plan::new(Identity::load(&dir.path().join("n2")).unwrap(), free_address(), &[]);
        change(&mut plan);
        let (server, endpoint) = (plan.start(&runtime), runtime.block_on(async { bare::endpoint() }));
        World { runtime, dir, server, endpoint }
    }

    #[track_caller]
    pub(crate) fn run<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(finishes(future))
    }

    pub(crate) fn shown(&self, who: &str) -> Shown {
        shown(&self.dir.path().join(who))
    }

    pub(crate) fn tls(&self, shown: Shown, alpn: &[u8]) -> rustls::ClientConfig {
        bare::tls(&self.dir.path().join("ca"), shown, alpn)
    }

    pub(crate) async fn dial(&self, shown: Shown, alpn: &[u8]) -> Result<Connection, ConnectionError> {
        bare::knock(&self.endpoint, bare::quic(self.tls(shown, alpn)), self.server.addr).await
    }

    /// A connection that has sent no hello yet.
    pub(crate) fn knock(&self, who: &str, alpn: &[u8]) -> Connection {
        self.run(self.dial(self.shown(who), alpn)).unwrap()
    }

    /// A connection that the server has admitted as that of node 1.
    pub(crate) fn peer(&self) -> Connection {
        let connection = self.knock("n1", PEER);
        self.say(&connection, &[frame(HELLO, b"hi"), frame(HELLO, b"")].concat());
        assert_eq!(self.server.connected(), (1, "hi".into()));
        connection
    }

    /// The reason with which a caller is refused, in the handshake or after it.
    pub(crate) fn refused(&self, shown: Shown, alpn: &[u8]) -> String {
        self.run(self.dial(shown, alpn))
            .map_or_else(|error| error.to_string(), |connection| self.end(&connection))
    }

    /// Fails the test unless the server answers the hello of this client, and has not panicked.
    pub(crate) fn admits(&self, shown: impl Fn() -> Shown) {
        let greet = async |connection: &Connection| {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&frame(HELLO, b"hi")).await.ok()?;
            recv.read_exact(&mut [0; frame::HEADER_LEN]).await.ok()
        };
        self.runtime.block_on(bare::exchange(
            "a client's hello",
            async || self.dial(shown(), CLIENT).await,
            greet,
        ));
        assert!(self.server.dead.try_recv().is_err(), "a panic");
    }

    /// Opens a stream and writes these bytes. The stream stays open.
    pub(crate) fn say(&self, connection: &Connection, bytes: &[u8]) {
        self.run(async {
            let (mut send, recv) = connection.open_bi().await.unwrap();
            let _ = send.write_all(bytes).await;
            std::mem::forget((send, recv));
        });
    }

    /// The same, and then finishes the stream.
    pub(crate) fn say_all(&self, connection: &Connection, bytes: &[u8]) {
        self.run(async {
            let (mut send, recv) = connection.open_bi().await.unwrap();
            send.write_all(bytes).await.unwrap();
            send.finish().unwrap();
            let _stopped = send.stopped().await;
            // Dropping it would stop the stream, which the server may see before it has read these bytes.
            std::mem::forget(recv);
        });
    }

    /// The reason with which the connection is closed.
    #[track_caller]
    pub(crate) fn end(&self, connection: &Connection) -> String {
        self.run(connection.closed()).to_string()
    }
}
