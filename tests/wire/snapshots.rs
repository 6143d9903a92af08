//! Snapshots beside everything else.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::*;
use support::{DEADLINE, eventually_blocking, free_address, pause_blocking};

use crate::endpoints::*;

/// A timeout that is to fire.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// More than a receiver buffers while its writer is blocked.
const LARGE_SNAPSHOT_BYTES: usize = 8 << 20;

/// The bytes that a receiver kept, and how often a transfer was finished.
#[derive(Default)]
struct ReceiverState {
    bytes: Vec<u8>,
    finished: u32,
    /// The writers that have not been dropped.
    writers: u32,
    /// A writer blocks after each chunk while this is set.
    is_stuck: bool,
    capacity: Option<usize>,
}

struct RecordingWriter(Arc<Mutex<ReceiverState>>);

impl SnapshotWriter for RecordingWriter {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.0.lock().unwrap().bytes.extend_from_slice(&bytes);
        eventually_blocking("the test lets the writer go on", || !self.0.lock().unwrap().is_stuck);
        let kept = self.0.lock().unwrap();
        if kept.capacity.is_some_and(|most| kept.bytes.len() > most) {
            Err("disk full".into())
        } else {
            Ok(())
        }
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        self.0.lock().unwrap().finished += 1;
        Ok(())
    }
}

impl Drop for RecordingWriter {
    fn drop(&mut self) {
        self.0.lock().unwrap().writers -= 1;
    }
}

/// Node 2 accepts whatever node 1 offers, going on from what it has.
fn pair_with_receiver(
    runtime: &tokio::runtime::Runtime,
    kept: ReceiverState,
    change: impl Fn(u64, &mut TransportLimits),
) -> (RunningTransport, RunningTransport, Arc<Mutex<ReceiverState>>) {
    let kept = Arc::new(Mutex::new(kept));
    let (one, two) = connected_pair(runtime, |id, plan| {
        change(id, &mut plan.limits);
        let store = kept.clone();
        plan.snapshot = Box::new(move |offer| {
            assert_eq!((offer.peer, &offer.announcement[..]), (1, &b"index 7"[..]));
            let mut kept = store.lock().unwrap();
            kept.writers += 1;
            Ok(SnapshotAccept {
                offset: kept.bytes.len() as u64,
                writer: Box::new(RecordingWriter(store.clone())),
            })
        });
    });
    (one, two, kept)
}

fn stuck_receiver() -> ReceiverState {
    ReceiverState { is_stuck: true, ..ReceiverState::default() }
}

/// Lets the writer of an interrupted transfer go on. It must be dropped, and not finished.
fn assert_transfer_is_abandoned(kept: &Mutex<ReceiverState>) {
    kept.lock().unwrap().is_stuck = false;
    eventually_blocking("the writer is dropped", || kept.lock().unwrap().writers == 0);
    assert_eq!(kept.lock().unwrap().finished, 0, "broken off is not whole");
}

fn snapshot_body(length: usize) -> Bytes {
    (0..length).map(|i| (i * 31 + i / 251) as u8).collect()
}

/// The sender's reports; a test may end before them.
fn send_snapshot(
    one: &RunningTransport,
    body: &Bytes,
) -> Result<Receiver<SnapshotReport>, SnapshotSendError> {
    let (report, reports) = channel();
    let report = Box::new(move |output| drop(report.send(output)));
    one.peers.send_snapshot(2, "index 7".into(), body.clone(), report).map(|()| reports)
}

/// The last report, and the one before it if there is one.
fn wait_for_transfer_result(
    reports: &Receiver<SnapshotReport>,
) -> (Option<u64>, Result<(), SnapshotSendError>) {
    let mut progress = None;
    loop {
        match reports.recv_timeout(DEADLINE).unwrap() {
            SnapshotReport::Progress { sent } => {
                assert!(progress < Some(sent), "progress goes forward");
                progress = Some(sent);
            }
            SnapshotReport::Ended(result) => {
                assert!(reports.recv().is_err(), "nothing follows the end");
                return (progress, result);
            }
        }
    }
}

#[test]
fn a_snapshot_sent_between_peers_arrives_whole() {
    let runtime = runtime();
    for length in [0, 1, 64 * 1024, 5_000_001] {
        let (one, two, kept) = pair_with_receiver(&runtime, ReceiverState::default(), |_, _| {});
        let body = snapshot_body(length);
        let progress = (length > 0).then_some(length as u64);
        assert_eq!(wait_for_transfer_result(&send_snapshot(&one, &body).unwrap()), (progress, Ok(())));
        let kept = kept.lock().unwrap();
        assert!(kept.bytes == body, "{length} bytes");
        assert_eq!(kept.finished, 1);
        eventually_blocking("both are counted", || {
            (one.peers.stats().snapshots_sent, two.peers.stats().snapshots_received) == (1, 1)
        });
    }
}

#[test]
fn a_resumed_snapshot_transfer_skips_the_bytes_already_received() {
    let runtime = runtime();
    let (one, _two, kept) = pair_with_receiver(&runtime, ReceiverState::default(), |_, _| {});
    let body = snapshot_body(300_000);
    kept.lock().unwrap().bytes = body[..250_000].to_vec();
    assert_eq!(wait_for_transfer_result(&send_snapshot(&one, &body).unwrap()), (Some(300_000), Ok(())));
    assert!(kept.lock().unwrap().bytes == body);
    // More than there is, is a mistake that must not pass for a whole body.
    kept.lock().unwrap().bytes.push(0);
    let refused = wait_for_transfer_result(&send_snapshot(&one, &body).unwrap()).1.unwrap_err();
    assert!(
        matches!(&refused, SnapshotSendError::Refused(why) if why.contains("offset 300001")),
        "{refused}"
    );
}

#[test]
fn a_snapshot_refusal_at_any_step_reaches_the_sender_with_its_reason() {
    let runtime = runtime();
    let (one, _two) = connected_pair(&runtime, |_, _| {});
    let refused = wait_for_transfer_result(&send_snapshot(&one, &snapshot_body(1000)).unwrap()).1;
    assert_eq!(refused, Err(SnapshotSendError::Refused("no snapshots here".into())));

    let (one, two, kept) = pair_with_receiver(
        &runtime,
        ReceiverState { capacity: Some(500_000), ..ReceiverState::default() },
        |_, _| {},
    );
    let refused =
        wait_for_transfer_result(&send_snapshot(&one, &snapshot_body(LARGE_SNAPSHOT_BYTES)).unwrap()).1;
    assert_eq!(refused, Err(SnapshotSendError::Refused("disk full".into())));
    assert_eq!(kept.lock().unwrap().finished, 0);
    // The connection stays open.
    one.peers.send(2, TrafficClass::Urgent, TEST_FRAME_KIND, &["still here".into()]);
    assert_eq!(two.expect_frame().3, "still here");
}

#[test]
fn a_second_concurrent_snapshot_transfer_to_a_peer_is_refused_as_busy() {
    let runtime = runtime();
    let (one, _two, kept) = pair_with_receiver(&runtime, stuck_receiver(), |_, _| {});
    let body = snapshot_body(300_000);
    let first = send_snapshot(&one, &body).unwrap();
    assert_eq!(send_snapshot(&one, &body).unwrap_err(), SnapshotSendError::Busy);
    kept.lock().unwrap().is_stuck = false;
    assert_eq!(wait_for_transfer_result(&first).1, Ok(()));
    kept.lock().unwrap().bytes.clear();
    assert_eq!(wait_for_transfer_result(&send_snapshot(&one, &body).unwrap()).1, Ok(()));
    assert_eq!(kept.lock().unwrap().finished, 2);
    let alone =
        TransportPlan::new(node_identity(&Authority::new().unwrap(), 1), any_port(), &[(2, free_address())])
            .start(&runtime);
    assert_eq!(send_snapshot(&alone, &body).unwrap_err(), SnapshotSendError::NotConnected);
}

#[test]
fn a_stuck_receiver_ends_the_snapshot_transfer() {
    let (runtime, body) = (runtime(), snapshot_body(LARGE_SNAPSHOT_BYTES));
    // The timeout of either side is enough.
    for impatient in [1, 2] {
        let (one, _two, kept) = pair_with_receiver(&runtime, stuck_receiver(), |id, limits| {
            limits.snapshot_stall = if id == impatient { SHORT_TIMEOUT } else { UNREACHABLE_TIMEOUT };
        });
        let ended = wait_for_transfer_result(&send_snapshot(&one, &body).unwrap()).1.unwrap_err();
        assert!(
            matches!(
                (impatient, &ended),
                (1, SnapshotSendError::Stalled(SHORT_TIMEOUT)) | (2, SnapshotSendError::Lost(_))
            ),
            "{ended}"
        );
        assert_transfer_is_abandoned(&kept);
    }
}

#[test]
fn a_lost_connection_ends_the_snapshot_transfer() {
    let runtime = runtime();
    let (one, two, kept) = pair_with_receiver(&runtime, stuck_receiver(), |_, _| {});
    let body = snapshot_body(LARGE_SNAPSHOT_BYTES);
    let reports = send_snapshot(&one, &body).unwrap();
    eventually_blocking("some of it is there", || !kept.lock().unwrap().bytes.is_empty());
    runtime.block_on(two.peers.shutdown());
    assert!(matches!(wait_for_transfer_result(&reports).1, Err(SnapshotSendError::Lost(_))));
    assert_eq!(one.expect_disconnected(), 2);
    assert_transfer_is_abandoned(&kept);
    assert!(body.starts_with(&kept.lock().unwrap().bytes));
}

#[test]
fn a_panic_in_the_snapshot_writer_is_reported() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, plan| plan.snapshot = Box::new(|_| panic!("on purpose")));
    let ended = wait_for_transfer_result(&send_snapshot(&one, &snapshot_body(1000)).unwrap()).1;
    assert!(matches!(ended, Err(SnapshotSendError::Refused(_) | SnapshotSendError::Lost(_))), "{ended:?}");
    assert!(two.dead.recv_timeout(DEADLINE).unwrap().contains("snapshot writer"));
}

/// A file whose second half the disk does not give back any more.
struct HalfUnreadableBody(Bytes);

impl SnapshotBody for HalfUnreadableBody {
    fn length(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        if offset >= self.length() / 2 {
            Err("input/output error".into())
        } else {
            self.0.read(offset, length)
        }
    }
}

#[test]
fn an_unreadable_snapshot_body_ends_only_its_own_transfer() {
    let runtime = runtime();
    let (one, _two, kept) = pair_with_receiver(&runtime, ReceiverState::default(), |_, _| {});
    let (report, reports) = channel();
    let report = Box::new(move |output| drop(report.send(output)));
    one.peers
        .send_streamed_snapshot(
            2,
            "index 7".into(),
            Arc::new(HalfUnreadableBody(snapshot_body(4 << 20))),
            report,
        )
        .unwrap();
    let ended = reports.iter().find_map(|output| match output {
        SnapshotReport::Ended(ended) => Some(ended),
        SnapshotReport::Progress { .. } => None,
    });
    assert_eq!(ended, Some(Err(SnapshotSendError::Lost("input/output error".into()))));
    assert_transfer_is_abandoned(&kept);
    assert!(one.peers.is_connected(2));
}

#[test]
fn verifying_a_snapshot_may_take_longer_than_the_chunk_timeout() {
    let runtime = runtime();
    // The body fits the stream's window, so the sender waits only for the verdict.
    let sent = |verdict| {
        let (one, two, kept) = pair_with_receiver(&runtime, stuck_receiver(), |id, limits| {
            if id == 1 {
                (limits.snapshot_stall, limits.snapshot_verdict) = (SHORT_TIMEOUT, verdict);
            }
        });
        (send_snapshot(&one, &snapshot_body(1_000)).unwrap(), kept, (one, two))
    };
    let (reports, kept, _nodes) = sent(UNREACHABLE_TIMEOUT);
    eventually_blocking("all of it is there", || kept.lock().unwrap().bytes.len() == 1_000);
    pause_blocking(2 * SHORT_TIMEOUT);
    kept.lock().unwrap().is_stuck = false;
    assert_eq!(wait_for_transfer_result(&reports).1, Ok(()));

    let (reports, kept, _nodes) = sent(2 * SHORT_TIMEOUT);
    assert_eq!(wait_for_transfer_result(&reports).1, Err(SnapshotSendError::Stalled(2 * SHORT_TIMEOUT)));
    kept.lock().unwrap().is_stuck = false;
}
