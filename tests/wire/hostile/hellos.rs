//! The first frames of both protocols between members, byte for byte.

use super::*;
use crate::bare::EXTENDED_PEER;

impl ServerFixture {
    /// A server whose extended hello differs from its plain one.
    fn with_extended_hello(refusal: Option<&str>) -> Self {
        Self::new(|plan| {
            plan.extended_hello = Some("more".into());
            plan.refuse_hello = refusal.map(Into::into);
        })
    }

    /// Node 1 says hello, and reads so many bytes. `None`: the connection ends before that.
    fn send_hello_and_read(&self, alpn: &[u8], length: usize) -> (Connection, SendStream, Option<Vec<u8>>) {
        let connection = self.connect_without_hello("n1", alpn);
        self.block_on(async {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            send.write_all(&frame(HELLO, b"hi")).await.unwrap();
            let mut bytes = vec![0; length];
            let read = recv.read_exact(&mut bytes).await;
            std::mem::forget(recv);
            (connection.clone(), send, read.ok().map(|()| bytes))
        })
    }

    fn send_admitting_verdict(&self, send: &mut SendStream) {
        self.block_on(send.write_all(&frame(HELLO, b""))).unwrap();
    }
}

#[test]
fn an_extended_hello_is_followed_by_a_verdict_that_is_empty_only_on_admission() {
    for (refusal, verdict) in [
        (None, "726d617001010000000000008aa5bf8c"),
        (Some("no"), "726d617001010000020000000d22b24d6e6f"),
        (Some(""), "726d617001010000010000006e33edd920"),
    ] {
        let (world, hello) = (ServerFixture::with_extended_hello(refusal), frame(HELLO, b"more"));
        let (connection, mut send, output) =
            world.send_hello_and_read(EXTENDED_PEER, hello.len() + verdict.len() / 2);
        let output = output.expect("both frames");
        let hex: String = output[hello.len()..].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&output[..hello.len()], &*hex), (&hello[..], verdict));
        world.send_admitting_verdict(&mut send);
        match refusal {
            None => assert_eq!(world.server.expect_connected(), (1, "hi".into())),
            Some(message) => {
                assert!(is_close_reason(&world.close_reason(&connection), message));
                world.server.assert_no_event_for(Duration::from_millis(1));
            }
        }
    }
}

#[test]
fn an_old_peer_gets_the_plain_hello_while_a_new_peer_gets_the_extended_hello() {
    let world = ServerFixture::with_extended_hello(None);
    let third = world.dir.path().join("n3");
    issue_node(&world.dir.path().join("ca"), 3, &third).unwrap();
    let new = TransportPlan::new(Identity::load(&third).unwrap(), any_port(), &[(2, world.server.addr)])
        .start(&world.runtime);
    assert_eq!((new.expect_connected(), world.server.expect_connected().0), ((2, "more".into()), 3));
    let connection = world.connect_without_hello("n1", PEER_ALPN);
    let (mut send, mut recv) = world.block_on(connection.open_bi()).unwrap();
    world.block_on(send.write_all(&frame(HELLO, b"hi"))).unwrap();
    world.send_admitting_verdict(&mut send);
    assert_eq!(world.server.expect_connected(), (1, "hi".into()));
    for peer in [1, 3] {
        assert!(world.server.peers.send(peer, TrafficClass::Urgent, TEST_FRAME_KIND, &["next".into()]));
    }
    let expected = [frame(HELLO, b"hello from node/2"), frame(TEST_FRAME_KIND, b"next")].concat();
    let mut output = vec![0; expected.len()];
    world.block_on(recv.read_exact(&mut output)).unwrap();
    assert_eq!((output, new.expect_frame().3), (expected, "next".into()));
}

#[test]
fn a_refused_peer_of_an_old_release_gets_no_hello() {
    let world = ServerFixture::with_extended_hello(Some("another cluster"));
    let (connection, _send, output) = world.send_hello_and_read(PEER_ALPN, 1);
    assert_eq!(output, None);
    assert!(is_close_reason(&world.close_reason(&connection), "another cluster"));
}

#[test]
fn a_disconnected_peer_receives_the_reason() {
    let world = ServerFixture::with_extended_hello(None);
    world.server.peers.disconnect(1, "nothing stands");
    let (connection, mut send, _) = world.send_hello_and_read(EXTENDED_PEER, 1);
    world.send_admitting_verdict(&mut send);
    assert_eq!(world.server.expect_connected().0, 1);
    world.server.peers.disconnect(1, "another cluster");
    assert!(is_close_reason(&world.close_reason(&connection), "another cluster"));
    assert_eq!(world.server.expect_disconnected(), 1);
}
