//! Clients and nodes of other releases, with the same protocol and with another.

use std::time::Duration;

use bytes::Bytes;
use raftmap::wire::client::{Refusal, ResponseBody, ServerWelcome, decode_response};
use raftmap::wire::protocol::RELEASE;
use raftmap::{Clerk, ConnectOptions};
use raftmap_net::{CertificateRole, ClientEndpoint, Identity, ReplyHandler};
use support::{DEADLINE, Nodes, eventually};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::endpoints::limits_without_timeouts;
use crate::world::ServerFixture;

struct Replies(mpsc::UnboundedSender<Bytes>);

impl ReplyHandler for Replies {
    fn reply(&mut self, payload: Bytes) {
        if ServerWelcome::decode_notice(&payload).is_none() {
            let _gone = self.0.send(payload);
        }
    }

    fn closed(&mut self, _: String) {}
}

fn endpoint_for(nodes: &Nodes) -> ClientEndpoint {
    let identity = Identity::resolve(None, nodes.address(1), &CertificateRole::Node(2)).unwrap();
    ClientEndpoint::new(identity, limits_without_timeouts(), &Handle::current()).unwrap()
}

#[tokio::test]
async fn a_node_refuses_a_client_of_another_protocol_and_names_both_releases_and_the_remedy() {
    let nodes = Nodes::start(1).await;
    let endpoint = endpoint_for(&nodes);

    let cases: [(&[u8], _, _); 4] = [
        (&[1, 1], "0.7.0 or earlier", RELEASE),
        (&[1, 6], "0.8.0", RELEASE),
        (&[1, 7], "0.9.0", RELEASE),
        (b"\x09\x051.2.3???", "1.2.3", "1.2.3"),
    ];
    for (hello, theirs, later) in cases {
        let expected = format!(
            "the client runs raftmap {theirs}, and node 1 runs raftmap {RELEASE}, which speaks another protocol: restart all \
             members and clients with raftmap {later}"
        );
        // A client that was stalled may see a reset in place of the reason, and asks again.
        eventually(&expected, async || {
            let replies = Replies(mpsc::unbounded_channel().0);
            let connected =
                endpoint.connect(nodes.address(1), Bytes::copy_from_slice(hello), replies, DEADLINE).await;
            let reason = connected.expect_err("the client is refused").to_string();
            if reason.contains(&expected) { Ok(()) } else { Err(reason) }
        })
        .await;
    }
}

#[tokio::test]
async fn a_client_of_a_later_release_with_unknown_fields_and_requests_is_served() {
    let nodes = Nodes::start(1).await;
    let endpoint = endpoint_for(&nodes);
    let (sender, mut replies) = mpsc::unbounded_channel();
    let hello = Bytes::from_static(b"\x08\x060.99.0\x02\x01\x01?\x4d\x03new");
    let connection = endpoint.connect(nodes.address(1), hello, Replies(sender), DEADLINE).await.unwrap();
    let mut call = async |request: &'static [u8]| {
        connection.send(&[Bytes::from_static(request)]).unwrap();
        decode_response(&replies.recv().await.unwrap()).unwrap()
    };

    // The request 7 is of the kind 200, and the request 8 asks for the status.
    let refused = call(b"\x07\xc8ab").await;
    let Err(refusal @ Refusal::Unsupported { .. }) = refused.body else { panic!("{refused:?}") };
    assert_eq!(refused.id, 7);
    assert!(matches!(refusal.into(), raftmap::Error::Unsupported(why) if why.contains(RELEASE)));
    assert!(matches!(call(b"\x08\x05").await.body, Ok(ResponseBody::Status(_))));
}

#[test]
fn a_client_that_a_node_of_an_earlier_release_refuses_names_both_releases_and_the_remedy() {
    let fixture = ServerFixture::new(|_| ());
    let server = fixture.server.addr;
    let options = ConnectOptions { identity: Some(fixture.dir.path().join("eve")) };
    let expected = format!(
        "{server} runs raftmap 0.9.0 or earlier, and this client runs raftmap {RELEASE}, which speaks another protocol: \
         restart all members and clients with raftmap {RELEASE}"
    );

    fixture.block_on(async {
        // As above, a reset may hide the reason.
        eventually("the reason in a query's error", async || {
            let error = raftmap::admin::status(server, &options, DEADLINE).await.unwrap_err().to_string();
            if error.contains(&expected) { Ok(()) } else { Err(error) }
        })
        .await;

        // A call waits for its deadline, because the node may be upgraded meanwhile.
        let clerk = Clerk::connect(&[server], &options).unwrap().with_deadline(Duration::from_millis(200));
        eventually("the reason in a call's error", async || {
            let error = clerk.get("key").await.unwrap_err().to_string();
            if error.contains(&expected) { Ok(()) } else { Err(error) }
        })
        .await;
    });
}
