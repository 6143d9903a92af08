//! The first frames of both protocols between members, byte for byte.

use super::*;
use crate::bare::EXTENDED_PEER;

impl World {
    /// A server whose extended hello differs from its plain one.
    fn extended(refusal: Option<&str>) -> Self {
        Self::new(|plan| {
            plan.extended_hello = Some("more".into());
            plan.refuse_hello = refusal.map(Into::into);
        })
    }

    /// Node 1 says hello, and reads so many bytes. `None`: the connection ends before that.
    fn greet(&self, alpn: &[u8], length: usize) -> (Connection, SendStream, Option<Vec<u8>>) {
        let connection = self.knock("n1", alpn);
        self.run(async {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            send.write_all(&frame(HELLO, b"hi")).await.unwrap();
            let mut bytes = vec![0; length];
            let read = recv.read_exact(&mut bytes).await;
            std::mem::forget(recv);
            (connection.clone(), send, read.ok().map(|()| bytes))
        })
    }

    fn agree(&self, send: &mut SendStream) {
        self.run(send.write_all(&frame(HELLO, b""))).unwrap();
    }
}

#[test]
fn an_extended_hello_is_followed_by_a_verdict_that_is_empty_only_on_admission() {
    for (refusal, verdict) in [
        (None, "726d617001010000000000008aa5bf8c"),
        (Some("no"), "726d617001010000020000000d22b24d6e6f"),
        (Some(""), "726d617001010000010000006e33edd920"),
    ] {
        let (world, hello) = (World::extended(refusal), frame(HELLO, b"more"));
        let (connection, mut send, said) = world.greet(EXTENDED_PEER, hello.len() + verdict.len() / 2);
        let said = said.expect("both frames");
        let hex: String = said[hello.len()..].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&said[..hello.len()], &*hex), (&hello[..], verdict));
        world.agree(&mut send);
        match refusal {
            None => assert_eq!(world.server.connected(), (1, "hi".into())),
            Some(words) => {
                assert!(says(&world.end(&connection), words));
                world.server.nothing_for(Duration::from_millis(1));
            }
        }
    }
}

#[test]
fn an_old_peer_gets_the_plain_hello_while_a_new_peer_gets_the_extended_hello() {
    let world = World::extended(None);
    let third = world.dir.path().join("n3");
    issue_node(&world.dir.path().join("ca"), 3, &third).unwrap();
    let new = Plan::new(Identity::load(&third).unwrap(), any_port(), &[(2, world.server.addr)])
        .start(&world.runtime);
    assert_eq!((new.connected(), world.server.connected().0), ((2, "more".into()), 3));
    let connection = world.knock("n1", PEER);
    let (mut send, mut recv) = world.run(connection.open_bi()).unwrap();
    world.run(send.write_all(&frame(HELLO, b"hi"))).unwrap();
    world.agree(&mut send);
    assert_eq!(world.server.connected(), (1, "hi".into()));
    for peer in [1, 3] {
        assert!(world.server.peers.send(peer, Class::Urgent, KIND, &["next".into()]));
    }
    let expected = [frame(HELLO, b"hello from node/2"), frame(KIND, b"next")].concat();
    let mut said = vec![0; expected.len()];
    world.run(recv.read_exact(&mut said)).unwrap();
    assert_eq!((said, new.frame().3), (expected, "next".into()));
}

#[test]
fn a_refused_peer_of_an_old_release_gets_no_hello() {
    let world = World::extended(Some("another cluster"));
    let (connection, _send, said) = world.greet(PEER, 1);
    assert_eq!(said, None);
    assert!(says(&world.end(&connection), "another cluster"));
}

#[test]
fn a_disconnected_peer_receives_the_reason() {
    let world = World::extended(None);
    world.server.peers.disconnect(1, "nothing stands");
    let (connection, mut send, _) = world.greet(EXTENDED_PEER, 1);
    world.agree(&mut send);
    assert_eq!(world.server.connected().0, 1);
    world.server.peers.disconnect(1, "another cluster");
    assert!(says(&world.end(&connection), "another cluster"));
    assert_eq!(world.server.disconnected(), 1);
}
