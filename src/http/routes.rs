//! Produces the response for each path of the HTTP listener.
//!
//! The status page's files and `/livez` are answered at once. The other paths ([`NodeRoute`]) must ask the node,
//! through its [`Monitor`]. Their responses are cached for a moment, and concurrent requests share one query. However
//! many clients ask, the node is thus asked only a few times a second.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::absences::Absences;
use super::history::{self, CounterSample, CounterSampleHistory};
use super::lock;
use super::members::{member_rows, own_status_row};
use super::rebinding::may_be_rebound;
use crate::admin::{cluster_status, printable};
use crate::cluster::{Monitor, Readiness};
use crate::{Error, Result, chain};

/// How long a response from the node is reused.
const HTTP_RESPONSE_CACHE_TIME: Duration = Duration::from_millis(250);
/// How long the node may take to answer a query, before the response says that it is unavailable.
const NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The text of the metric `raftmap_ready` up to its value, which is the verdict of `/readyz`.
const READINESS_METRIC_TEXT_PREFIX: &str =
    "# HELP raftmap_ready 1 if this node is ready.\n# TYPE raftmap_ready gauge\nraftmap_ready";

const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON_CONTENT_TYPE: &str = "application/json";
/// Lets the status page load its own script and style and query this listener, but reach no other server.
const CONTENT_SECURITY_POLICY_VALUE: &str =
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:";

/// A response, without the headers that all responses share.
#[derive(Clone, Debug)]
struct HttpReply {
    code: StatusCode,
    content_type: &'static str,
    body: Bytes,
}

impl HttpReply {
    fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { code: StatusCode::OK, content_type, body: body.into() }
    }

    /// Returns a response of one line of plain text, with control characters escaped.
    fn text_line(code: StatusCode, text: impl fmt::Display) -> Self {
        let line = format!("{}\n", printable::escape_controls(&text.to_string()));
        Self { code, content_type: TEXT_CONTENT_TYPE, body: line.into() }
    }

    fn unavailable(why: impl fmt::Display) -> Self {
        Self::text_line(StatusCode::SERVICE_UNAVAILABLE, why)
    }
}

/// The paths whose responses come from the node.
#[derive(Clone, Copy)]
enum NodeRoute {
    /// `/readyz`.
    Readiness,
    /// `/readyz/cluster`.
    ClusterReadiness,
    /// `/metrics`.
    Metrics,
    /// `/status`.
    Status,
    /// `/status/cluster`.
    Cluster,
}

/// The latest response to a route and the time at which it was made, or `None` before the first request.
type CachedResponse = tokio::sync::Mutex<Option<(Instant, HttpReply)>>;
/// A function that returns the application's own metrics.
type MoreMetrics = Arc<dyn Fn() -> String + Send + Sync>;
/// A function that rewrites the advice in a response, so that it names the program's options instead of the library's.
pub(super) type Rewording = fn(&str) -> Cow<'_, str>;

/// The state that all connections of one listener share.
#[derive(Default)]
pub(super) struct HttpState {
    /// The access to the node, or `None` while the node loads.
    pub(super) monitor: Mutex<Option<Monitor>>,
    pub(super) more_metrics: Mutex<Option<MoreMetrics>>,
    /// Applied to every response from the node. With `None`, responses are sent as they are.
    pub(super) rewording: Mutex<Option<Rewording>>,
    /// Recent samples of the node's counters, for the plots of the status page.
    history: Mutex<CounterSampleHistory>,
    /// When each member was last connected to this node.
    absences: Mutex<Absences>,
    /// The latest response to each [`NodeRoute`], indexed by the variant. While one request asks the node, the other
    /// requests for that route wait for this lock.
    latest: [Arc<CachedResponse>; 5],
}

impl HttpState {
    /// Returns the response to a request.
    pub(super) async fn respond(self: &Arc<Self>, request: Request<()>) -> Response<Full<Bytes>> {
        let method = request.method();
        let members = self.monitor().map(|monitor| monitor.published_members()).unwrap_or_default();
        let HttpReply { code, content_type, body } = match request.uri().path() {
            _ if may_be_rebound(&request, &members) => HttpReply::text_line(
                StatusCode::FORBIDDEN,
                "this host name could be a web page's: use the node's IP address, or its name in the list of members",
            ),
            _ if method != Method::GET && method != Method::HEAD => {
                HttpReply::text_line(StatusCode::METHOD_NOT_ALLOWED, "this listener is read only: use GET")
            }
            "/" => HttpReply::ok("text/html; charset=utf-8", include_str!("page/index.html")),
            "/page.css" => HttpReply::ok("text/css; charset=utf-8", include_str!("page/page.css")),
            "/page.js" => HttpReply::ok("text/javascript; charset=utf-8", include_str!("page/page.js")),
            "/livez" if self.monitor().is_some_and(|monitor| monitor.has_stopped()) => {
                HttpReply::unavailable(Error::Stopped)
            }
            "/livez" => HttpReply::text_line(StatusCode::OK, "live"),
            "/readyz" => self.cached_reply(NodeRoute::Readiness).await,
            "/readyz/cluster" => self.cached_reply(NodeRoute::ClusterReadiness).await,
            "/metrics" => self.cached_reply(NodeRoute::Metrics).await,
            "/status" => self.cached_reply(NodeRoute::Status).await,
            "/status/cluster" => self.cached_reply(NodeRoute::Cluster).await,
            _ => HttpReply::text_line(
                StatusCode::NOT_FOUND,
                "no such path: try /, /livez, /readyz, /metrics or /status",
            ),
        };

        let mut response = Response::new(Full::new(body));
        *response.status_mut() = code;
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::ALLOW, "GET, HEAD"),
            (header::CACHE_CONTROL, "no-store"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY_VALUE),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }

    fn monitor(&self) -> Option<Monitor> {
        lock(&self.monitor).clone()
    }

    /// Returns the response for a route that needs the node: from the cache if that is fresh, or else from a new query.
    async fn cached_reply(self: &Arc<Self>, route: NodeRoute) -> HttpReply {
        let Some(monitor) = self.monitor() else {
            return HttpReply::unavailable("the node is loading its data directory");
        };

        let mut latest = self.latest[route as usize].clone().lock_owned().await;
        if let Some((made_at, reply)) = &*latest
            && made_at.elapsed() < HTTP_RESPONSE_CACHE_TIME
        {
            return reply.clone();
        }

        // Query in a task of its own, which holds the lock. If the query ended with this connection, a client that
        // disconnects early would make the next request start over.
        let state = self.clone();
        let monitor = monitor.with_deadline(Duration::MAX);
        let refreshed = tokio::spawn(async move {
            let reply = match timeout(NODE_QUERY_TIMEOUT, state.query_node(route, &monitor)).await {
                Ok(reply) => reply.unwrap_or_else(|error| HttpReply::unavailable(chain(&error))),
                Err(_) => HttpReply::unavailable("the node does not respond: its disk may hang"),
            };
            let reply = state.reword(reply);
            *latest = Some((Instant::now(), reply.clone()));
            reply
        });
        refreshed.await.unwrap_or_else(HttpReply::unavailable)
    }

    /// Applies the program's rewording, if there is one, to the body of a response.
    fn reword(&self, reply: HttpReply) -> HttpReply {
        let Some(reword) = *lock(&self.rewording) else { return reply };
        let Ok(text) = std::str::from_utf8(&reply.body) else { return reply };
        let body = Bytes::from(reword(text).into_owned());
        HttpReply { body, ..reply }
    }

    /// Asks the node, and builds the response for a route.
    async fn query_node(&self, route: NodeRoute, monitor: &Monitor) -> Result<HttpReply> {
        match route {
            NodeRoute::Readiness => monitor.readiness().await.map(readiness_reply),
            NodeRoute::ClusterReadiness => monitor.cluster_readiness().await.map(readiness_reply),
            NodeRoute::Metrics => self.metrics_reply(monitor).await,
            NodeRoute::Status => own_status_reply(monitor).await,
            NodeRoute::Cluster => self.cluster_status_reply(monitor).await,
        }
    }

    /// Builds `/metrics`: the node's metrics, its readiness, and then the application's own metrics.
    async fn metrics_reply(&self, monitor: &Monitor) -> Result<HttpReply> {
        let is_ready = monitor.readiness().await.is_ok_and(|verdict| verdict.is_ready());
        let node_metrics = monitor.metrics_text().await?;
        let mut text = format!("{node_metrics}{READINESS_METRIC_TEXT_PREFIX} {}\n", u8::from(is_ready));

        // The function is cloned, so that the application's code runs without the lock.
        let more_metrics = lock(&self.more_metrics).clone();
        if let Some(more_metrics) = more_metrics {
            text.push_str(&more_metrics());
        }
        Ok(HttpReply::ok(METRICS_CONTENT_TYPE, text))
    }

    /// Builds `/status/cluster`: the status of all members, and this node's history for the plots.
    async fn cluster_status_reply(&self, monitor: &Monitor) -> Result<HttpReply> {
        let ((own_id, rows), verdict) = tokio::try_join!(member_rows(monitor), monitor.readiness())?;
        let mut object = cluster_status::status_json(&rows);
        object["node"] = own_id.into();
        object["history"] = lock(&self.history).to_json();

        for node in object["nodes"].as_array_mut().into_iter().flatten() {
            lock(&self.absences).add_to_json(node);
        }
        Ok(status_reply(object, &verdict))
    }

    /// Samples the node's counters and connections for ever, whether or not anyone has the status page open.
    pub(super) async fn sample_periodically(self: Arc<Self>) {
        loop {
            sleep(history::COUNTER_SAMPLE_INTERVAL).await;
            if let Some(monitor) = self.monitor()
                && let Some(sample) = CounterSample::take(&monitor).await
            {
                lock(&self.history).add(sample);
                lock(&self.absences).record_connections(monitor.connections());
            }
        }
    }
}

/// Returns `verdict` with a status code that a probe understands.
fn readiness_reply(verdict: Readiness) -> HttpReply {
    let code = if verdict.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    HttpReply::text_line(code, verdict)
}

/// Builds `/status`: this node's entry of a status report.
async fn own_status_reply(monitor: &Monitor) -> Result<HttpReply> {
    let verdict = monitor.readiness().await?;
    let row = own_status_row(monitor).await?;
    let object = cluster_status::status_json(&[row])["nodes"][0].take();
    Ok(status_reply(object, &verdict))
}

/// Adds the node's readiness to a status object, and returns the object as a JSON response.
fn status_reply(mut object: Value, verdict: &Readiness) -> HttpReply {
    let why_not_ready = if verdict.is_ready() { None } else { Some(verdict.to_string()) };
    cluster_status::add_readiness(&mut object, why_not_ready);
    HttpReply::ok(JSON_CONTENT_TYPE, format!("{}\n", printable::escape_controls(&object.to_string())))
}

impl fmt::Debug for HttpState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Site")
    }
}
