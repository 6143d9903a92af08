//! The way from the identity in use to the one in a node's new files, in steps that break no connection between members.
//!
//! The files of a CA rotation reach the members in any order, and a member may miss some of them. A node that simply took its new
//! files could stop trusting another member, or present a certificate which that member does not trust yet. A node that simply
//! waited for the others could wait for ever, because they may be waiting for it. So a node takes each part of its new identity as
//! soon as that part is harmless:
//!
//! | the node                    | when                                                 |
//! |-----------------------------|------------------------------------------------------|
//! | trusts the new CAs          | at once                                              |
//! | presents its new certificate | once no connected member refuses that certificate    |
//! | stops trusting a dropped CA | once no connected member has a certificate from it   |
//!
//! Each row waits only for an earlier row on the other members, so members that have the same files always finish. A member that
//! is down holds nothing back: a dead machine must not keep a leaked CA trusted.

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
    /// The connection has just ended, and the member may come back with another certificate.
    pub is_reconnecting: bool,
    /// The chain that the member has presented, leaf first.
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

/// What a node can do now on its way to a new identity.
#[derive(Debug)]
#[non_exhaustive]
pub struct TransitionStep {
    /// The identity to use from now on. `None`: the one in use stays.
    pub identity: Option<Identity>,
    /// The members whose certificates are from a dropped CA, which the node therefore still trusts.
    pub outdated_members: Vec<u64>,
}

impl Identity {
    /// The next step from this identity, which is in use, towards `wanted`. `is_refused` says whether one of the `members`
    /// refuses the certificate of `wanted`. The node has arrived if none does, and the step names no outdated member.
    #[doc(hidden)]
    pub fn step_towards(
        &self,
        wanted: &Self,
        members: &[MemberCertificate],
        is_refused: bool,
    ) -> TransitionStep {
        let presented = if is_refused { self } else { wanted };
        let dropped_issuer_of = |chain: &[CertificateDer<'_>]| {
            if tls::is_trusted(wanted, chain) { None } else { self.issuer_of(chain) }
        };

        // A node that still presents its old certificate must also trust it, because it dials its own address.
        let mut needed = Vec::from_iter(dropped_issuer_of(&presented.chain()));
        let mut outdated_members = Vec::new();
        for member in members {
            if let Some(issuer) = dropped_issuer_of(&member.chain) {
                needed.push(issuer);
                outdated_members.push(member.id);
            }
        }

        let kept = self.authorities().iter().filter(|authority| needed.contains(authority));
        let next = presented.with_authorities(kept.chain(wanted.authorities()).cloned().collect());
        let is_new = next.chain() != self.chain() || next.authorities() != self.authorities();
        TransitionStep { identity: is_new.then_some(next), outdated_members }
    }

    /// An identity with which to find out whether the members accept the certificate of `wanted`. It trusts every member that
    /// this identity, which is in use, trusts. `None`: they do accept it, because both certificates are from one CA.
    #[doc(hidden)]
    pub fn trial_identity_for(&self, wanted: &Self) -> Option<Self> {
        let has_other_issuer = self.issuer_of(&self.chain()) != wanted.issuer_of(&wanted.chain());
        has_other_issuer.then(|| wanted.with_authorities([self.authorities(), wanted.authorities()].concat()))
    }

    /// The fingerprint of the key of the CA that has issued this identity's certificate.
    #[doc(hidden)]
    pub fn issuer_fingerprint(&self) -> Option<Fingerprint> {
        self.issuer_of(&self.chain()).and_then(fingerprint_of_authority)
    }

    /// The fingerprints of the keys of the trusted CAs, oldest first.
    #[doc(hidden)]
    pub fn trusted_fingerprints(&self) -> Vec<Fingerprint> {
        self.authorities().iter().filter_map(fingerprint_of_authority).collect()
    }

    /// The newest trusted CA that suffices to trust `chain`. Signatures decide, because two CAs may have the same name.
    fn issuer_of(&self, chain: &[CertificateDer<'_>]) -> Option<&CertificateDer<'static>> {
        let suffices = |authority: &&CertificateDer<'static>| {
            tls::is_trusted(&self.with_authorities(vec![(*authority).clone()]), chain)
        };
        self.authorities().iter().rev().find(suffices)
    }

    /// A copy that trusts these CAs instead, and presents the same chain.
    fn with_authorities(&self, authorities: Vec<CertificateDer<'static>>) -> Self {
        let intermediates = self.chain().into_iter().skip(1).collect();
        Self(Arc::new(IdentityMaterial { authorities, intermediates, ..self.0.duplicate() }))
    }
}

fn fingerprint_of_authority(authority: &CertificateDer<'_>) -> Option<Fingerprint> {
    let authority = CaCertificateInfo::read(authority).ok()?;
    Some(Fingerprint(blake3::hash(&authority.public_key).into()))
}

#[cfg(test)]
mod tests;
