//! Offers of snapshots that break off, or are not what they say.

use super::*;

const SNAPSHOT_OFFER: u8 = 4;
const SNAPSHOT_ACCEPT: u8 = 5;
const SNAPSHOT_REFUSE: u8 = 6;

/// Records only whether `finish` was called.
struct FinishRecorder(Arc<AtomicBool>);

impl SnapshotWriter for FinishRecorder {
    fn chunk(&mut self, _: Bytes) -> Result<(), String> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        self.0.store(true, Ordering::SeqCst);
        Ok(())
    }
}

#[test]
fn a_snapshot_of_another_length_than_announced_is_not_kept() {
    for (sent, expected) in [(99, "1 bytes fewer"), (101, "more bytes"), (100, "")] {
        let finished = Arc::new(AtomicBool::new(false));
        let writer = finished.clone();
        let world = ServerFixture::new(|plan| {
            plan.snapshot = Box::new(move |offer| {
                assert_eq!((offer.length, &offer.announcement[..]), (100, &b"index 7"[..]));
                Ok(SnapshotAccept { offset: 0, writer: Box::new(FinishRecorder(writer.clone())) })
            });
        });
        let connection = world.connect_as_peer();
        let answer = world.block_on(async {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            let offer = [&100_u64.to_le_bytes()[..], b"index 7"].concat();
            send.write_all(&frame(SNAPSHOT_OFFER, &offer)).await.unwrap();
            let mut accepted = [0; 24];
            recv.read_exact(&mut accepted).await.unwrap();
            assert_eq!(accepted[..], frame(SNAPSHOT_ACCEPT, &0_u64.to_le_bytes()));
            send.write_all(&vec![0; sent]).await.unwrap();
            send.finish().unwrap();
            recv.read_to_end(1000).await.unwrap()
        });
        assert!(String::from_utf8_lossy(&answer).contains(expected), "{sent}: {answer:?}");
        assert_eq!(finished.load(Ordering::SeqCst), sent == 100, "{sent} of 100 bytes");
    }
}

/// A sender may give up, so an offer that is cut or stalls costs no connection; but it is counted, however
/// often.
#[test]
fn a_truncated_snapshot_offer_is_counted() {
    let world = ServerFixture::new(|plan| plan.limits.snapshot_stall = SHORT_TIMEOUT);
    let connection = world.connect_as_peer();
    let offer = frame(SNAPSHOT_OFFER, &[&100_u64.to_le_bytes()[..], b"index 7"].concat());
    let refused = || world.server.peers.stats().snapshots_refused;
    world.write_and_finish_stream(&connection, &offer[..20]);
    eventually_blocking("one that is cut", || refused() == 1);
    world.write_on_new_stream(&connection, &offer[..20]);
    eventually_blocking("one that stalls", || refused() == 2);
    world.write_and_finish_stream(&connection, b"");
    eventually_blocking("one that never began", || refused() == 3);
    assert!(connection.close_reason().is_none(), "{:?}", connection.close_reason());
    assert_eq!(world.server.peers.stats().malformed, 0);
}

/// A member sends other bytes in place of a snapshot offer.
#[test]
fn a_malformed_snapshot_offer_closes_the_peer_connection() {
    let offer = frame(SNAPSHOT_OFFER, &[&100_u64.to_le_bytes()[..], b"index 7"].concat());
    let mut flipped = offer.clone();
    flipped[20] ^= 1;
    let mut huge = offer.clone();
    huge[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let cases = [
        ("checksum", flipped),
        ("4294967295 bytes", huge),
        ("offer without a length", frame(SNAPSHOT_OFFER, b"short")),
        ("kind", frame(TEST_FRAME_KIND, b"vote")),
    ];
    for (message, bytes) in cases {
        let world = ServerFixture::new(|_| {});
        let connection = world.connect_as_peer();
        world.write_and_finish_stream(&connection, &bytes);
        let end = world.close_reason(&connection);
        assert!(is_close_reason(&end, message), "{message}: {end}");
        eventually_blocking("it is counted", || world.server.peers.stats().malformed == 1);
    }
}

/// A receiver stops the stream before it gives its reason, and the two may arrive in separate packets.
#[test]
fn a_snapshot_refusal_that_follows_the_stream_stop_still_reaches_the_sender() {
    let world = ServerFixture::new(|_| {});
    let connection = world.connect_as_peer();
    let (report, reports) = std::sync::mpsc::channel();
    let report = Box::new(move |output| {
        if let SnapshotReport::Ended(ended) = output {
            report.send(ended).unwrap();
        }
    });
    world.server.peers.send_snapshot(1, "index 7".into(), vec![0; 4 << 20].into(), report).unwrap();
    world.block_on(async {
        let (mut send, mut recv) = connection.accept_bi().await.unwrap();
        send.write_all(&frame(SNAPSHOT_ACCEPT, &0_u64.to_le_bytes())).await.unwrap();
        recv.read_exact(&mut [0; 1_000]).await.unwrap();
        drop(recv);
        pause(SHORT_TIMEOUT).await;
        let _stopped_or_not = send.write_all(&frame(SNAPSHOT_REFUSE, b"disk full")).await;
    });
    assert_eq!(reports.recv_timeout(DEADLINE).unwrap(), Err(SnapshotSendError::Refused("disk full".into())));
}
