//! The relay on real sockets: its counters must match the datagrams that arrive.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::relay::{DatagramCounts, LinkFaults, Relay};
use support::{assert_stays_pending, eventually, free_address, within_deadline};
use tokio::net::UdpSocket;

const DATAGRAMS: u32 = 1_000;
/// Datagrams under way at once: more could be lost in buffers that are not the relay's.
const DATAGRAMS_IN_FLIGHT: u32 = 100;

struct RelayedPath {
    source: UdpSocket,
    target: UdpSocket,
    relay: Relay,
}

async fn relayed_path() -> RelayedPath {
    let (source, target) =
        (UdpSocket::bind(free_address()).await.unwrap(), UdpSocket::bind(free_address()).await.unwrap());
    let relay = Relay::bind(free_address(), target.local_addr().unwrap(), 7).await.unwrap();
    RelayedPath { source, target, relay }
}

impl RelayedPath {
    /// Sends numbered datagrams to the target and gives the numbers that arrive, in their order.
    async fn send_forward(&self) -> Vec<u32> {
        send_numbered_datagrams(&self.source, self.relay.address(), &self.target, || self.relay.counts().0)
            .await
    }

    /// The same from the target to the source, by the address under which the target knows it.
    async fn send_backward(&self, source: SocketAddr) -> Vec<u32> {
        send_numbered_datagrams(&self.target, source, &self.source, || self.relay.counts().1).await
    }

    /// How the target knows the source.
    async fn source_address_at_target(&self) -> SocketAddr {
        self.source.send_to(b"hello", self.relay.address()).await.unwrap();
        let mut buffer = [0; 16];
        let (length, from) = within_deadline(self.target.recv_from(&mut buffer)).await.unwrap();
        assert_eq!(&buffer[..length], b"hello");
        from
    }
}

async fn send_numbered_datagrams(
    from: &UdpSocket,
    to: SocketAddr,
    at: &UdpSocket,
    counts: impl Fn() -> DatagramCounts,
) -> Vec<u32> {
    let (before, mut numbers, mut buffer) = (counts(), Vec::new(), [0; 16]);
    for sent in 1..=DATAGRAMS {
        from.send_to(&(sent - 1).to_le_bytes(), to).await.unwrap();
        if !sent.is_multiple_of(DATAGRAMS_IN_FLIGHT) {
            continue;
        }
        // Waits by the relay's counters, and not for silence: a busy machine may pause in the middle.
        let arrived = async || {
            while let Ok((length, _)) = at.try_recv_from(&mut buffer) {
                numbers.push(u32::from_le_bytes(buffer[..length].try_into().unwrap()));
            }
            let now = counts();
            now.came - before.came == u64::from(sent)
                && now.came + now.doubled - now.lost - now.cut == now.went
                && now.went - before.went == numbers.len() as u64
        };
        eventually("all that the relay has passed on", arrived).await;
    }
    numbers
}

fn distinct_count(numbers: &[u32]) -> usize {
    numbers.iter().collect::<BTreeSet<_>>().len()
}

/// How many numbers arrived after a larger one.
fn reordered_count(numbers: &[u32]) -> usize {
    let mut largest = 0;
    let is_late = |number: &&u32| {
        largest = largest.max(**number);
        **number < largest
    };
    numbers.iter().filter(is_late).count()
}

#[tokio::test]
async fn a_relay_without_faults_forwards_in_order_from_one_address_for_each_source() {
    let road = relayed_path().await;
    let known = road.source_address_at_target().await;
    assert_eq!(road.send_forward().await, (0..DATAGRAMS).collect::<Vec<_>>());
    assert_eq!(road.send_backward(known).await, (0..DATAGRAMS).collect::<Vec<_>>());
    assert_eq!(road.source_address_at_target().await, known);
    let (there, back) = road.relay.counts();
    assert_eq!((there.came, there.went, back.came, back.went), (1_002, 1_002, 1_000, 1_000));
}

#[tokio::test]
async fn cutting_one_direction_of_the_relay_leaves_the_other_open() {
    let road = relayed_path().await;
    let known = road.source_address_at_target().await;
    road.relay.set_faults_to_target(LinkFaults::CUT);
    assert_eq!(road.send_forward().await, [0_u32; 0]);
    assert_eq!(road.send_backward(known).await.len(), DATAGRAMS as usize);
    assert_eq!(road.relay.counts().0.cut, u64::from(DATAGRAMS));
    road.relay.set_faults_to_target(LinkFaults::default());
    road.relay.set_faults_from_target(LinkFaults::CUT);
    assert_eq!(road.send_forward().await.len(), DATAGRAMS as usize);
    assert_eq!(road.send_backward(known).await, [0_u32; 0]);
}

#[tokio::test]
async fn the_relay_cuts_off_one_source_and_not_another() {
    let road = relayed_path().await;
    let known = road.source_address_at_target().await;
    let source = road.source.local_addr().unwrap();
    road.relay.set_faults_for_source(source, LinkFaults::CUT, LinkFaults::default());
    assert_eq!(road.relay.faults_for_source(source), (LinkFaults::CUT, LinkFaults::default()));
    assert_eq!(road.send_forward().await, [0_u32; 0]);
    assert_eq!(road.send_backward(known).await.len(), DATAGRAMS as usize);
    let other = RelayedPath { source: UdpSocket::bind(free_address()).await.unwrap(), ..road };
    assert_eq!(other.send_forward().await.len(), DATAGRAMS as usize);
    assert_eq!(other.relay.counts().0.cut, u64::from(DATAGRAMS));
}

#[tokio::test]
async fn datagrams_that_the_relay_drops_do_not_arrive() {
    let road = relayed_path().await;
    road.relay.set_faults_to_target(LinkFaults { lost_per_mille: 100, ..LinkFaults::default() });
    let numbers = road.send_forward().await;
    let lost = road.relay.counts().0.lost;
    assert!((50..150).contains(&lost), "{lost} of {DATAGRAMS}");
    assert_eq!(numbers.len() as u64, u64::from(DATAGRAMS) - lost);
    assert_eq!(reordered_count(&numbers), 0);
}

#[tokio::test]
async fn datagrams_that_the_relay_duplicates_arrive_twice() {
    let road = relayed_path().await;
    road.relay.set_faults_to_target(LinkFaults { doubled_per_mille: 100, ..LinkFaults::default() });
    let numbers = road.send_forward().await;
    let doubled = road.relay.counts().0.doubled;
    assert!((50..150).contains(&doubled), "{doubled} of {DATAGRAMS}");
    assert_eq!(numbers.len() as u64, u64::from(DATAGRAMS) + doubled);
    assert_eq!(distinct_count(&numbers), DATAGRAMS as usize);
}

#[tokio::test]
async fn datagrams_that_the_relay_holds_back_are_reordered() {
    let road = relayed_path().await;
    road.relay.set_faults_to_target(LinkFaults { held_per_mille: 100, ..LinkFaults::default() });
    let numbers = road.send_forward().await;
    let held = road.relay.counts().0.held as usize;
    assert!((50..150).contains(&held), "{held} of {DATAGRAMS}");
    assert!(reordered_count(&numbers) > held / 4, "{} of {held}", reordered_count(&numbers));
    assert_eq!((numbers.len(), distinct_count(&numbers)), (DATAGRAMS as usize, DATAGRAMS as usize));
}

#[tokio::test]
async fn datagrams_that_the_relay_delays_arrive_later_and_in_order() {
    let road = relayed_path().await;
    let delay = Duration::from_millis(50);
    road.relay.set_faults_to_target(LinkFaults { delay, ..LinkFaults::default() });
    let numbers = road.send_forward().await;
    assert_eq!((numbers.len(), reordered_count(&numbers)), (DATAGRAMS as usize, 0));
    road.relay.set_faults_to_target(LinkFaults { delay, jitter: delay, ..LinkFaults::default() });
    assert!(reordered_count(&road.send_forward().await) > 100);
    road.relay
        .set_faults_to_target(LinkFaults { delay: Duration::from_secs(3_600), ..LinkFaults::default() });
    assert_stays_pending(delay, road.source_address_at_target()).await;
}

#[tokio::test]
async fn the_relay_ignores_replies_that_do_not_come_from_its_target() {
    let road = relayed_path().await;
    let known = road.source_address_at_target().await;
    let stranger = UdpSocket::bind(free_address()).await.unwrap();
    stranger.send_to(b"it is me", known).await.unwrap();
    road.target.send_to(b"me", known).await.unwrap();
    let mut buffer = [0; 16];
    let (length, from) = within_deadline(road.source.recv_from(&mut buffer)).await.unwrap();
    assert_eq!((&buffer[..length], from), (&b"me"[..], road.relay.address()));
}

#[tokio::test]
async fn the_relay_stops_when_dropped() {
    let RelayedPath { source, target, relay } = relayed_path().await;
    let address = relay.address();
    drop(relay);
    eventually("its address is free again", async || UdpSocket::bind(address).await).await;
    drop((source, target));
}
