//! Rotates a node's certificate while the node runs.
//!
//! An *identity* is a certificate, its key, and the certificate authorities (CAs) that the node trusts. After a
//! rotation the node reconnects to the other members with its new certificate. Its clients stay connected.
//!
//! Members get their new files at different times, so a node that switched at once could cut itself off. It therefore
//! moves towards the *wanted* identity in *steps*. For example, when the CA is replaced:
//!
//! 1. The node finds the new files. In a *trial*, it connects to each member with the new certificate.
//! 2. While a member refuses that certificate, the node keeps presenting the old one.
//! 3. While a member presents a certificate from the old CA, the node keeps trusting that CA.
//! 4. Once no member holds anything back, the wanted identity is in use.
//!
//! [`Identity::step_towards`] decides each step, and this module gathers its inputs and applies its result.
//!
//! # Entry points
//!
//! - `reload` reads the files, and takes one step. New files set `is_unreported`, and the first `reload` that finds the
//!   rotation complete clears it.
//! - `follow_files` calls `reload` every ten seconds.
//! - `take_remaining_steps` is a task that `reload` starts after an incomplete step, so that a rotation ends even in a
//!   program that reloads only once. `has_task` prevents a second such task.

use std::io;
use std::panic::RefUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raftmap_net::identity::MemberCertificate;
use raftmap_net::{
    ClientEndpoint, Fingerprint, Identity, IdentityError, PeerTransport, RenewError, TransportLimits,
};
use raftmap_process::runtime::{boxed, spawn_blocking};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::clerk::connection::link::{ConnectionListener, Connector};
use crate::clerk::error::chain;
use crate::clerk::machine::servers::ConnectFailureKind;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::wire::WireError;
use crate::wire::client::Response;
use crate::wire::software::{AuthorityId, LoadedAuthorities};

/// How often a member that follows its identity directory looks for new files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two steps, while a part of the wanted identity must wait.
const STEP_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member may take to accept or refuse a new certificate.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// For this many consecutive trials, a connected member that stays silent counts as refusing, since it may only be
/// slow. After that the member is ignored, because a trial may never reach a member behind a NAT.
const SILENT_TRIALS_MAX: u32 = 6;
/// How often a step checks whether the members that are reconnecting are back.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of checks for reconnecting members in one step. It ends the wait for a member that keeps
/// reconnecting.
const RECONNECT_POLLS_MAX: usize = 300;

/// Holds the identity that the node presents, and reloads it from its directory.
#[derive(Debug)]
pub(crate) struct IdentityReloader {
    /// The directory with the identity's files. `None` for a development identity, which is generated once.
    dir: Option<PathBuf>,
    /// Locked during a reload, so that the later of two concurrent reloads wins.
    progress: Mutex<ReloadProgress>,
    /// The endpoint through which the node's own client reaches other members.
    endpoint: ClientEndpoint,
    shared: Arc<SharedNodeState>,
    runtime: Handle,
}

// `Node` must be `UnwindSafe`. If a caller's panic ends a reload halfway, the next reload takes up the work.
impl RefUnwindSafe for IdentityReloader {}

/// How far a rotation has come.
#[derive(Debug)]
struct ReloadProgress {
    /// The identity in the latest valid files.
    wanted: Identity,
    /// The identity that the node uses: `wanted`, or a step on the way there.
    in_use: Identity,
    /// Whether `reload` has yet to tell its caller that `wanted` is in use.
    is_unreported: bool,
    /// The number of consecutive trials of `wanted` in which some member has stayed silent.
    silent_trials: u32,
    /// Whether a background task is taking the remaining steps.
    has_task: bool,
}

impl IdentityReloader {
    /// Creates the reloader of a node that has started with `identity`. Its tasks run on the current runtime.
    pub(crate) fn new(
        dir: Option<PathBuf>,
        identity: Identity,
        endpoint: ClientEndpoint,
        shared: Arc<SharedNodeState>,
    ) -> Arc<Self> {
        *lock(&shared.authorities) = loaded_authorities(&identity, Vec::new());
        let progress = ReloadProgress {
            wanted: identity.clone(),
            in_use: identity,
            is_unreported: false,
            silent_trials: 0,
            has_task: false,
        };
        Arc::new(Self { dir, progress: Mutex::new(progress), endpoint, shared, runtime: Handle::current() })
    }

    /// Reloads the identity from the directory, and takes one step towards it. Returns whether the identity has changed
    /// since the last successful call.
    ///
    /// # Errors
    /// The files are unreadable or invalid, or a part of the identity must wait for other members. The wait is also
    /// reported as `IdentityError::Io`, and a background task then takes the remaining steps.
    pub(crate) async fn reload(self: &Arc<Self>, peers: Weak<PeerTransport>) -> Result<bool, IdentityError> {
        let Some(dir) = &self.dir else { return Ok(false) };
        let mut progress = self.progress.lock().await;

        // Read on a blocking thread, because the directory may be on a slow or remote disk.
        let previous = progress.wanted.clone();
        let identity_dir = dir.clone();
        let found = spawn_blocking(move || previous.renewed(&identity_dir)).await;
        let read_error =
            |error| IdentityError::Io { action: "read", path: dir.clone(), source: io::Error::other(error) };
        if let Some(identity) = found.map_err(read_error)?? {
            progress.wanted = identity;
            progress.is_unreported = true;
            progress.silent_trials = 0;
        }

        if !progress.is_unreported {
            return Ok(false);
        }

        if let Err(why) = self.take_step(&mut progress, &peers).await {
            if !progress.has_task {
                progress.has_task = true;
                self.runtime.spawn(boxed(self.clone().take_remaining_steps(peers)));
            }

            let source = io::Error::other(why);
            return Err(IdentityError::Io {
                action: "finish loading the identity in",
                path: dir.clone(),
                source,
            });
        }

        // A step also returns `Ok` if the node has stopped, and has then changed nothing. The transport is dropped when
        // the node stops, so a remaining strong reference shows that the rotation is complete.
        progress.is_unreported = false;
        Ok(peers.strong_count() > 0)
    }

    /// Reloads the identity at intervals until the node stops, for a program that does not do so itself.
    pub(crate) async fn follow_files(self: Arc<Self>, peers: Weak<PeerTransport>) {
        let mut logged_failure = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            if self.shared.inbox.is_closed() {
                return;
            }

            let outcome = self.reload(peers.clone()).await;
            if matches!(outcome, Ok(true)) {
                tracing::info!("this node has loaded a new certificate");
            }

            // A failure lasts until the operator acts, so it is logged only when it changes.
            let failure = outcome.err().map(|error| chain(&error));
            if let Some(why) = &failure
                && failure != logged_failure
            {
                tracing::warn!(why, "this node cannot use all of its new identity yet");
            }
            logged_failure = failure;
        }
    }

    /// Takes steps until the wanted identity is in use, or the node has stopped.
    async fn take_remaining_steps(self: Arc<Self>, peers: Weak<PeerTransport>) {
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            let mut progress = self.progress.lock().await;
            let is_finished =
                self.shared.inbox.is_closed() || self.take_step(&mut progress, &peers).await.is_ok();
            if is_finished {
                progress.has_task = false;
                return;
            }
        }
    }

    /// Switches to as much of the wanted identity as the members allow.
    ///
    /// Returns `Ok` if the wanted identity is fully in use, or if the node has stopped. Two errors name the members for
    /// which the rotation waits:
    ///
    /// - `Refused`: these members reject the new certificate, or have not answered.
    /// - `Strangers`: these members still present a certificate from a CA that the wanted identity drops.
    ///
    /// The transport is not kept alive during a trial, because it must release its port when the node stops.
    async fn take_step(
        &self,
        progress: &mut ReloadProgress,
        peers: &Weak<PeerTransport>,
    ) -> Result<(), RenewError> {
        // 1. Try the new certificate on each member. No trial is needed if the old and the new certificate have the
        //    same CA.
        let trial_members = settled_member_certificates(peers).await;
        let TrialOutcome { mut refusing, mut silent } =
            match progress.in_use.trial_identity_for(&progress.wanted) {
                Some(trial) => self.try_on_members(trial, trial_members).await?,
                None => TrialOutcome::default(),
            };
        let Some(transport) = peers.upgrade() else { return Ok(()) };

        // 2. Decide which members count as refusing. A silent member counts only while it is still connected, and only
        //    for the first few trials.
        let members = transport.member_certificates();
        silent.retain(|id| members.iter().any(|member| member.id == *id && !member.is_reconnecting));
        progress.silent_trials = if silent.is_empty() { 0 } else { progress.silent_trials.saturating_add(1) };
        if progress.silent_trials <= SILENT_TRIALS_MAX {
            refusing.append(&mut silent);
        }
        refusing.sort_unstable();

        // 3. Switch. The step presents the old certificate if any member refuses the new one, and keeps trusting the
        //    old CAs that members still use. `step.identity` is `None` if nothing changes.
        let is_refused = !refusing.is_empty();
        let step = progress.in_use.step_towards(&progress.wanted, &members, is_refused);
        if let Some(identity) = step.identity {
            transport.renew(&identity)?;
            self.endpoint.renew(&identity)?;

            // Make this node's own client reconnect with the new certificate. Otherwise the other members would report
            // the old certificate as this node's when they stop trusting it.
            self.endpoint.close_connections();
            progress.in_use = identity;
        }

        // 4. Report the members that hold the rotation up. Refusing members come first: they force the others to keep
        //    their old certificates too.
        let waits_for = if is_refused { refusing } else { step.outdated_members };
        *lock(&self.shared.authorities) = loaded_authorities(&progress.in_use, waits_for.clone());

        if waits_for.is_empty() {
            Ok(())
        } else if is_refused {
            Err(RenewError::Refused(waits_for))
        } else {
            Err(RenewError::Strangers(waits_for))
        }
    }

    /// Connects to each member as a client with the identity `trial`, to find out whether the member accepts its certificate.
    async fn try_on_members(
        &self,
        trial: Identity,
        members: Vec<MemberCertificate>,
    ) -> Result<TrialOutcome, RenewError> {
        let endpoint = ClientEndpoint::new(trial, TransportLimits::default(), &self.runtime)?;
        let mut trials = JoinSet::new();
        for member in members {
            let connector = Connector::new(endpoint.clone());
            let trial = async move {
                let failure = connector.connect(member.address, TRIAL_TIMEOUT, NoRequests).await.err()?;
                Some((member.id, failure.cause))
            };
            trials.spawn_on(trial, &self.runtime);
        }

        let mut outcome = TrialOutcome::default();
        while let Some(ended) = trials.join_next().await {
            let Ok(Some((id, cause))) = ended else { continue };
            match cause {
                // The handshake has failed: the two sides share no CA, or the key is revoked.
                ConnectFailureKind::Stranger | ConnectFailureKind::Revoked => outcome.refusing.push(id),
                ConnectFailureKind::Silence => outcome.silent.push(id),
                // The member has accepted the certificate, and then declined the connection for another reason.
                ConnectFailureKind::Refusal
                | ConnectFailureKind::OtherCluster
                | ConnectFailureKind::OtherHistory => {}
            }
        }
        Ok(outcome)
    }
}

/// The ids of the members that have not accepted a new certificate in a trial.
#[derive(Debug, Default)]
struct TrialOutcome {
    /// The members that have rejected the certificate.
    refusing: Vec<u64>,
    /// The members that have not answered within [`TRIAL_TIMEOUT`].
    silent: Vec<u64>,
}

/// Returns the members' certificates, after waiting for the members that are reconnecting. Otherwise a member that has
/// just loaded its own new files would be reported as lacking them.
async fn settled_member_certificates(peers: &Weak<PeerTransport>) -> Vec<MemberCertificate> {
    let certificates = || peers.upgrade().map(|peers| peers.member_certificates()).unwrap_or_default();
    for _ in 0..RECONNECT_POLLS_MAX {
        if !certificates().iter().any(|member| member.is_reconnecting) {
            break;
        }
        tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
    }
    certificates()
}

/// The listener of a trial's connection, which is closed right after its handshake.
struct NoRequests;

impl ConnectionListener for NoRequests {
    fn on_response(&self, _response: Result<Response, WireError>) {}

    fn on_closed(&self) {}
}

/// Describes the CAs of `identity` for the node's status. `waits_for` lists the members that hold up a rotation.
fn loaded_authorities(identity: &Identity, waits_for: Vec<u64>) -> LoadedAuthorities {
    let id = |Fingerprint(key)| AuthorityId::of_key(key);
    LoadedAuthorities {
        issuer: identity.issuer_fingerprint().map(id),
        trusted: identity.trusted_fingerprints().into_iter().map(id).collect(),
        waits_for,
    }
}
