//! The CAs that a node currently trusts, and the keys that it has revoked.
//!
//! A handshake checks trust only once, but trust can change while a connection is open: an operator *drops* a CA at the
//! end of a CA rotation or *revokes* a single key. So the task of each connection also waits in
//! [`CertificateTrust::wait_until_untrusted`], and closes the connection once the other side would no longer be admitted.

use std::collections::BTreeSet;
use std::sync::Arc;

use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use crate::identity::{CertificateRole, CertifiedPeer, Expiry, Fingerprint, Identity};
use crate::tls;

/// A part of the close reason with which a node refuses a revoked key. Clients search for this text, so it
/// is part of the protocol.
pub(crate) const REVOKED_CLOSE_REASON: &str = " is revoked";
/// A part of the close reason with which a node refuses a certificate from a dropped CA. This text must not change
/// either.
pub(crate) const CA_DROPPED_CLOSE_REASON: &str = " was dropped";
/// A part of the close reason with which a node refuses a client's expired certificate. Nor must this text change.
pub(crate) const EXPIRED_CLOSE_REASON: &str = "the certificate has expired";

/// Why the other side is not trusted although its handshake succeeded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TrustError {
    /// No CA that is still trusted has signed the certificate of this node or client.
    #[error(
        "the certificate of {0} is from a CA that was dropped; it needs the current secret, or a new certificate from \
         `net::identity`"
    )]
    Authority(CertificateRole),
    /// The key of this node or client is revoked.
    #[error("the key of {0} is revoked; it needs a new identity, from `net::identity`")]
    Revoked(CertificateRole),
    /// The client's certificate, or a CA's that it presents, has expired.
    #[error(
        "{EXPIRED_CLOSE_REASON} on {0}, by the node's clock: renew it, and any expired CA in its cert.pem"
    )]
    Expired(Expiry),
    /// The certificate is missing, or its name cannot be read.
    #[error("no readable certificate was presented")]
    Unnamed,
}

/// Returns whether a connection has ended because one side does not accept the other's certificate, in the handshake or
/// after it.
pub(crate) fn is_certificate_refusal(error: &ConnectionError) -> bool {
    let ConnectionError::ApplicationClosed(close) = error else { return tls::is_tls_alert(error) };
    let reason = String::from_utf8_lossy(&close.reason);
    reason.contains(REVOKED_CLOSE_REASON) || reason.contains(CA_DROPPED_CLOSE_REASON)
}

/// The trust state, watched by all connections of a node.
#[derive(Debug)]
pub(crate) struct CertificateTrust(watch::Sender<TrustState>);

/// What a node trusts at one moment.
#[derive(Clone, Debug)]
struct TrustState {
    /// The identity that the node presents. Its CAs are the trusted CAs.
    identity: Identity,
    /// Fingerprints of the keys that are rejected, whichever CA signed them.
    revoked: Arc<BTreeSet<[u8; 32]>>,
}

impl CertificateTrust {
    pub(crate) fn new(identity: Identity) -> Self {
        Self(watch::Sender::new(TrustState { identity, revoked: Arc::default() }))
    }

    /// Makes `identity` the current identity, whose CAs are trusted. Returns whether this side's certificate has
    /// changed too.
    pub(crate) fn renew(&self, identity: &Identity) -> bool {
        // After the swap, `previous` holds the identity that was in use.
        let mut previous = identity.clone();
        self.0.send_modify(|state| std::mem::swap(&mut state.identity, &mut previous));
        previous.certificate() != identity.certificate()
    }

    /// Replaces the set of revoked keys. The connections are checked again only if the set has changed.
    pub(crate) fn revoke(&self, keys: &BTreeSet<[u8; 32]>) {
        self.0.send_if_modified(|state| {
            let is_new = *state.revoked != *keys;
            if is_new {
                state.revoked = Arc::new(keys.clone());
            }
            is_new
        });
    }

    /// Returns the certificate that this side presents.
    pub(crate) fn own_certificate(&self) -> CertificateDer<'static> {
        self.0.borrow().identity.certificate().clone()
    }

    /// Returns the fingerprint of this side's key.
    pub(crate) fn own_key(&self) -> Fingerprint {
        Fingerprint(self.0.borrow().identity.fingerprint())
    }

    /// Returns whether `key` is the key of a trusted CA.
    pub(crate) fn is_authority_key(&self, key: Fingerprint) -> bool {
        self.0.borrow().identity.is_authority_key(key)
    }

    /// Checks that the other side of this connection is trusted.
    pub(crate) fn check(&self, connection: &Connection) -> Result<(), TrustError> {
        // Clone the state, so that its lock is not held while signatures are verified.
        let state = self.0.borrow().clone();
        state.check(connection)
    }

    /// Waits until the other side of `connection` is no longer trusted, which may be at once, and returns the reason.
    pub(crate) async fn wait_until_untrusted(&self, connection: &Connection) -> TrustError {
        let mut changes = self.0.subscribe();
        loop {
            let state = changes.borrow_and_update().clone();
            if let Err(distrust) = state.check(connection) {
                return distrust;
            }

            let _sender_lives_in_self = changes.changed().await;
        }
    }
}

impl TrustState {
    /// Checks that the other side's key is not revoked, and that its certificate is from a trusted CA.
    fn check(&self, connection: &Connection) -> Result<(), TrustError> {
        let CertifiedPeer { name, fingerprint } =
            peer_certificate_of(connection).ok_or(TrustError::Unnamed)?;
        if self.revoked.contains(&fingerprint) {
            return Err(TrustError::Revoked(name.role));
        }

        check_peer_is_trusted(&self.identity, connection)
    }
}

/// Checks that `identity` trusts a CA in the other side's chain.
pub(crate) fn check_peer_is_trusted(identity: &Identity, connection: &Connection) -> Result<(), TrustError> {
    let chain = tls::peer_chain(connection).ok_or(TrustError::Unnamed)?;
    let certified = peer_certificate_of(connection).ok_or(TrustError::Unnamed)?;
    if tls::is_trusted(identity, &chain) { Ok(()) } else { Err(TrustError::Authority(certified.name.role)) }
}

/// Returns the name and fingerprint in the other side's certificate, or `None` if they cannot be read.
pub(crate) fn peer_certificate_of(connection: &Connection) -> Option<CertifiedPeer> {
    let chain = tls::peer_chain(connection)?;
    CertifiedPeer::read(chain.first()?).ok()
}
