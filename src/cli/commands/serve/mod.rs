//! `raftmap serve`: runs a node until a signal or a fatal error stops it.
//!
//! The node itself is the library's [`Node`]. This module is the process around it:
//!
//! 1. Turn the flags into settings (`args`), catch the stop signals, and start the HTTP listener, which can then answer
//!    health probes during a slow start.
//! 2. Start the node, which recovers its data directory, and then the Redis listener.
//! 3. While the node runs, report when it is ready, keep systemd informed, and reload renewed certificates.
//! 4. On a stop signal, shut the node down within two seconds.
//!
//! A node stops by itself if it learns that its data directory is *stale*: an old copy, or one that has lost
//! acknowledged writes. It leaves a mark in the directory, and its next start rebuilds the directory from the other
//! members. In that case the process does not exit, but returns to step 2.

mod args;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raftmap::cluster::{Fault, StopReason};
use raftmap::errors::StartError;
use raftmap::net::listen::ListenAddress;
use raftmap::net::{IdentityError, RenewError};
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, Node, NodeOptions, http, redis};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::args::warn_of_small_sizes;
use crate::cli::args::standalone;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::SERVE_LISTENING_MESSAGE;
use crate::cli::terminal::wording::with_flag_names;
use crate::cli::terminal::{output, signals, stderr, systemd};

pub(in crate::cli) use self::args::{LogFormat, ServeArgs, serve_environment_variables};

/// Timeout of a graceful shutdown. The help promises two seconds, which also cover stopping the runtime and flushing stderr.
const NODE_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to wait for a leader before logging a warning. The node then keeps waiting.
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two waits for readiness. It prevents a busy loop, because a stopping node fails each wait
/// immediately, for as long as its disk I/O takes.
const READY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Polling interval for renewed certificate files.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// A limit of open files that suffices for a node with all its Redis connections.
const OPEN_FILES_WANTED: u64 = 8_192;

/// Raises the soft limit of open files to [`OPEN_FILES_WANTED`], as far as the hard limit allows. Shells and systemd
/// set it to 1,024, and leave it to a server to take more.
fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(OPEN_FILES_WANTED, |maximum| maximum.min(OPEN_FILES_WANTED));
    if current.is_some_and(|current| current < wanted) {
        // A failure is harmless: the Redis listener reads the actual limit.
        let _refused = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// Runs a node until it is asked to stop, or stops by itself.
pub(crate) async fn run(mut args: ServeArgs) -> CliCommandResult {
    let exit_with_stdin = args.exit_with_stdin;
    let disk_quota = args.disk_quota;
    let is_standalone = args.id.is_none();
    raise_file_limit();

    args.widen_loopback_name();
    let config = args.node_config()?;
    let redis = args.redis_options()?;
    let http = args.http.clone().map(ListenAddress::into_socket);
    let options = args.options(config.clone())?;
    warn_of_small_sizes(&config);

    // The node checks its own address, but other machines may also write through the Redis listener.
    if let Some(redis) = &redis {
        options.check_storage_for(redis.address).map_err(to_failure)?;
    }

    let id = config.id;
    let listen = config.listen;
    let startup_hint = is_standalone.then(|| standalone::standalone_startup_hint(&config));

    // Catch the signals before anything is opened, so that an early signal is not missed.
    let stop_signal = signals::ignore_reload_signals().and_then(|()| signals::stop_signal_future());
    let stop_signal = stop_signal.map_err(|error| CliFailure::not_done(chain(&error)))?;
    let mut stop_signal = std::pin::pin!(stop_signal);

    if is_standalone {
        standalone::check_address_is_free(&config).await?;
    }
    let report = |message: &str| output::print_note(&format!("raftmap: node {id} {message}"));
    let http = serve_http(http, report).await?;

    // Each iteration starts the node once. The loop repeats only if the node stops for a reason that a restart mends.
    loop {
        // Until the node has started, the HTTP listener reports that it is loading.
        if let Some(http) = http.as_ref() {
            http.show(None);
        }
        let node = tokio::select! {
            node = start_node(options.clone(), disk_quota) => node.map_err(to_failure)?,
            // Loading a large log and map is slow, and safe to abandon: no request has been answered yet.
            signal = &mut stop_signal => {
                report(&format!("stops at {signal}, before it served"));
                return Ok(CliExitCode::Done);
            }
        };
        if let Some(http) = http.as_ref() {
            http.show(Some(node.monitor()));
        }

        // The Redis listener runs until it is dropped.
        let _listener = match serve_redis(&node, redis.as_ref(), report).await {
            Ok(listener) => listener,
            Err(failure) => return shut_down_node(node, report).await.and(Err(failure)),
        };
        report(&format!("{SERVE_LISTENING_MESSAGE} {listen}"));
        for message in startup_hint.iter().flatten() {
            output::print_note(message);
        }

        // The wait for readiness times out only if the node makes no progress.
        let ready = async || {
            retry_while_progressing(
                async || node.monitor().wait_node_ready(NODE_READY_TIMEOUT).await,
                async || catch_up_progress(&node).await,
            )
            .await
        };

        // Serve until the node stops by itself, or is told to. The last three branches are background work, and never
        // finish.
        let why = tokio::select! {
            fault = node.stop_reason() => {
                if is_mended_by_restart(fault.as_ref(), &config.dir) && let Some(fault) = &fault {
                    report(&format!("starts again: {fault}"));
                    continue;
                }
                return Err(node_stop_failure(fault));
            }
            signal = &mut stop_signal => signal,
            () = signals::wait_for_stdin_eof(), if exit_with_stdin => "the end of its parent",
            never = report_when_ready(id, ready) => match never {},
            never = systemd::report_status_to_systemd(node.monitor()) => match never {},
            never = reload_identity_forever(async || node.reload_identity().await, report) => match never {},
        };

        report(&format!("stops at {why}"));
        systemd::notify_systemd_of_stopping();
        return shut_down_node(node, report).await;
    }
}

/// Starts the HTTP listener for probes, metrics and the status page. Returns `None` if there is no `address`.
async fn serve_http(
    address: Option<SocketAddr>,
    report: impl Fn(&str),
) -> Result<Option<http::Listener>, CliFailure> {
    let Some(address) = address else { return Ok(None) };
    let unbound = |error| {
        CliFailure::not_done(format!("cannot listen for HTTP on {address}: {error}; choose another --http"))
    };
    let listener = http::listen(address).await.map_err(unbound)?;

    // The library knows nothing of this process's flags or its stderr, so add both to what the listener shows.
    listener.reword_with(with_flag_names);
    listener.append_metrics(|| {
        let name = "raftmap_log_lines_dropped_total";
        let dropped = stderr::dropped_stderr_lines();
        format!("# HELP {name} Log lines that standard error did not take in time.\n# TYPE {name} counter\n{name} {dropped}\n")
    });

    report(&format!("serves its status at http://{}", listener.address()));
    Ok(Some(listener))
}

/// Starts the Redis listener for a node's `clerk`. Returns `None` if there are no `options`.
async fn serve_redis(
    clerk: &Clerk,
    options: Option<&redis::Options>,
    report: impl Fn(&str),
) -> Result<Option<redis::Listener>, CliFailure> {
    let Some(options) = options else { return Ok(None) };
    let listener = redis::listen(clerk, options).await.map_err(|error| match error {
        redis::ListenError::Bind { .. } => CliFailure::not_done(chain(&error)),
        _ => CliFailure::usage(chain(&error)),
    })?;
    report(&format!("speaks the Redis protocol on {}", listener.address()));
    Ok(Some(listener))
}

/// Returns whether a node that stopped for `reason` will recover if it is started again on `dir`.
fn is_mended_by_restart(reason: Option<&StopReason>, dir: &Path) -> bool {
    // `init` founds the cluster on another restored node. After a restart this one joins it.
    if matches!(reason, Some(StopReason::GaveWay(_))) {
        return true;
    }

    // A restart rebuilds a stale data directory, but only if the mark is on disk. If the mark could not be written, as
    // on a full disk, the node would stop for the same reason again.
    raftmap::storage::forgot::read_stale_marker_reason(&OsFs, dir).is_ok_and(|message| message.is_some())
}

/// Shuts `node` down, but waits no longer than [`NODE_SHUTDOWN_TIMEOUT`]. Returns the process's exit code.
async fn shut_down_node(node: Node, report: impl Fn(&str)) -> CliCommandResult {
    match tokio::time::timeout(NODE_SHUTDOWN_TIMEOUT, node.shutdown()).await {
        Ok(Ok(())) => Ok(CliExitCode::Done),
        Ok(Err(fault @ (Fault::Thread(_) | Fault::Network(_)))) => {
            Err(CliFailure::not_done(format!("the node stopped: {fault}")))
        }
        Ok(Err(fault)) => Err(CliFailure::new(CliExitCode::Storage, format!("the node stopped: {fault}"))),
        Err(_) => {
            // Acknowledged writes are durable, so exiting here is as safe as SIGKILL.
            report(&format!("did not shut down within {NODE_SHUTDOWN_TIMEOUT:?}: exiting anyway"));
            Ok(CliExitCode::Done)
        }
    }
}

/// Starts the node. With a `disk_quota`, it runs on a file system that reports a full disk at that many bytes.
async fn start_node(options: NodeOptions, disk_quota: Option<u64>) -> Result<Node, StartError> {
    match disk_quota {
        Some(bytes) => Node::start_with_disk_quota(options, bytes).await,
        None => Node::start(options).await,
    }
}

/// Repeats the wait `ready` after a timeout, as long as the value of `catch_up_progress` keeps changing. A node that is
/// still catching up should not report a missing quorum.
async fn retry_while_progressing<T: PartialEq>(
    ready: impl AsyncFn() -> raftmap::Result<()>,
    catch_up_progress: impl AsyncFn() -> T,
) -> raftmap::Result<()> {
    loop {
        let before = catch_up_progress().await;
        match ready().await {
            Err(raftmap::Error::NoAnswer { .. } | raftmap::Error::NotReady { .. })
                if catch_up_progress().await != before => {}
            ended => return ended,
        }
    }
}

/// Returns a value that changes while the node catches up: the snapshot bytes that it has received, and its applied
/// index. Returns `None` if the node does not answer.
async fn catch_up_progress(node: &Node) -> Option<impl PartialEq + use<>> {
    let filled = node.metrics().await.ok()?.counters.get("node_filled_bytes_now").copied();
    Some((filled, node.node_status().await.ok()?.applied))
}

/// Calls `ready` until it succeeds, and reports that the node is ready. Never returns.
async fn report_when_ready(
    id: u64,
    ready: impl AsyncFn() -> raftmap::Result<()>,
) -> std::convert::Infallible {
    while let Err(error) = ready().await {
        match error {
            raftmap::Error::NotReady { .. } => tracing::info!(node = id, "not ready yet: {error}"),
            _ => tracing::warn!(node = id, %error, "not ready yet"),
        }
        tokio::time::sleep(READY_RETRY_DELAY).await;
    }

    output::print_note(&format!("raftmap: node {id} is ready"));
    std::future::pending().await
}

/// Reloads the certificate whenever its files change, and never returns. `reload` returns whether it has loaded new
/// files. A repeated error is reported only once.
async fn reload_identity_forever(
    reload: impl AsyncFn() -> Result<bool, IdentityError>,
    report: impl Fn(&str),
) -> std::convert::Infallible {
    let mut reported = None;
    loop {
        tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;

        let failure = match reload().await {
            Ok(renewed) => {
                if renewed {
                    report("has loaded a new certificate and uses it from now on");
                }
                None
            }
            Err(error) if waits_for_members(&error) => {
                Some(format!("waits for other members, and then goes on by itself: {}", chain(&error)))
            }
            Err(error) => Some(format!(
                "keeps its current certificate until the new files are valid: {}",
                chain(&error)
            )),
        };

        if let Some(why) = failure.as_ref()
            && failure != reported
        {
            report(why);
        }
        reported = failure;
    }
}

/// Returns whether `error` means only that a CA rotation must wait: the new files are valid, but part of them cannot be
/// used until other members have theirs.
fn waits_for_members(error: &IdentityError) -> bool {
    let IdentityError::Io { source, .. } = error else { return false };
    let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(RenewError::Strangers(_) | RenewError::Refused(_)))
}

/// Gives a failed start its exit code, as `serve --help` lists them.
fn to_failure(error: StartError) -> CliFailure {
    let message = chain(&error);
    match error {
        error if error.is_storage() => CliFailure::new(CliExitCode::Storage, message),
        StartError::Network(_) | StartError::NotReady(_) => CliFailure::not_done(message),
        _ => CliFailure::usage(message),
    }
}

/// Returns the failure for a node that has stopped by itself.
fn node_stop_failure(reason: Option<StopReason>) -> CliFailure {
    let Some(reason) = reason else { return CliFailure::not_done("the node stopped without being asked to") };
    let is_transient = matches!(reason, StopReason::Thread(_) | StopReason::Network(_));
    CliFailure::new(
        if is_transient { CliExitCode::NotDone } else { CliExitCode::Storage },
        format!("the node stopped: {reason}"),
    )
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn certificate_reloads_go_on_after_errors_and_a_repeated_error_is_reported_once() {
        let reloads = Cell::new(0);
        let reported = RefCell::new(Vec::new());
        let reload = async || {
            reloads.set(reloads.get() + 1);
            match reloads.get() {
                1 | 6 => Ok(false),
                2..=4 | 7 => Err(IdentityError::NodeId),
                5 => Ok(true),
                _ => std::future::pending().await,
            }
        };
        let report = |message: &str| reported.borrow_mut().push(message.split(' ').next().map(str::to_owned));
        assert!(
            tokio::time::timeout(CERTIFICATE_POLL_INTERVAL * 9, reload_identity_forever(reload, report))
                .await
                .is_err()
        );
        let message = ["keeps", "has", "keeps"].map(|word| Some(word.to_owned()));
        assert_eq!((reloads.get(), reported.into_inner().as_slice()), (8, message.as_slice()));
    }

    #[tokio::test]
    async fn the_readiness_wait_is_retried_while_the_node_is_catching_up() {
        let asked = Cell::new(0);
        let unanswered = async || {
            asked.set(asked.get() + 1);
            Err(raftmap::Error::NoAnswer { deadline: NODE_READY_TIMEOUT })
        };
        assert!(retry_while_progressing(unanswered, async || asked.get().min(2)).await.is_err());
        assert_eq!(asked.get(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn the_readiness_of_a_stopping_node_is_not_polled_in_a_busy_loop() {
        let asked = Cell::new(0);
        let stopping = async || {
            asked.set(asked.get() + 1);
            assert!(asked.get() < 100, "readiness is polled without a pause");
            Err(raftmap::Error::Stopped)
        };
        assert!(tokio::time::timeout(READY_RETRY_DELAY / 10, report_when_ready(1, stopping)).await.is_err());
        assert_eq!(asked.get(), 1);
    }
}
