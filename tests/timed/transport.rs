//! Bounds on the transport's times, mostly with its default limits. The suite `wire` has the outcomes.

#[path = "../wire/world.rs"]
#[allow(dead_code, reason = "the suite `wire` uses the rest")]
mod world;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap_net::relay::{LinkFaults, Relay};
use raftmap_net::*;
use support::{DEADLINE, free_address};
use tokio::runtime::Runtime;

use self::world::ServerFixture;
use crate::bare::{self, CLIENT_ALPN, HELLO, REPLY, REQUEST, frame};
use crate::endpoints::{self, *};

/// Fails the test unless `step` takes from `least` to `most` milliseconds.
#[track_caller]
fn assert_duration_between<T>((least, most): (u128, u128), step: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let outcome = step();
    assert!((least..most).contains(&began.elapsed().as_millis()), "it took {:?}", began.elapsed());
    outcome
}

/// A node with the default limits.
fn plan_with_default_limits(
    identity: Identity,
    listen: SocketAddr,
    peers: &[(u64, SocketAddr)],
) -> TransportPlan {
    TransportPlan { limits: TransportLimits::default(), ..TransportPlan::new(identity, listen, peers) }
}

fn pair_with_default_limits(runtime: &Runtime) -> (RunningTransport, RunningTransport) {
    connected_pair(runtime, |_, plan| plan.limits = TransportLimits::default())
}

#[test]
fn a_restarted_peer_is_noticed_and_reconnected_within_a_second() {
    let authority = Authority::new().unwrap();
    let identities = [node_identity(&authority, 1), node_identity(&authority, 2)];
    // Whichever side is lost: the one that dials, and the one that is dialled.
    for lost in [0, 1] {
        let addrs = [free_address(), free_address()];
        let plan = |i: usize| {
            plan_with_default_limits(identities[i].clone(), addrs[i], &[(2 - i as u64, addrs[1 - i])])
        };
        let (home, doomed, peer) = (runtime(), runtime(), lost as u64 + 1);
        let (stays, goes) = (plan(1 - lost).start(&home), plan(lost).start(&doomed));
        stays.expect_connected();
        goes.expect_connected();
        // As after SIGKILL: the socket is gone, and no connection is closed.
        drop((doomed, goes));
        assert_duration_between((0, 1_000), || {
            let back = plan(lost).start(&home);
            // As a leader's heartbeat.
            stays.peers.send(peer, TrafficClass::Urgent, TEST_FRAME_KIND, &[vec![0; 64].into()]);
            assert_eq!((stays.expect_disconnected(), stays.expect_connected().0), (peer, peer));
            back.expect_connected();
        });
    }
}

#[test]
fn a_client_notices_a_restarted_node_within_a_second() {
    let (home, doomed, authority) = (runtime(), runtime(), Authority::new().unwrap());
    let (addr, identity) = (free_address(), node_identity(&authority, 1));
    let old = plan_with_default_limits(identity.clone(), addr, &[]).start(&doomed);
    let (connection, received) = connect(&home, client_identity(&authority, "alice"), addr).unwrap();
    drop((doomed, old));
    let _new = plan_with_default_limits(identity, addr, &[]).start(&home);
    let _closed_or_not = connection.send(&[vec![0; 100].into()]);
    assert!(matches!(
        assert_duration_between((0, 1_000), || received.recv_timeout(DEADLINE)),
        Ok(ClientEvent::Closed(_))
    ));
}

#[test]
fn a_silent_peer_is_disconnected_within_seconds() {
    let (authority, home, doomed) = (Authority::new().unwrap(), runtime(), runtime());
    let two = plan_with_default_limits(node_identity(&authority, 2), free_address(), &[]).start(&doomed);
    let one =
        plan_with_default_limits(node_identity(&authority, 1), free_address(), &[(2, two.addr)]).start(&home);
    one.expect_connected();
    drop(doomed);
    assert_duration_between((500, 4_000), || one.expect_disconnected());
}

/// Only keep-alives and their acknowledgements.
#[test]
fn an_idle_link_stays_open_and_costs_few_datagrams() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = plan_with_default_limits(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    let relay = runtime.block_on(Relay::bind(any_port(), two.addr, 7)).unwrap();
    let one = plan_with_default_limits(node_identity(&authority, 1), free_address(), &[(2, relay.address())])
        .start(&runtime);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    // Until the connection has found out how long a datagram may be.
    sleep(Duration::from_secs(1));
    let (before, time) = (relay.counts(), Duration::from_secs(3));
    sleep(time);
    let after = relay.counts();
    let most = time.div_duration_f32(TransportLimits::default().keep_alive) as u64 * 2;
    for (before, after) in [(before.0, after.0), (before.1, after.1)] {
        assert!(after.came > before.came && after.came <= before.came + most, "{before:?} {after:?}");
    }
    one.assert_no_event_for(Duration::ZERO);
    two.assert_no_event_for(Duration::ZERO);
}

#[test]
fn a_shutdown_takes_effect_at_once() {
    let runtime = runtime();
    let (one, two) = pair_with_default_limits(&runtime);
    assert_duration_between((0, 1_100), || {
        assert_duration_between((0, 900), || runtime.block_on(two.peers.shutdown()));
        one.expect_disconnected();
    });
}

#[test]
fn two_processes_of_one_node_replace_each_other_at_once_and_then_slow_down() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = plan_with_default_limits(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    let start = || {
        plan_with_default_limits(node_identity(&authority, 1), free_address(), &[(2, two.addr)])
            .start(&runtime)
    };
    let _old = start();
    two.expect_connected();
    let _new =
        assert_duration_between((0, 500), || (start(), two.expect_disconnected(), two.expect_connected()));
    two.rivals.recv_timeout(DEADLINE).unwrap();
    let (before, time) = (two.peers.stats().peer_replaced, Duration::from_secs(2));
    sleep(time);
    let replaced = two.peers.stats().peer_replaced - before;
    assert!(replaced < 20, "{replaced} connections replaced within {time:?}");
    assert!(two.rivals.try_recv().is_err(), "said once a minute");
}

#[test]
fn the_node_with_the_larger_id_dials_after_a_second() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = plan_with_default_limits(node_identity(&authority, 1), free_address(), &[(2, free_address())])
        .start(&runtime);
    let two = plan_with_default_limits(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    assert_duration_between((1_000, 3_000), || {
        two.peers.set([(1, vec![one.addr.to_string().into()])].into());
        assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    });
    // The smaller id need not dial any more.
    one.assert_no_event_for(Duration::from_secs(2));
}

/// A starting member must meet a restored cluster, or the other process of its data directory, before its first election.
#[test]
fn a_node_that_seeks_peers_dials_a_smaller_id_at_once() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two] = [1, 2].map(|id| {
        plan_with_default_limits(node_identity(&authority, id), free_address(), &[]).start(&runtime)
    });
    two.node.seeks_peers.store(true, Ordering::Relaxed);
    let started = Instant::now();
    two.peers.set([(1, vec![one.addr.to_string().into()])].into());
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    one.peers.disconnect(2, "once more");
    assert_eq!((one.expect_disconnected(), two.expect_disconnected()), (2, 1));
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
}

#[test]
fn a_new_address_is_dialled_at_once() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = plan_with_default_limits(node_identity(&authority, 1), free_address(), &[(2, free_address())])
        .start(&runtime);
    let two = plan_with_default_limits(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    one.assert_no_event_for(Duration::from_secs(1));
    one.peers.set([(2, vec![two.addr.to_string().into()])].into());
    assert_duration_between((0, 400), || one.expect_connected());
}

#[test]
fn sending_to_a_full_queue_does_not_wait() {
    let runtime = runtime();
    let ((one, _two), payload) = (pair_with_default_limits(&runtime), [Bytes::from(vec![1; 256 << 10])]);
    let queued = assert_duration_between((0, 2_000), || {
        (0..400).filter(|_| one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, &payload)).count()
    });
    assert!(queued < 400, "100 MiB do not fit");
}

#[test]
fn silent_clients_are_closed_within_seconds() {
    let world = ServerFixture::new(|plan| {
        plan.limits = TransportLimits { handshakes: 8, ..TransportLimits::default() }
    });
    assert_duration_between((0, 3_000), || {
        for connection in Vec::from_iter((0..8).map(|_| world.connect_without_hello("eve", CLIENT_ALPN))) {
            let end = world.close_reason(&connection);
            assert!(bare::is_close_reason(&end, "no hello in time"), "{end}");
        }
    });
}

#[test]
fn a_slow_request_that_keeps_making_progress_is_answered() {
    let world = ServerFixture::new(|plan| {
        plan.limits.request_patience = Duration::from_millis(500);
        plan.limits.request_pace = 1_000;
    });
    let (connection, hello, request) = (
        world.connect_without_hello("eve", CLIENT_ALPN),
        frame(HELLO, b"hi"),
        frame(REQUEST, &[b'x'; 3_000]),
    );
    world.block_on(async {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        for part in [&hello[..], &request].concat().chunks(700) {
            send.write_all(part).await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        recv.read_exact(&mut vec![0; hello.len() + request.len()]).await.unwrap();
        // Silence between two requests is allowed.
        tokio::time::sleep(Duration::from_millis(700)).await;
    });
    assert_eq!(connection.close_reason(), None);
}

/// A large request gets a window of its length: 64 KiB a round trip would take half as long again as it has.
#[test]
fn a_large_request_crosses_a_high_latency_link_in_time() {
    let world = ServerFixture::new(|plan| {
        plan.limits.request_patience = Duration::from_secs(4);
        plan.limits.request_pace = plan.limits.request_frame;
    });
    let request = [b"hold".as_slice(), &vec![b'x'; TransportLimits::default().request_frame - 4]].concat();
    let asked = [frame(HELLO, b"hi"), frame(REQUEST, &request), frame(REQUEST, b"who am i")].concat();
    let config = bare::quic_config(world.tls_config(world.credentials_of("eve"), CLIENT_ALPN));
    let answer = world.runtime.block_on(async {
        let road = Relay::bind(any_port(), world.server.addr, 1).await.unwrap();
        let connection = bare::connect_raw(&world.endpoint, config, road.address()).await.unwrap();
        let long = LinkFaults { delay: Duration::from_millis(120), ..LinkFaults::default() };
        road.set_faults_to_target(long);
        road.set_faults_from_target(long);
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let mut answers = vec![0; frame(HELLO, b"hi").len() + frame(REPLY, b"client/eve").len()];
        let sent = async { send.write_all(&asked).await.map_err(|error| error.to_string()) };
        let read = async { recv.read_exact(&mut answers).await.map_err(|error| error.to_string()) };
        tokio::try_join!(sent, read).map(|_| answers)
    });
    let answer =
        answer.unwrap_or_else(|end| panic!("{end}; slow: {}", world.server.peers.stats().slow_senders));
    assert!(answer.ends_with(&frame(REPLY, b"client/eve")), "{answer:?}");
}

/// At 64 KiB a round trip, each direction would take more than twelve seconds.
#[test]
fn many_small_requests_and_their_replies_cross_a_high_latency_link_in_time() {
    let world = ServerFixture::new(|_| {});
    let requests = frame(REQUEST, &[b'x'; 4_096]).repeat(1_024);
    let asked = [frame(HELLO, b"hi"), requests].concat();
    let config = bare::quic_config(world.tls_config(world.credentials_of("eve"), CLIENT_ALPN));
    assert_duration_between((0, 7_000), || {
        world.block_on(async {
            let road = Relay::bind(any_port(), world.server.addr, 1).await.unwrap();
            let connection = bare::connect_raw(&world.endpoint, config, road.address()).await.unwrap();
            let long = LinkFaults { delay: Duration::from_millis(100), ..LinkFaults::default() };
            road.set_faults_to_target(long);
            road.set_faults_from_target(long);
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            let mut echoed = vec![0; asked.len()];
            let (sent, read) = tokio::join!(send.write_all(&asked), recv.read_exact(&mut echoed));
            assert_eq!((sent, read), (Ok(()), Ok(())));
        });
    });
}

#[tokio::test]
async fn the_relay_delays_a_datagram_by_at_least_the_configured_delay() {
    let (socket, delay) = (tokio::net::UdpSocket::bind(any_port()).await.unwrap(), Duration::from_millis(50));
    let relay = Relay::bind(any_port(), socket.local_addr().unwrap(), 7).await.unwrap();
    relay.set_faults_to_target(LinkFaults { delay, ..LinkFaults::default() });
    let began = Instant::now();
    socket.send_to(b"hello", relay.address()).await.unwrap();
    support::within_deadline(socket.recv_from(&mut [0; 16])).await.unwrap();
    assert!(began.elapsed() >= delay, "{:?}", began.elapsed());
}

/// A receiver's disk. It takes so long for each chunk and for the verdict, and counts the bytes.
#[derive(Clone, Default)]
struct SlowReceiver {
    chunk_delay: Duration,
    verify_delay: Duration,
    bytes: Arc<AtomicUsize>,
}

impl SlowReceiver {
    fn accept_callback(&self) -> SnapshotAcceptor {
        let disk = self.clone();
        Box::new(move |_| Ok(SnapshotAccept { offset: 0, writer: Box::new(disk.clone()) }))
    }

    /// Two nodes with this disk.
    fn pair(&self, runtime: &Runtime, snapshot_stall: Duration) -> (RunningTransport, RunningTransport) {
        connected_pair(runtime, |_, plan| {
            (plan.limits, plan.snapshot) =
                (TransportLimits { snapshot_stall, ..TransportLimits::default() }, self.accept_callback());
        })
    }
}

impl SnapshotWriter for SlowReceiver {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        sleep(self.chunk_delay);
        self.bytes.fetch_add(bytes.len(), Ordering::SeqCst);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        sleep(self.verify_delay);
        Ok(())
    }
}

const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a transfer of so many bytes to node 2. The channel gets its end.
fn send_snapshot(one: &RunningTransport, length: usize) -> Receiver<Result<(), SnapshotSendError>> {
    send_body(one, Bytes::from(vec![0; length]))
}

fn send_body(
    one: &RunningTransport,
    body: impl SnapshotBody + 'static,
) -> Receiver<Result<(), SnapshotSendError>> {
    let (report, end) = channel();
    let report = Box::new(move |output| {
        if let SnapshotReport::Ended(ended) = output {
            let _test_is_over = report.send(ended);
        }
    });
    one.peers.send_streamed_snapshot(2, Bytes::new(), Arc::new(body), report).unwrap();
    end
}

/// How long an urgent frame takes.
fn urgent_frame_latency(one: &RunningTransport, two: &RunningTransport) -> Duration {
    let sent = Instant::now();
    one.peers.send(2, TrafficClass::Urgent, TEST_FRAME_KIND, &["heartbeat".into()]);
    while two.expect_frame().1 != TrafficClass::Urgent {}
    sent.elapsed()
}

#[test]
fn a_stuck_receiver_ends_the_snapshot_transfer_within_seconds() {
    let runtime = runtime();
    let (one, _two) = SlowReceiver { chunk_delay: Duration::from_millis(2_500), ..SlowReceiver::default() }
        .pair(&runtime, SNAPSHOT_STALL_TIMEOUT);
    assert_duration_between((0, 5_000), || send_snapshot(&one, 20_000_000).recv_timeout(DEADLINE).unwrap())
        .unwrap_err();
}

/// In `wire` only the sender has a short timeout.
#[test]
fn a_snapshot_receiver_allows_more_time_for_verification_than_for_a_chunk() {
    let runtime = runtime();
    let (one, _two) = SlowReceiver { verify_delay: 2 * SNAPSHOT_STALL_TIMEOUT, ..SlowReceiver::default() }
        .pair(&runtime, SNAPSHOT_STALL_TIMEOUT);
    assert_eq!(send_snapshot(&one, 1_000).recv_timeout(DEADLINE).unwrap(), Ok(()));
}

#[test]
fn urgent_frames_overtake_a_snapshot_and_a_full_queue_of_log_frames() {
    let (runtime, disk, length) = (runtime(), SlowReceiver::default(), 100_000_000);
    let (one, two) = disk.pair(&runtime, SNAPSHOT_STALL_TIMEOUT);
    let end = send_snapshot(&one, length);
    let (mut slowest, mut during) = (Duration::ZERO, 0);
    for _ in 0..100 {
        one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, &[Bytes::from(vec![0; 100_000])]);
        slowest = slowest.max(urgent_frame_latency(&one, &two));
        during += u32::from(disk.bytes.load(Ordering::SeqCst) < length);
        sleep(Duration::from_millis(2));
    }
    assert!(during > 10, "only {during} heartbeats went beside the snapshot");
    assert!(slowest < Duration::from_millis(250), "a heartbeat took {slowest:?}");
    assert_eq!(end.recv_timeout(DEADLINE).unwrap(), Ok(()));
}

#[test]
fn urgent_frames_overtake_a_snapshot_on_a_slow_link() {
    let (runtime, authority, disk, length) =
        (runtime(), Authority::new().unwrap(), SlowReceiver::default(), 40_000_000);
    let two = TransportPlan {
        snapshot: disk.accept_callback(),
        ..plan_with_default_limits(node_identity(&authority, 2), free_address(), &[])
    }
    .start(&runtime);
    let one = plan_with_default_limits(
        node_identity(&authority, 1),
        any_port(),
        &[(2, slow_link(two.addr, 4_000_000))],
    )
    .start(&runtime);
    one.expect_connected();
    two.expect_connected();
    let _end = send_snapshot(&one, length);
    let mut slowest = Duration::ZERO;
    for _ in 0..30 {
        slowest = slowest.max(urgent_frame_latency(&one, &two));
        sleep(Duration::from_millis(50));
    }
    let arrived = disk.bytes.load(Ordering::SeqCst);
    assert!((1_000_000..length).contains(&arrived), "the snapshot is not under way: {arrived} bytes");
    assert!(slowest < Duration::from_millis(500), "a heartbeat took {slowest:?}");
}

/// A body on a disk that reads 5 MiB a second.
struct SlowBody(Bytes);

impl SnapshotBody for SlowBody {
    fn length(&self) -> u64 {
        self.0.length()
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        sleep(Duration::from_secs(length as u64) / (5 << 20));
        self.0.read(offset, length)
    }
}

/// The sender's disk is the narrowest place here, so that the log, which does not pass it, shows whose pace it keeps.
#[test]
fn log_frames_keep_the_pace_of_a_long_snapshot_before_them() {
    let runtime = runtime();
    let (one, two) = SlowReceiver::default().pair(&runtime, UNREACHABLE_TIMEOUT);
    let body = SlowBody(vec![0; 40 << 20].into());
    assert_eq!(send_body(&one, body).recv_timeout(DEADLINE).unwrap(), Ok(()));
    let sent = Instant::now();
    let frame = Bytes::from(vec![7; 1 << 20]);
    let send = || one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, std::slice::from_ref(&frame));
    // A window as a leader's: each frame that arrives makes room for another, and none may be dropped.
    for _ in 0..10 {
        send();
    }
    for arrived in 1..=20 {
        assert!(two.expect_frame().3 == frame);
        if arrived <= 10 {
            send();
        }
    }
    assert!(sent.elapsed() > Duration::from_millis(1_500), "20 MiB in {:?}", sent.elapsed());
}

/// An address that forwards to `to` at a limited rate, and back without a limit.
fn slow_link(to: SocketAddr, bytes_per_second: u32) -> SocketAddr {
    let near = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).unwrap();
    // A short queue at the link's entry, as in a switch. Excess datagrams are dropped.
    near.set_recv_buffer_size(64 << 10).unwrap();
    near.bind(&any_port().into()).unwrap();
    let near = Arc::new(std::net::UdpSocket::from(near));
    let far = Arc::new(std::net::UdpSocket::bind(any_port()).unwrap());
    let addr = near.local_addr().unwrap();
    let dialler = Arc::new(Mutex::new(addr));
    let (back_near, back_far, back_dialler) = (near.clone(), far.clone(), dialler.clone());
    std::thread::spawn(move || {
        let mut packet = [0; 1 << 16];
        while let Ok((length, from)) = near.recv_from(&mut packet) {
            *dialler.lock().unwrap() = from;
            sleep(Duration::from_secs(1) * length as u32 / bytes_per_second);
            let _ = far.send_to(&packet[..length], to);
        }
    });
    std::thread::spawn(move || {
        let mut packet = [0; 1 << 16];
        while let Ok((length, _)) = back_far.recv_from(&mut packet) {
            let to = *back_dialler.lock().unwrap();
            let _ = back_near.send_to(&packet[..length], to);
        }
    });
    addr
}
