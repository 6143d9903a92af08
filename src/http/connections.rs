//! Accepts and serves HTTP connections, within bounds on their number, their memory and the processor time that they
//! can take.
//!
//! The listener has no authentication, yet no client may keep a health probe from being answered. A probe opens a
//! connection and sends one request, so two rules favour exactly that:
//!
//! - At the limit on connections, a new connection is not refused. It evicts an old one, preferably an idle one.
//! - The first request of a connection is answered at once. All later requests wait in one line, which limits their
//!   rate.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raftmap_process::ParentOnly;
use raftmap_process::runtime::boxed;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::routes::HttpState;

/// The most connections at once, if the limit on open files is high enough.
const HTTP_CONNECTIONS_MAX: u64 = 128;
/// Connections get at most the limit on open files divided by this number, because the write-ahead log must never lack
/// a descriptor.
const OPEN_FILES_DIVISOR: u64 = 16;
/// The pause after each batch of accepted connections. This limits their rate to 2,000 a second.
const PAUSE_BETWEEN_ACCEPT_BATCHES: Duration = Duration::from_millis(4);
/// The most connections that are accepted in one batch.
const HTTP_ACCEPTS_BETWEEN_PAUSES: usize = 8;
/// The pause for each request that waits in line. This limits such requests to 1,000 a second.
const PAUSE_BETWEEN_HTTP_REQUESTS: Duration = Duration::from_millis(1);
/// How long a connection may take to send a request's head. This also closes an idle connection.
const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest request head. A longer head gets the status 431.
const HTTP_HEADER_BYTES_MAX: usize = 32 << 10;
/// The most header fields in a request. A request with more gets the status 431.
const HTTP_HEADER_FIELDS_MAX: usize = 100;

/// What a connection is doing, shared between its task and the loop that may evict it.
#[derive(Default)]
struct ConnectionActivity {
    /// Whether the connection has sent its first request.
    has_asked: AtomicBool,
    /// Whether a response is being prepared. Otherwise the connection counts as idle, even while it waits in line.
    awaits_response: AtomicBool,
}

/// A connection that may have to be evicted.
struct OpenConnection {
    /// Closes the connection, by aborting its task.
    task: AbortHandle,
    activity: Arc<ConnectionActivity>,
}

/// Accepts connections for ever, and serves each in a task of its own.
pub(super) async fn accept_connections(socket: ParentOnly<TcpListener>, state: Arc<HttpState>) {
    let mut tasks = JoinSet::new();
    let queue = Arc::new(Mutex::new(()));
    // The open connections, oldest first.
    let mut open = VecDeque::<OpenConnection>::new();

    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let connections_max = (files / OPEN_FILES_DIVISOR).clamp(2, HTTP_CONNECTIONS_MAX) as usize;
    let batch_size = HTTP_ACCEPTS_BETWEEN_PAUSES.min(connections_max / 2);

    loop {
        for _ in 0..batch_size {
            let accepted = ParentOnly::open_async(async { Ok(socket.accept().await?.0) }).await;
            let stream = match accepted {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept for HTTP");
                    break;
                }
            };

            open.retain(|connection| !connection.task.is_finished());
            if open.len() >= connections_max {
                // Spare the newest batch. Its connections look idle only because they have not read their request yet.
                evict_one(&mut open, connections_max - batch_size);
            }

            let activity = Arc::new(ConnectionActivity::default());
            let task =
                tasks.spawn(boxed(serve_connection(stream, state.clone(), queue.clone(), activity.clone())));
            open.push_back(OpenConnection { task, activity });
        }

        sleep(PAUSE_BETWEEN_ACCEPT_BATCHES).await;
        while tasks.try_join_next().is_some() {}
    }
}

/// Closes the oldest idle connection among the first `candidates` of `open`, or the oldest connection if none is idle.
fn evict_one(open: &mut VecDeque<OpenConnection>, candidates: usize) {
    let oldest_idle = open
        .iter()
        .take(candidates)
        .position(|connection| !connection.activity.awaits_response.load(Relaxed));
    if let Some(evicted) = open.remove(oldest_idle.unwrap_or(0)) {
        evicted.task.abort();
    }
}

/// Serves the requests of one connection. `queue` is the line in which all connections' later requests wait.
async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    state: Arc<HttpState>,
    queue: Arc<Mutex<()>>,
    activity: Arc<ConnectionActivity>,
) {
    let state = &state;
    let queue = &queue;
    let activity = &activity;

    let service = service_fn(|request: hyper::Request<_>| async move {
        let has_asked_before = activity.has_asked.swap(true, Relaxed);
        if has_asked_before {
            let _first_in_line = queue.lock().await;
            sleep(PAUSE_BETWEEN_HTTP_REQUESTS).await;
        }

        activity.awaits_response.store(true, Relaxed);
        let response = state.respond(request.map(drop)).await;
        activity.awaits_response.store(false, Relaxed);
        Ok::<_, Infallible>(response)
    });

    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP_HEADER_TIMEOUT)
        .max_header_size(HTTP_HEADER_BYTES_MAX)
        .max_headers(HTTP_HEADER_FIELDS_MAX)
        .max_buf_size(HTTP_HEADER_BYTES_MAX)
        .half_close(true);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "an HTTP connection failed");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::Instant;

    use super::*;

    const GET: &str = "GET /livez HTTP/1.1\r\n";

    /// Sends the parts a second apart. Returns the status codes, and how long the listener kept the connection.
    async fn send_slowly(parts: Vec<String>) -> (Vec<String>, Duration) {
        let (client, server) = duplex(1 << 20);
        let begun = Instant::now();
        let (mut reader, mut writer) = tokio::io::split(client);
        let mut text = String::new();
        tokio::spawn(serve_connection(server, Arc::default(), Arc::default(), Arc::default()));
        tokio::spawn(async move {
            for part in parts {
                let _closed = writer.write_all(part.as_bytes()).await;
                sleep(Duration::from_secs(1)).await;
            }
        });
        reader.read_to_string(&mut text).await.unwrap();
        (text.split("HTTP/1.1 ").skip(1).map(|response| response[..3].into()).collect(), begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_request_head_one_byte_over_the_limit_gets_status_431() {
        for (bytes, code) in [(32_768, "200"), (32_769, "431"), (40_000, "431"), (200_000, "431")] {
            let head = format!("{GET}a: {}\r\n\r\n", "b".repeat(bytes - GET.len() - 7));
            for first in [bytes, 10, 30_000] {
                let (first, rest) = head.split_at(first);
                assert_eq!(
                    send_slowly(vec![first.into(), rest.into()]).await.0,
                    [code],
                    "{bytes}, {}",
                    first.len()
                );
            }
        }
        for (fields, code) in [(100, "200"), (101, "431")] {
            assert_eq!(send_slowly(vec![format!("{GET}{}\r\n", "a: b\r\n".repeat(fields))]).await.0, [code]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_status_page_is_refused_under_a_foreign_name() {
        let get = |host| format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n");
        assert_eq!(send_slowly(vec![get("page.example"), get("localhost")]).await.0, ["403", "200"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_or_trickling_http_connection_is_closed_after_the_timeout() {
        let trickle = |first: String| [vec![first], vec!["b".into(); 100]].concat();
        let body = format!("{GET}content-length: 1000000\r\n\r\n");
        for parts in [vec![], vec![format!("{GET}\r\n")], trickle(format!("{GET}a: ")), trickle(body)] {
            let first = parts.first().cloned();
            assert!(send_slowly(parts).await.1.as_secs() <= 20, "{first:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pipelined_http_requests_are_limited_to_a_thousand_a_second() {
        let requests = format!("{GET}\r\n").repeat(500) + GET + "connection: close\r\n\r\n";
        let (codes, took) = send_slowly(vec![requests]).await;
        assert!(codes.len() == 501 && took >= Duration::from_millis(500), "{} in {took:?}", codes.len());
    }
}
