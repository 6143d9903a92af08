//! Clients and nodes without a common version of the client protocol.

use std::time::Duration;

use bytes::Bytes;
use raftmap::wire::client::ClientHello;
use raftmap::{Clerk, ConnectOptions};
use raftmap_net::{CertificateRole, ClientEndpoint, Identity, ReplyHandler};
use support::{DEADLINE, Nodes, eventually};
use tokio::runtime::Handle;

use crate::endpoints::limits_without_timeouts;
use crate::world::ServerFixture;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

struct IgnoredReplies;

impl ReplyHandler for IgnoredReplies {
    fn reply(&mut self, _: Bytes) {}

    fn closed(&mut self, _: String) {}
}

#[tokio::test]
async fn a_node_refuses_a_client_of_another_protocol_and_names_both_versions_and_the_remedy() {
    let nodes = Nodes::start(1).await;
    let server = nodes.address(1);
    let identity = Identity::resolve(None, server, &CertificateRole::Node(2)).unwrap();
    let endpoint = ClientEndpoint::new(identity, limits_without_timeouts(), &Handle::current()).unwrap();
    let connect = async |protocol_min, protocol_max| {
        let hello = ClientHello { protocol_min, protocol_max }.encode().unwrap();
        endpoint
            .connect(server, hello, IgnoredReplies, DEADLINE)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    };

    for (min, max, rest) in [
        (1, 1, "supports at most protocol 1: upgrade the client to raftmap 0.8.0 or later"),
        (1, 5, "supports at most protocol 5: upgrade the client to raftmap 0.8.0 or later"),
        (8, 9, "needs at least protocol 8: upgrade the node"),
    ] {
        let expected =
            format!("the node runs raftmap {RELEASE} with client protocol 7, and the client {rest}");
        // A client that was stalled may see a reset in place of the reason, and asks again.
        eventually(&expected, async || match connect(min, max).await {
            Ok(()) => panic!("a client of the protocols {min} to {max} was accepted"),
            Err(reason) if reason.contains(&expected) => Ok(()),
            Err(reason) => Err(reason),
        })
        .await;
    }
    for (min, max) in [(1, 6), (6, 6), (6, 7), (7, 8)] {
        assert_eq!(connect(min, max).await, Ok(()));
    }
}

#[test]
fn a_client_refuses_an_older_node_and_names_both_versions_and_the_remedy() {
    // This server echoes the client's hello, whose two bytes are also a whole welcome of protocol 1.
    let fixture = ServerFixture::new(|_| ());
    let server = fixture.server.addr;
    let options = ConnectOptions { identity: Some(fixture.dir.path().join("eve")) };
    let expected = format!(
        "{server} supports at most client protocol 1, and this client runs raftmap {RELEASE} with protocol 7: upgrade the node \
         to raftmap 0.8.0 or later"
    );

    fixture.block_on(async {
        let error = raftmap::admin::status(server, &options, DEADLINE).await.unwrap_err();
        assert!(error.to_string().contains(&expected), "{error}");

        // A call waits for its deadline, because the node may be upgraded meanwhile.
        let clerk = Clerk::connect(&[server], &options).unwrap().with_deadline(Duration::from_millis(200));
        eventually("the reason in a call's error", async || {
            let error = clerk.get("key").await.unwrap_err().to_string();
            if error.contains(&expected) { Ok(()) } else { Err(error) }
        })
        .await;
    });
}
