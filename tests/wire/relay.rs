//! The relay on real sockets: its counters must match the datagrams that arrive.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::relay::{Counts, Relay, Weather};
use support::{eventually, finishes, free_address, stays_pending};
use tokio::net::UdpSocket;

const COUNT: u32 = 1_000;
/// Datagrams under way at once: more could be lost in buffers that are not the relay's.
const BATCH: u32 = 100;

struct Road {
    source: UdpSocket,
    target: UdpSocket,
    relay: Relay,
}

async fn road() -> Road {
    let (source, target) =
        (UdpSocket::bind(free_address()).await.unwrap(), UdpSocket::bind(free_address()).await.unwrap());
    let relay = Relay::bind(free_address(), target.local_addr().unwrap(), 7).await.unwrap();
    Road { source, target, relay }
}

impl Road {
    /// Sends numbered datagrams to the target and gives the numbers that arrive, in their order.
    async fn there(&self) -> Vec<u32> {
        numbers(&self.source, self.relay.address(), &self.target, || self.relay.counts().0).await
    }

    /// The same from the target to the source, by the address under which the target knows it.
    async fn back(&self, source: SocketAddr) -> Vec<u32> {
        numbers(&self.target, source, &self.source, || self.relay.counts().1).await
    }

    /// How the target knows the source.
    async fn greet(&self) -> SocketAddr {
        self.source.send_to(b"hello", self.relay.address()).await.unwrap();
        let mut buffer = [0; 16];
        let (length, from) = finishes(self.target.recv_from(&mut buffer)).await.unwrap();
        assert_eq!(&buffer[..length], b"hello");
        from
    }
}

async fn numbers(from: &UdpSocket, to: SocketAddr, at: &UdpSocket, counts: impl Fn() -> Counts) -> Vec<u32> {
    let (before, mut numbers, mut buffer) = (counts(), Vec::new(), [0; 16]);
    for sent in 1..=COUNT {
        from.send_to(&(sent - 1).to_le_bytes(), to).await.unwrap();
        if !sent.is_multiple_of(BATCH) {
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

fn distinct(numbers: &[u32]) -> usize {
    numbers.iter().collect::<BTreeSet<_>>().len()
}

/// How many numbers arrived after a larger one.
fn overtaken(numbers: &[u32]) -> usize {
    let mut largest = 0;
    let is_late = |number: &&u32| {
        largest = largest.max(**number);
        **number < largest
    };
    numbers.iter().filter(is_late).count()
}

#[tokio::test]
async fn a_relay_without_faults_forwards_in_order_from_one_address_for_each_source() {
    let road = road().await;
    let known = road.greet().await;
    assert_eq!(road.there().await, (0..COUNT).collect::<Vec<_>>());
    assert_eq!(road.back(known).await, (0..COUNT).collect::<Vec<_>>());
    assert_eq!(road.greet().await, known);
    let (there, back) = road.relay.counts();
    assert_eq!((there.came, there.went, back.came, back.went), (1_002, 1_002, 1_000, 1_000));
}

#[tokio::test]
async fn cutting_one_direction_of_the_relay_leaves_the_other_open() {
    let road = road().await;
    let known = road.greet().await;
    road.relay.set_there(Weather::CUT);
    assert_eq!(road.there().await, [0_u32; 0]);
    assert_eq!(road.back(known).await.len(), COUNT as usize);
    assert_eq!(road.relay.counts().0.cut, u64::from(COUNT));
    road.relay.set_there(Weather::default());
    road.relay.set_back(Weather::CUT);
    assert_eq!(road.there().await.len(), COUNT as usize);
    assert_eq!(road.back(known).await, [0_u32; 0]);
}

#[tokio::test]
async fn the_relay_cuts_off_one_source_and_not_another() {
    let road = road().await;
    let known = road.greet().await;
    let source = road.source.local_addr().unwrap();
    road.relay.set_apart(source, Weather::CUT, Weather::default());
    assert_eq!(road.relay.weather_of(source), (Weather::CUT, Weather::default()));
    assert_eq!(road.there().await, [0_u32; 0]);
    assert_eq!(road.back(known).await.len(), COUNT as usize);
    let other = Road { source: UdpSocket::bind(free_address()).await.unwrap(), ..road };
    assert_eq!(other.there().await.len(), COUNT as usize);
    assert_eq!(other.relay.counts().0.cut, u64::from(COUNT));
}

#[tokio::test]
async fn datagrams_that_the_relay_drops_do_not_arrive() {
    let road = road().await;
    road.relay.set_there(Weather { lost_per_mille: 100, ..Weather::default() });
    let numbers = road.there().await;
    let lost = road.relay.counts().0.lost;
    assert!((50..150).contains(&lost), "{lost} of {COUNT}");
    assert_eq!(numbers.len() as u64, u64::from(COUNT) - lost);
    assert_eq!(overtaken(&numbers), 0);
}

#[tokio::test]
async fn datagrams_that_the_relay_duplicates_arrive_twice() {
    let road = road().await;
    road.relay.set_there(Weather { doubled_per_mille: 100, ..Weather::default() });
    let numbers = road.there().await;
    let doubled = road.relay.counts().0.doubled;
    assert!((50..150).contains(&doubled), "{doubled} of {COUNT}");
    assert_eq!(numbers.len() as u64, u64::from(COUNT) + doubled);
    assert_eq!(distinct(&numbers), COUNT as usize);
}

#[tokio::test]
async fn datagrams_that_the_relay_holds_back_are_reordered() {
    let road = road().await;
    road.relay.set_there(Weather { held_per_mille: 100, ..Weather::default() });
    let numbers = road.there().await;
    let held = road.relay.counts().0.held as usize;
    assert!((50..150).contains(&held), "{held} of {COUNT}");
    assert!(overtaken(&numbers) > held / 4, "{} of {held}", overtaken(&numbers));
    assert_eq!((numbers.len(), distinct(&numbers)), (COUNT as usize, COUNT as usize));
}

#[tokio::test]
async fn datagrams_that_the_relay_delays_arrive_later_and_in_order() {
    let road = road().await;
    let delay = Duration::from_millis(50);
    road.relay.set_there(Weather { delay, ..Weather::default() });
    let numbers = road.there().await;
    assert_eq!((numbers.len(), overtaken(&numbers)), (COUNT as usize, 0));
    road.relay.set_there(Weather { delay, jitter: delay, ..Weather::default() });
    assert!(overtaken(&road.there().await) > 100);
    road.relay.set_there(Weather { delay: Duration::from_secs(3_600), ..Weather::default() });
    stays_pending(delay, road.greet()).await;
}

#[tokio::test]
async fn the_relay_ignores_replies_that_do_not_come_from_its_target() {
    let road = road().await;
    let known = road.greet().await;
    let stranger = UdpSocket::bind(free_address()).await.unwrap();
    stranger.send_to(b"it is me", known).await.unwrap();
    road.target.send_to(b"me", known).await.unwrap();
    let mut buffer = [0; 16];
    let (length, from) = finishes(road.source.recv_from(&mut buffer)).await.unwrap();
    assert_eq!((&buffer[..length], from), (&b"me"[..], road.relay.address()));
}

#[tokio::test]
async fn the_relay_stops_when_dropped() {
    let Road { source, target, relay } = road().await;
    let address = relay.address();
    drop(relay);
    eventually("its address is free again", async || UdpSocket::bind(address).await).await;
    drop((source, target));
}
