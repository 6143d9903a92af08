//! Reaches a server by its host name. Every client, query and probe does that here.
//!
//! A name may have several addresses, of which only some lead anywhere: a machine has an IPv4 and an IPv6 address, and
//! its node listens on one. A dead address gives no sign, so trying them in turn would spend a whole timeout on it.
//! [`reach_by_name`] instead begins the next attempt after a short delay, and takes the first that succeeds (RFC 8305).

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use raftmap_process::runtime::lookup_host;

use crate::wire::members::Address;

/// The maximum number of addresses that are tried for one host name.
const ADDRESSES_PER_HOST_MAX: usize = 4;

/// The time from the attempt at one address to the attempt at the next.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);

/// How long a DNS lookup may take. The resolver waits 5 s for each name server that is down, and tries up to three, twice each.
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a name has led to no server.
#[derive(Debug)]
pub(crate) enum Unreached<E> {
    /// The name has no address at present. The text names it, and gives the reason.
    Unresolved(String),
    /// The attempts at all addresses have failed, in this order. The list is never empty.
    Failed(Vec<E>),
}

/// Returns the addresses of `name`, which are at least one. The error is a text that names `name`.
pub(crate) async fn resolve(name: &Address) -> Result<Vec<SocketAddr>, String> {
    let why = match tokio::time::timeout(DNS_LOOKUP_TIMEOUT, lookup_host(name.as_str())).await {
        Ok(Ok(addresses)) => match Vec::from_iter(addresses) {
            addresses if addresses.is_empty() => "it has no address".into(),
            addresses => return Ok(addresses),
        },
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no answer from the name service".into(),
    };
    Err(format!("{name} cannot be resolved: {why}"))
}

/// Resolves `name`, and returns the result of the first `attempt` that succeeds. The other attempts are dropped.
pub(crate) async fn reach_by_name<T, E, F: Future<Output = Result<T, E>>>(
    name: &Address,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, Unreached<E>> {
    let addresses = resolve(name).await.map_err(Unreached::Unresolved)?;
    reach_any(&addresses, attempt).await.map_err(Unreached::Failed)
}

/// Returns the result of the first `attempt` that succeeds, or else all errors in the order of their arrival.
pub(crate) async fn reach_any<T, E, F: Future<Output = Result<T, E>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, Vec<E>> {
    let mut running = Vec::new();
    for (position, address) in (0..).zip(addresses.iter().take(ADDRESSES_PER_HOST_MAX)) {
        let attempt = attempt(*address);
        running.push(Box::pin(async move {
            if position > 0 {
                tokio::time::sleep(NEXT_ADDRESS_DELAY * position).await;
            }
            attempt.await
        }));
    }

    let mut errors = Vec::new();
    poll_fn(|context| {
        let mut at = 0;
        while let Some(attempt) = running.get_mut(at) {
            match attempt.as_mut().poll(context) {
                Poll::Ready(Ok(reached)) => return Poll::Ready(Ok(reached)),
                Poll::Ready(Err(error)) => {
                    errors.push(error);
                    drop(running.remove(at));
                }
                Poll::Pending => at += 1,
            }
        }
        if running.is_empty() { Poll::Ready(Err(std::mem::take(&mut errors))) } else { Poll::Pending }
    })
    .await
}

#[cfg(test)]
mod tests {
    use raftmap_process::runtime::order_for_dialling;
    use tokio::time::{Instant, sleep};

    use super::*;

    fn sockets(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn the_first_addresses_of_a_name_are_of_both_families() {
        let found = sockets(&[
            "[fd00::1]:1",
            "[fd00::2]:1",
            "[fd00::1]:1",
            "[fd00::3]:1",
            "10.0.0.2:1",
            "10.0.0.1:1",
        ]);
        let ordered = sockets(&["10.0.0.2:1", "[fd00::1]:1", "10.0.0.1:1", "[fd00::2]:1", "[fd00::3]:1"]);
        assert_eq!(order_for_dialling(found), ordered);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_delays_the_next_one_only_briefly() {
        let addresses = sockets(&["10.0.0.1:1", "[fd00::1]:1"]);
        let silent_on_ipv4 = async |address: SocketAddr| {
            if address.is_ipv6() {
                return Ok(address);
            }
            sleep(Duration::from_secs(5)).await;
            Err(address)
        };

        let began = Instant::now();
        assert_eq!(reach_any(&addresses, silent_on_ipv4).await, Ok(addresses[1]));
        assert_eq!(began.elapsed(), NEXT_ADDRESS_DELAY);
        assert_eq!(reach_any(&addresses, async |address| Err::<(), _>(address)).await, Err(addresses));
    }
}
