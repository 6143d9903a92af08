//! Keeps the listeners of a cluster from serving one database under different prefixes.
//!
//! A client that failed over between such listeners would find its keys gone, and a listener without a prefix would show the
//! keys of other programs. So the prefixes are a *setting* of the cluster: one internal key, which the first listener stores.
//! A listener serves no client until it has compared its own prefixes with the setting, and none while they differ.
//!
//! The setting is [`FORMAT_VERSION`], followed by the prefixes with a zero byte between them.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Options;
use crate::results::Compared;
use crate::settings::Reads;
use crate::{Clerk, Error, InternalSpace, Result};

const FORMAT_VERSION: u8 = 1;
const SETTING_KEY: &str = "prefixes";
/// The time between two comparisons, by which a listener notices that the setting was replaced.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a comparison that has not reached a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The reply to clients, which have not logged in yet and so must not learn the prefixes.
const REFUSAL: &str = "DENIED this listener has other prefixes than its cluster: see its log";

/// What a listener knows of the setting.
pub(super) struct PrefixSetting {
    clerk: Clerk,
    /// The listener's prefixes, in the form of the setting. No prefix is the same as one empty prefix.
    own: Vec<u8>,
    /// Whether the listener's prefixes agree with the setting, or `None` before the first comparison.
    agrees: watch::Sender<Option<bool>>,
}

impl PrefixSetting {
    pub(super) fn new(clerk: &Clerk, options: &Options) -> Self {
        Self {
            clerk: clerk.with_reads(Reads::Newest).with_deadline(options.deadline),
            own: [&[FORMAT_VERSION], options.prefixes.join("\0").as_bytes()].concat(),
            // A map without a network has no members between which a client could fail over.
            agrees: watch::Sender::new(clerk.is_private().then_some(true)),
        }
    }

    /// Checks that the listener may serve. Waits for the first comparison. The error is the reply for the client.
    pub(super) async fn check(&self) -> Result<(), String> {
        let mut agrees = self.agrees.subscribe();
        let compared = async { agrees.wait_for(Option::is_some).await.ok().and_then(|agrees| *agrees) };
        match timeout(self.clerk.deadline(), compared).await {
            Ok(Some(true)) => Ok(()),
            Ok(Some(false)) => Err(REFUSAL.into()),
            Ok(None) | Err(_) => Err("TRYAGAIN no leader has confirmed this listener's prefixes yet".into()),
        }
    }

    /// Waits until the listener may no longer serve, and returns the reason.
    pub(super) async fn wait_until_refused(&self) -> &'static str {
        drop(self.agrees.subscribe().wait_for(|agrees| *agrees == Some(false)).await);
        REFUSAL
    }

    /// Compares the listener's prefixes with the setting for ever. With `replaces`, the first comparison overwrites it.
    pub(super) async fn follow(&self, mut replaces: bool) -> Infallible {
        while !self.clerk.is_private() {
            let other = match self.store_or_find_other(replaces).await {
                Ok(other) => other,
                // The rights of a restricted client confine the listener instead.
                Err(Error::PermissionDenied { .. }) => None,
                Err(_) => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            replaces = false;

            let agrees = Some(other.is_none());
            let has_changed =
                self.agrees.send_if_modified(|known| std::mem::replace(known, agrees) != agrees);
            if has_changed && let Some(other) = other {
                tracing::error!(
                    "Redis clients are refused, because the cluster has the prefixes {:?}: restart with those, or change them \
                     with `Options::replace_prefixes`",
                    Vec::from_iter(prefixes_in(&other).map(String::from_utf8_lossy))
                );
            }
            sleep(COMPARISON_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Returns the setting if it gives one of the listener's databases another prefix. Otherwise adds those that it lacks.
    async fn store_or_find_other(&self, replaces: bool) -> Result<Option<Bytes>> {
        let settings = self.clerk.internal(InternalSpace::RedisPrefixes);
        loop {
            let stored = settings.get(SETTING_KEY).await?;
            let version = stored.as_ref().map_or(0, |stored| stored.version);
            let setting = match stored {
                Some(stored) => Some(stored.value),
                None => self.find_record_of_member(&settings).await?,
            };

            if let Some(setting) = setting {
                let differs =
                    prefixes_in(&setting).zip(prefixes_in(&self.own)).any(|(theirs, own)| theirs != own);
                if differs && !replaces {
                    return Ok(Some(setting));
                }
                if !differs && version != 0 && setting.len() >= self.own.len() {
                    return Ok(None);
                }
            }

            match settings.compare_and_put(SETTING_KEY, version, &self.own).await {
                Ok(Compared::Mismatch { .. }) => {}
                // Clients must be able to delete keys from a full map. The next comparison tries again.
                Err(Error::QuotaExceeded { .. } | Error::NoSpace | Error::TooLarge(_)) => return Ok(None),
                done => return done.map(|_| None),
            }
        }
    }

    /// Returns the prefixes that a member has stored under its id, as release 0.9.0 did, in the form of the setting.
    async fn find_record_of_member(&self, settings: &Clerk) -> Result<Option<Bytes>> {
        for member in self.clerk.members().await?.members {
            if let Some(record) = settings.get(member.id.to_string()).await? {
                return Ok(Some(record.value));
            }
        }
        Ok(None)
    }
}

fn prefixes_in(setting: &[u8]) -> impl Iterator<Item = &[u8]> {
    setting.get(1..).unwrap_or_default().split(|byte| *byte == 0)
}
