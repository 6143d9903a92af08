//! Node 2 with its authority on disk, so that a bare client can show the authority's certificates.

use quinn::{Connection, ConnectionError, Endpoint};
use raftmap_net::*;
use support::{free_address, within_deadline};
use tokio::runtime::Runtime;

use super::endpoints::*;
use crate::bare::{self, CLIENT_ALPN, ClientCredentials, HELLO, PEER_ALPN, frame, load_credentials};

pub(crate) struct ServerFixture {
    pub(crate) runtime: Runtime,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) server: RunningTransport,
    /// The bare client's port.
    pub(crate) endpoint: Endpoint,
}

impl ServerFixture {
    pub(crate) fn new(change: impl FnOnce(&mut TransportPlan)) -> Self {
        let runtime = runtime();
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        new_cluster(&ca).unwrap();
        issue_client(&ca, "eve", &dir.path().join("eve")).unwrap();
        issue_node(&ca, 1, &dir.path().join("n1")).unwrap();
        issue_node(&ca, 2, &dir.path().join("n2")).unwrap();
        let mut plan =
            TransportPlan::new(Identity::load(&dir.path().join("n2")).unwrap(), free_address(), &[]);
        change(&mut plan);
        let (server, endpoint) = (plan.start(&runtime), runtime.block_on(async { bare::endpoint() }));
        ServerFixture { runtime, dir, server, endpoint }
    }

    #[track_caller]
    pub(crate) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(within_deadline(future))
    }

    pub(crate) fn credentials_of(&self, name: &str) -> ClientCredentials {
        load_credentials(&self.dir.path().join(name))
    }

    pub(crate) fn tls_config(&self, shown: ClientCredentials, alpn: &[u8]) -> rustls::ClientConfig {
        bare::tls_config(&self.dir.path().join("ca"), shown, alpn)
    }

    pub(crate) async fn dial(
        &self,
        shown: ClientCredentials,
        alpn: &[u8],
    ) -> Result<Connection, ConnectionError> {
        bare::connect_raw(&self.endpoint, bare::quic_config(self.tls_config(shown, alpn)), self.server.addr)
            .await
    }

    /// A connection that has sent no hello yet.
    pub(crate) fn connect_without_hello(&self, name: &str, alpn: &[u8]) -> Connection {
        self.block_on(self.dial(self.credentials_of(name), alpn)).unwrap()
    }

    /// A connection that the server has admitted as that of node 1.
    pub(crate) fn connect_as_peer(&self) -> Connection {
        let connection = self.connect_without_hello("n1", PEER_ALPN);
        self.write_on_new_stream(&connection, &[frame(HELLO, b"hi"), frame(HELLO, b"")].concat());
        assert_eq!(self.server.expect_connected(), (1, "hi".into()));
        connection
    }

    /// The reason with which a caller is refused, in the handshake or after it.
    pub(crate) fn refusal_reason(&self, shown: ClientCredentials, alpn: &[u8]) -> String {
        self.block_on(self.dial(shown, alpn))
            .map_or_else(|error| error.to_string(), |connection| self.close_reason(&connection))
    }

    /// Fails the test unless the server answers the hello of this client, and has not panicked.
    pub(crate) fn assert_admits(&self, shown: impl Fn() -> ClientCredentials) {
        let greet = async |connection: &Connection| {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&frame(HELLO, b"hi")).await.ok()?;
            recv.read_exact(&mut [0; frame::HEADER_LEN]).await.ok()
        };
        self.runtime.block_on(bare::run_on_new_connection(
            "a client's hello",
            async || self.dial(shown(), CLIENT_ALPN).await,
            greet,
        ));
        assert!(self.server.dead.try_recv().is_err(), "a panic");
    }

    /// Opens a stream and writes these bytes. The stream stays open.
    pub(crate) fn write_on_new_stream(&self, connection: &Connection, bytes: &[u8]) {
        self.block_on(async {
            let (mut send, recv) = connection.open_bi().await.unwrap();
            let _ = send.write_all(bytes).await;
            std::mem::forget((send, recv));
        });
    }

    /// The same, and then finishes the stream.
    pub(crate) fn write_and_finish_stream(&self, connection: &Connection, bytes: &[u8]) {
        self.block_on(async {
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
    pub(crate) fn close_reason(&self, connection: &Connection) -> String {
        self.block_on(connection.closed()).to_string()
    }
}
