//! Linearizable reads by the clients that members embed, as their Redis listeners do.
//!
//! The key is a counter, so its history is linearizable if no read returns less than a call that ended before it began, nor more
//! than was added by its end.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use raftmap::Clerk;
use support::{Cluster, DEADLINE, SHORT_WAITS, eventually, free_address};

/// The reads that each running member serves after each fault.
const READS_PER_STEP: u64 = 200;

#[derive(Default)]
struct Counter {
    /// The highest value that any call has returned.
    seen: AtomicU64,
    /// The increments that have begun.
    begun: AtomicU64,
    /// By node id.
    reads: [AtomicU64; 5],
    is_over: AtomicBool,
}

impl Counter {
    async fn increment_until_over(&self, clerk: Clerk) {
        while !self.is_over.load(SeqCst) {
            self.begun.fetch_add(1, SeqCst);
            if let Ok(sum) = clerk.add("n", 1).await {
                self.seen.fetch_max(sum as u64, SeqCst);
            }
        }
    }

    fn read_until_over(&self, id: u64, listener: SocketAddr) {
        while !self.is_over.load(SeqCst) {
            let _until_an_error = self.read_on_one_connection(id, listener);
            support::pause_blocking(std::time::Duration::from_millis(10));
        }
    }

    fn read_on_one_connection(&self, id: u64, listener: SocketAddr) -> Option<()> {
        let mut stream = TcpStream::connect(listener).ok()?;
        stream.set_read_timeout(Some(DEADLINE)).ok()?;
        let mut replies = BufReader::new(stream.try_clone().ok()?).lines();
        while !self.is_over.load(SeqCst) {
            let least = self.seen.load(SeqCst);
            stream.write_all(b"GET n\r\n").ok()?;
            let length = replies.next()?.ok()?;
            assert_ne!(length, "$-1", "node {id} has lost the key");
            length.strip_prefix('$')?;
            let value: u64 = replies.next()?.ok()?.parse().ok()?;
            assert!(
                (least..=self.begun.load(SeqCst)).contains(&value),
                "node {id} reads {value} after {least}"
            );
            self.seen.fetch_max(value, SeqCst);
            self.reads[id as usize].fetch_add(1, SeqCst);
        }
        Some(())
    }

    async fn wait_for_calls(&self, ids: &[u64]) {
        let counts = || Vec::from_iter(ids.iter().map(|id| self.reads[*id as usize].load(SeqCst)));
        let (before, seen) = (counts(), self.seen.load(SeqCst));
        let have_read = || counts().iter().zip(&before).all(|(now, before)| *now >= before + READS_PER_STEP);
        eventually("reads and writes", async || have_read() && self.seen.load(SeqCst) > seen + 10).await;
    }
}

async fn wait_for_stamped_reads(cluster: &Cluster) {
    eventually("reads that a stamp confirms", async || {
        let leader = cluster.addresses[&cluster.leader().await];
        let metrics = raftmap::admin::metrics(leader, &cluster.options(), DEADLINE).await;
        metrics.is_ok_and(|metrics| metrics.counters["node_stamped_reads"] >= READS_PER_STEP)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_at_followers_are_linearizable_through_elections_transfers_restarts_and_changes_of_members() {
    let mut cluster = Cluster::prepare(4, &SHORT_WAITS);
    cluster.initial_members = vec![1, 2, 3];
    let listeners = BTreeMap::from([1, 2, 3, 4].map(|id| (id, free_address())));
    let spawn = |cluster: &mut Cluster, id| cluster.spawn_with(id, &["--redis", &listeners[&id].to_string()]);
    for id in [1, 2, 3] {
        spawn(&mut cluster, id);
    }
    cluster.bootstrap();
    let clerk = cluster.clerk();
    clerk.add("n", 0).await.unwrap();
    let as_node = raftmap::ConnectOptions { identity: Some(cluster.dir.path().join("identity-1")) };
    let servers = Vec::from_iter(cluster.addresses.values().copied());
    let operator = Clerk::connect(&servers, &as_node).unwrap().with_deadline(DEADLINE);

    let counter = Arc::new(Counter::default());
    let readers = Vec::from_iter(listeners.clone().into_iter().map(|(id, listener)| {
        let counter = counter.clone();
        std::thread::spawn(move || counter.read_until_over(id, listener))
    }));
    let writer = tokio::spawn({
        let counter = counter.clone();
        async move { counter.increment_until_over(clerk).await }
    });
    let all_but = |absent: u64| Vec::from_iter((1..=3).filter(|id| *id != absent));

    for _ in 0..2 {
        wait_for_stamped_reads(&cluster).await;
        // A leader that wakes up has reads with stamps of its own term and of the next.
        let paused = cluster.leader().await;
        cluster.signal(paused, "STOP");
        counter.wait_for_calls(&all_but(paused)).await;
        cluster.signal(paused, "CONT");
        counter.wait_for_calls(&[1, 2, 3]).await;

        eventually("a transfer", async || operator.transfer_leadership(None).await).await;
        counter.wait_for_calls(&[1, 2, 3]).await;

        let leader = cluster.leader().await;
        for killed in [leader, leader % 3 + 1] {
            cluster.kill(killed);
            counter.wait_for_calls(&all_but(killed)).await;
            spawn(&mut cluster, killed);
            counter.wait_for_calls(&[1, 2, 3]).await;
        }
    }

    spawn(&mut cluster, 4);
    operator.wait_voter(4, DEADLINE).await.unwrap();
    counter.wait_for_calls(&[1, 2, 3, 4]).await;
    eventually("the removal", async || operator.remove_member(2).await).await;
    counter.wait_for_calls(&[1, 3, 4]).await;
    cluster.kill(2);
    eventually("a transfer", async || operator.transfer_leadership(Some(4)).await).await;
    wait_for_stamped_reads(&cluster).await;

    counter.is_over.store(true, SeqCst);
    writer.await.unwrap();
    for reader in readers {
        reader.join().unwrap();
    }
}
