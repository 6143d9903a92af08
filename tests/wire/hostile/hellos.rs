//! The first frames between members, byte for byte.

use super::*;

impl ServerFixture {
    /// A server that says "more", and refuses every hello if there is a `refusal`.
    fn with_verdict(refusal: Option<&str>) -> Self {
        Self::new(|plan| {
            plan.hello = "more".into();
            plan.refuse_hello = refusal.map(Into::into);
        })
    }

    /// Node 1 says hello, and reads so many bytes. `None`: the connection ends before that.
    fn send_hello_and_read(&self, length: usize) -> (Connection, SendStream, Option<Vec<u8>>) {
        let connection = self.connect_without_hello("n1", PEER_ALPN);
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
fn a_hello_is_followed_by_a_verdict_that_is_empty_only_on_admission() {
    for (refusal, verdict) in [
        (None, "726d617001010000000000008aa5bf8c"),
        (Some("no"), "726d617001010000020000000d22b24d6e6f"),
        (Some(""), "726d617001010000010000006e33edd920"),
    ] {
        let (world, hello) = (ServerFixture::with_verdict(refusal), frame(HELLO, b"more"));
        let (connection, mut send, output) = world.send_hello_and_read(hello.len() + verdict.len() / 2);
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
fn a_disconnected_peer_receives_the_reason() {
    let world = ServerFixture::with_verdict(None);
    world.server.peers.disconnect(1, "nothing stands");
    let (connection, mut send, _) = world.send_hello_and_read(1);
    world.send_admitting_verdict(&mut send);
    assert_eq!(world.server.expect_connected().0, 1);
    world.server.peers.disconnect(1, "another cluster");
    assert!(is_close_reason(&world.close_reason(&connection), "another cluster"));
    assert_eq!(world.server.expect_disconnected(), 1);
}
