//! Moves a running node from its identity in use to the identity in its new files, without breaking any connection
//! between members.
//!
//! When the cluster's CA is replaced (a *rotation*), the members first trust a new CA, then get certificates from it,
//! and finally *drop* the old CA. The files of these steps reach the members in any order, and a member may miss some
//! of them.
//!
//! A node that simply took its new files could stop trusting another member, or present a certificate which that member
//! does not trust yet. A node that simply waited for the others could wait for ever, because they may be waiting for
//! it. So a node calls [`Identity::step_towards`] repeatedly, and takes each part of its new identity as soon as that
//! part is harmless:
//!
//! | the node                    | when                                                 |
//! |-----------------------------|------------------------------------------------------|
//! | trusts the new CAs          | at once                                              |
//! | presents its new certificate | once no connected member refuses that certificate    |
//! | stops trusting a dropped CA | once no connected member has a certificate from it   |
//!
//! Each row waits only for an earlier row on the other members, so members that have the same files always finish. A member that
//! is down holds nothing back: a dead machine must not keep a leaked CA trusted.
//!
//! # Example
//!
//! An *identity* is a certificate with its key and the CAs to trust. Node 1 uses an identity from the CA `old`. Its new
//! files, `wanted`, have a certificate from `new`, and trust only `new`. Node 2 is connected with a certificate from
//! `old`.
//!
//! 1. The caller dials node 2 with [`Identity::trial_identity_for`], to learn whether it refuses the new certificate.
//! 2. If node 2 refuses, the step keeps the old certificate, and trusts `old` and `new`.
//! 3. Once node 2 accepts, the step presents the new certificate. It still trusts both CAs, and names node 2 as
//!    *outdated*.
//! 4. Once node 2 has reconnected with a certificate from `new`, the step trusts only `new`. The transition is
//!    complete.
//!
//! In the methods below, `self` is the identity in use, its *authorities* are its trusted CAs, and a *chain* is a
//! certificate followed by the CA certificates that are presented with it.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;

use super::name::CaCertificateInfo;
use super::{Fingerprint, Identity, IdentityMaterial};
use crate::tls;

/// The certificate with which another member is connected.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberCertificate {
    /// The member's id.
    pub id: u64,
    /// The address at the other end of the connection.
    pub address: SocketAddr,
    /// Whether the connection has just ended, so that the member may come back with another certificate.
    pub is_reconnecting: bool,
    /// The chain that the member has presented, leaf first.
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

/// What a node can do now on its way to a new identity.
#[derive(Debug)]
#[non_exhaustive]
pub struct TransitionStep {
    /// The identity to use from now on, or `None` if the identity in use stays.
    pub identity: Option<Identity>,
    /// The members whose certificates are from a dropped CA, which the node therefore still trusts.
    pub outdated_members: Vec<u64>,
}

impl Identity {
    /// Returns the next step from this identity, which is in use, towards `wanted`.
    ///
    /// `is_refused` says whether one of the connected `members` refuses the certificate of `wanted`. The transition is
    /// complete when no member refuses it, and the step names no outdated member.
    #[doc(hidden)]
    pub fn step_towards(
        &self,
        wanted: &Self,
        members: &[MemberCertificate],
        is_refused: bool,
    ) -> TransitionStep {
        let presented = if is_refused { self } else { wanted };

        // Collect the dropped CAs that are still needed. A node that still presents its old certificate needs the CA of
        // that certificate, because it dials its own address.
        let mut needed = Vec::from_iter(self.dropped_issuer_of(wanted, &presented.chain()));

        // Each outdated member needs the CA of its certificate too.
        let mut outdated_members = Vec::new();
        for member in members {
            if let Some(issuer) = self.dropped_issuer_of(wanted, &member.chain) {
                needed.push(issuer);
                outdated_members.push(member.id);
            }
        }

        // Trust the dropped CAs that are still needed, and all CAs of `wanted`.
        let kept = self.authorities().iter().filter(|authority| needed.contains(authority));
        let next = presented.with_authorities(kept.chain(wanted.authorities()).cloned().collect());

        let is_new = next.chain() != self.chain() || next.authorities() != self.authorities();
        TransitionStep { identity: is_new.then_some(next), outdated_members }
    }

    /// Returns an identity with which to test whether the members accept the certificate of `wanted`. It presents that
    /// certificate, and also trusts every CA that this identity, which is in use, trusts.
    ///
    /// Returns `None` if no test is needed, because both certificates are from the same CA.
    #[doc(hidden)]
    pub fn trial_identity_for(&self, wanted: &Self) -> Option<Self> {
        if self.issuer_of(&self.chain()) == wanted.issuer_of(&wanted.chain()) {
            return None;
        }
        Some(wanted.with_authorities([self.authorities(), wanted.authorities()].concat()))
    }

    /// Returns the fingerprint of the key of the CA that has issued this identity's certificate, or `None` if no
    /// trusted CA has.
    #[doc(hidden)]
    pub fn issuer_fingerprint(&self) -> Option<Fingerprint> {
        self.issuer_of(&self.chain()).and_then(fingerprint_of_authority)
    }

    /// Returns the fingerprints of the keys of the trusted CAs, oldest first.
    #[doc(hidden)]
    pub fn trusted_fingerprints(&self) -> Vec<Fingerprint> {
        self.authorities().iter().filter_map(fingerprint_of_authority).collect()
    }

    /// Returns the dropped CA that `chain` needs: the CA by which this identity trusts the chain, although `wanted`
    /// does not. Returns `None` if `wanted` trusts the chain, or if neither identity does.
    fn dropped_issuer_of(
        &self,
        wanted: &Self,
        chain: &[CertificateDer<'_>],
    ) -> Option<&CertificateDer<'static>> {
        if tls::is_trusted(wanted, chain) { None } else { self.issuer_of(chain) }
    }

    /// Returns the newest trusted CA that by itself suffices to trust `chain`. Signatures decide, because two CAs may
    /// have the same name.
    fn issuer_of(&self, chain: &[CertificateDer<'_>]) -> Option<&CertificateDer<'static>> {
        let suffices = |authority: &&CertificateDer<'static>| {
            tls::is_trusted(&self.with_authorities(vec![(*authority).clone()]), chain)
        };
        self.authorities().iter().rev().find(suffices)
    }

    /// Returns a copy that trusts `authorities` instead, and presents the same chain.
    fn with_authorities(&self, authorities: Vec<CertificateDer<'static>>) -> Self {
        // The chain may include one of the trusted CAs. Store it as an intermediate, so that the copy still presents
        // it.
        let intermediates = self.chain().into_iter().skip(1).collect();
        Self(Arc::new(IdentityMaterial { authorities, intermediates, ..self.0.duplicate() }))
    }
}

/// Returns the fingerprint of a CA's key, or `None` if its certificate cannot be parsed.
fn fingerprint_of_authority(authority: &CertificateDer<'_>) -> Option<Fingerprint> {
    let authority = CaCertificateInfo::read(authority).ok()?;
    Some(Fingerprint(blake3::hash(&authority.public_key).into()))
}

#[cfg(test)]
mod tests;
