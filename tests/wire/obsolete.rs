//! A node that knows only `raftmap-peer/1` is refused, and both sides learn why and what to do.

use std::fmt::{Debug, Write};
use std::sync::{Arc, Mutex};

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Connection, Endpoint};
use raftmap_net::issue_node;
use support::eventually_blocking;

use crate::bare::{self, ClientCredentials, expect_close_reason};
use crate::endpoints::any_port;
use crate::world::ServerFixture;

const OBSOLETE_ALPN: &[u8] = b"raftmap-peer/1";

/// The fields of all warnings, as text.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<String>>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == tracing::Level::WARN
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut text = self.0.lock().unwrap();
        event
            .record(&mut |_: &tracing::field::Field, value: &dyn Debug| writeln!(text, "{value:?}").unwrap());
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::Id {
        tracing::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::Id, _: &tracing::Id) {}
    fn enter(&self, _: &tracing::Id) {}
    fn exit(&self, _: &tracing::Id) {}
}

/// Starts node 2 on a runtime whose warnings are kept.
fn start_with_warnings() -> (ServerFixture, Warnings) {
    let warnings = Warnings::default();
    let dispatch = tracing::Dispatch::new(warnings.clone());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&dispatch)))
        .enable_all()
        .build()
        .unwrap();
    (ServerFixture::on_runtime(runtime, |_| {}), warnings)
}

/// Listens as a node that knows only the obsolete protocol.
#[allow(deprecated, reason = "raftmap uses ring too")]
fn listen(credentials: ClientCredentials) -> Endpoint {
    let (certificate, key) = credentials.unwrap();
    let mut tls =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
    tls.alpn_protocols = vec![OBSOLETE_ALPN.to_vec()];
    let config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
    Endpoint::server(config, any_port()).unwrap()
}

/// Which side dials.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Dial {
    ByOldNode,
    ToKnownPeer,
    ToSeedAddress,
}

#[test]
fn a_node_with_the_obsolete_protocol_is_told_both_releases_whichever_side_dials() {
    let release = env!("CARGO_PKG_VERSION");
    let refusal = format!(
        "node 3 (release 0.2.0 or earlier) supports only raftmap-peer/1, and node 2 (release {release}) needs raftmap-peer/2: \
         restart node 3 with release {release}"
    );
    for dial in [Dial::ByOldNode, Dial::ToKnownPeer, Dial::ToSeedAddress] {
        let (world, warnings) = start_with_warnings();
        issue_node(&world.dir.path().join("ca"), 3, &world.dir.path().join("n3")).unwrap();
        let old = world.block_on(async { listen(world.credentials_of("n3")) });
        let addresses = vec![old.local_addr().unwrap().to_string().into()];
        match dial {
            Dial::ByOldNode => {}
            Dial::ToKnownPeer => world.server.peers.set([(3, addresses)].into()),
            Dial::ToSeedAddress => world.server.peers.seek(addresses),
        }

        let connect = async || match dial {
            Dial::ByOldNode => world.dial(world.credentials_of("n3"), OBSOLETE_ALPN).await,
            Dial::ToKnownPeer | Dial::ToSeedAddress => old.accept().await.unwrap().await,
        };
        let is_refused = async |connection: &Connection| expect_close_reason(connection, &refusal).await;
        world.block_on(bare::run_on_new_connection(&format!("{dial:?}"), connect, is_refused));

        let is_logged = || warnings.0.lock().unwrap().contains(&refusal);
        eventually_blocking(&format!("the warning for {dial:?}"), is_logged);
        assert!(world.server.node.checked_hellos.lock().unwrap().is_empty());
        if dial != Dial::ByOldNode {
            let is_reported =
                || world.server.peers.describe_failed_handshakes().is_some_and(|why| why.contains(&refusal));
            eventually_blocking("the cause for the node's status", is_reported);
        }
    }
}
