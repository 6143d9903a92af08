//! Accepts and serves connections, within bounds on their number, their memory and the processor time that they can take.
//!
//! A probe opens a connection and sends one request. So at the limit a new connection evicts an old one, an idle one first, and
//! only a connection's later requests wait in line.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::routes::Site;

const CONNECTIONS_MAX: u64 = 128;
/// Connections get at most this share of the file descriptors. The write-ahead log must never lack one.
const FILES_SHARE: u64 = 16;
/// The listener pauses this long after every [`ACCEPTS_AT_ONCE`] connections.
const ACCEPT_PAUSE: Duration = Duration::from_millis(4);
const ACCEPTS_AT_ONCE: usize = 8;
/// Between two requests that wait in line.
const REQUEST_PAUSE: Duration = Duration::from_millis(1);
/// For a request's head, and so also for an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// What a connection is doing.
#[derive(Default)]
struct Activity {
    has_asked: AtomicBool,
    awaits_response: AtomicBool,
}

pub(super) async fn accept(socket: TcpListener, site: Arc<Site>) {
    let (mut tasks, line) = (JoinSet::new(), Arc::new(Mutex::new(())));
    let mut open = VecDeque::<(AbortHandle, Arc<Activity>)>::new();
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = (files / FILES_SHARE).clamp(2, CONNECTIONS_MAX) as usize;
    loop {
        // The latest connections have had no turn to read their request yet.
        let young = ACCEPTS_AT_ONCE.min(most / 2);
        for _ in 0..young {
            let accepted = socket.accept().await;
            let Ok((stream, _)) =
                accepted.inspect_err(|error| tracing::debug!(%error, "cannot accept for HTTP"))
            else {
                break;
            };
            open.retain(|(task, _)| !task.is_finished());
            if open.len() >= most {
                let is_idle = |(_, activity): &(_, Arc<Activity>)| !activity.awaits_response.load(Relaxed);
                let evicted = open.iter().take(most - young).position(is_idle).unwrap_or(0);
                open.remove(evicted).into_iter().for_each(|(task, _)| task.abort());
            }
            let activity = Arc::new(Activity::default());
            open.push_back((
                tasks.spawn(serve(stream, site.clone(), line.clone(), activity.clone())),
                activity,
            ));
        }
        sleep(ACCEPT_PAUSE).await;
        while tasks.try_join_next().is_some() {}
    }
}

async fn serve(stream: TcpStream, site: Arc<Site>, line: Arc<Mutex<()>>, activity: Arc<Activity>) {
    let (site, line, activity) = (&site, &line, &activity);
    let service = service_fn(|request: hyper::Request<_>| async move {
        if activity.has_asked.swap(true, Relaxed) {
            let _turn = line.lock().await;
            sleep(REQUEST_PAUSE).await;
        }
        activity.awaits_response.store(true, Relaxed);
        let response = site.respond(request.method(), request.uri().path()).await;
        activity.awaits_response.store(false, Relaxed);
        Ok::<_, Infallible>(response)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .half_close(true);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "an HTTP connection failed");
    }
}
