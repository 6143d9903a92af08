//! Accepts and serves connections, within bounds on their number, their memory and the processor time that they can take.
//!
//! At the limit a new connection evicts the oldest, so idle or slow clients cannot lock out a probe.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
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
/// After each accepted connection. Under a flood of them, each still lives for half a second.
const ACCEPT_PAUSE: Duration = Duration::from_millis(4);
/// Between two requests of all connections together, which wait in line.
const REQUEST_PAUSE: Duration = Duration::from_millis(1);
/// For a request's head, and so also for an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
const BUFFER_BYTES_MAX: usize = 32 << 10;

pub(super) async fn accept(socket: TcpListener, site: Arc<Site>) {
    let (mut tasks, mut open, line) =
        (JoinSet::new(), VecDeque::<AbortHandle>::new(), Arc::new(Mutex::new(())));
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = (files / FILES_SHARE).clamp(2, CONNECTIONS_MAX) as usize;
    loop {
        match socket.accept().await {
            Ok((stream, _)) => open.push_back(tasks.spawn(serve(stream, site.clone(), line.clone()))),
            Err(error) => tracing::debug!(%error, "cannot accept an HTTP connection"),
        }
        while tasks.try_join_next().is_some() {}
        open.retain(|task| !task.is_finished());
        open.drain(..open.len().saturating_sub(most)).for_each(|oldest| oldest.abort());
        sleep(ACCEPT_PAUSE).await;
    }
}

async fn serve(stream: TcpStream, site: Arc<Site>, line: Arc<Mutex<()>>) {
    let service = service_fn(|request: hyper::Request<_>| {
        let (site, line) = (site.clone(), line.clone());
        async move {
            let turn = line.lock().await;
            sleep(REQUEST_PAUSE).await;
            drop(turn);
            Ok::<_, Infallible>(site.respond(request.method(), request.uri().path()).await)
        }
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
