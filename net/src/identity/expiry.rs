//! When a client's certificate expires.
//!
//! The TLS verifiers of a node ignore the clock, so that no date stops a cluster. A client's access does end with its
//! certificate, by the clock of the node that serves it, and also on a connection that is already open.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use x509_parser::time::ASN1Time;

/// The `notAfter` of the certificates that raftmap issues, 1 January 4096, in seconds since the Unix epoch.
const NEVER: u64 = 67_090_118_400;
/// How often a wait reads the clock, which may be set forward or have run on during a suspension.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The end of a certificate chain's validity, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Expiry(u64);

impl Expiry {
    /// Returns the earliest end of a certificate in `chain`.
    pub(crate) fn of(chain: &[CertificateDer<'_>]) -> Self {
        Self(chain.iter().map(|certificate| *super::name::validity(certificate).end()).fold(NEVER, u64::min))
    }

    pub(crate) fn has_passed(self) -> bool {
        self.time_left().is_some_and(|left| left.is_zero())
    }

    /// Waits until the expiry has passed, which may be never.
    pub(crate) async fn wait(self) {
        loop {
            match self.time_left() {
                None => std::future::pending().await,
                Some(Duration::ZERO) => return,
                Some(left) => tokio::time::sleep(left.min(CLOCK_CHECK_INTERVAL)).await,
            }
        }
    }

    /// Returns `None` for a chain that does not expire.
    fn time_left(self) -> Option<Duration> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        (self.0 < NEVER).then(|| Duration::from_secs(self.0).saturating_sub(now))
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match ASN1Time::from_timestamp(self.0.cast_signed()) {
            Ok(time) => time.fmt(f),
            Err(_) => write!(f, "{} s after 1970", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, CertificateRole};

    #[test]
    fn a_chain_expires_with_its_first_certificate_and_one_of_raftmap_never() {
        let own = Authority::new().unwrap().issue(&CertificateRole::Client("app".into())).unwrap();
        assert_eq!(Expiry::of(&own.chain()).time_left(), None);

        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2001, 2, 3);
        let old = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let expiry = Expiry::of(&[own.certificate().clone(), old.into()]);
        assert!(expiry.has_passed());
        assert_eq!(expiry.to_string(), "Feb  3 00:00:00 2001 +00:00");
    }
}
