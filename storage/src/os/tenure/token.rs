//! The name of the owner's [token](super), and what a newcomer concludes from the names that it sees. No I/O.

use std::time::Duration;

/// The beginning of every token's name, of whatever format version.
pub(super) const PREFIX: &str = "token-";
/// How long a token must keep its name before its holder counts as gone. This is half of an open's default wait.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);

/// Identifies one directory on one mount of one running kernel. Processes of one domain see each other's locks.
pub(super) type LockDomain = std::num::NonZeroU64;

/// The content of a token's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Token {
    /// A random number for each tenure, so that no name comes twice.
    pub(super) holder: u64,
    /// The holder's domain. `None` if that is unknown, or until the holder's tenure is settled.
    pub(super) domain: Option<LockDomain>,
    /// How often the token was renewed, or `None` once it is released.
    pub(super) renewals: Option<u64>,
}

impl Token {
    pub(super) fn name(&self) -> String {
        let domain = self.domain.map_or(0, LockDomain::get);
        let state = self.renewals.map_or("free".into(), |count| format!("{count:016x}"));
        format!("{PREFIX}1-{:016x}-{domain:016x}-{state}", self.holder)
    }

    /// Returns `None` for a name of another format version.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let fields = name.strip_prefix(PREFIX)?.strip_prefix("1-")?.split('-');
        let mut numbers = fields.map(|field| u64::from_str_radix(field, 16).ok());
        let token = Self {
            holder: numbers.next()??,
            domain: LockDomain::new(numbers.next()??),
            renewals: numbers.next()?,
        };
        (token.name() == name).then_some(token)
    }
}

/// Returns the name of a challenge. It is no token's name, so it counts as held.
pub(super) fn challenge_name(number: u64) -> String {
    format!("{PREFIX}1-{number:016x}-challenge")
}

pub(super) fn is_challenge(name: &str) -> bool {
    name.ends_with("-challenge")
}

/// What became of the last writer of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Predecessor {
    /// It was of the newcomer's domain, and has released the token.
    EndedHere,
    /// It was of the newcomer's domain, whose locks are free. It has ended, unless it runs on a clone of this machine, or
    /// the mount only pretends to lock.
    GoneHere,
    /// It has released the token, which names another domain or none. Its guests may still run.
    EndedElsewhere,
    /// It has stopped renewing the token: it is dead, or paused.
    Silent,
    /// There is neither a token nor a challenge: the directory is new, or its disk is full.
    Unrecorded,
}

impl Predecessor {
    /// Judges the tokens `names`, which have been the same for `unchanged_for`. The caller has found the locks of its
    /// `domain` free. Returns `None` if a writer may be running. Only repeated copying leaves several tokens.
    pub(super) fn of(names: &[String], unchanged_for: Duration, domain: Option<LockDomain>) -> Option<Self> {
        let token = match names {
            [] => return Some(Self::Unrecorded),
            [name] => Token::parse(name),
            _ => None,
        };

        match token {
            Some(token) if domain.is_some() && token.domain == domain => {
                Some(if token.renewals.is_none() { Self::EndedHere } else { Self::GoneHere })
            }
            Some(Token { renewals: None, .. }) => Some(Self::EndedElsewhere),
            Some(_) | None => (unchanged_for >= STALE_AFTER).then_some(Self::Silent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELD: &str = "token-1-00000000000000ab-0000000000000007-0000000000000010";
    const FREE: &str = "token-1-00000000000000ab-0000000000000007-free";

    #[test]
    fn the_names_match_the_golden_ones() {
        let held = Token { holder: 0xAB, domain: LockDomain::new(7), renewals: Some(16) };
        assert_eq!(Token::parse(HELD), Some(held));
        assert_eq!(Token::parse(FREE), Some(Token { renewals: None, ..held }));
        assert_eq!(challenge_name(0xAB), "token-1-00000000000000ab-challenge");
    }

    #[test]
    fn only_a_release_or_the_same_domain_spares_the_wait() {
        let check = |names: &[&str], domain, at_once: Option<Predecessor>| {
            let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
            let after = |time| Predecessor::of(&names, time, LockDomain::new(domain));
            assert_eq!(after(STALE_AFTER / 2), at_once, "{names:?}");
            assert_eq!(after(STALE_AFTER), at_once.or(Some(Predecessor::Silent)), "{names:?}");
        };
        check(&[], 7, Some(Predecessor::Unrecorded));
        check(&[HELD], 7, Some(Predecessor::GoneHere));
        check(&[FREE], 7, Some(Predecessor::EndedHere));
        check(&[FREE], 8, Some(Predecessor::EndedElsewhere));
        check(&[HELD], 8, None);
        check(&[&HELD.replace('7', "0")], 0, None);
        check(&[HELD, FREE], 7, None);
        check(&[&FREE.replace("-1-", "-2-")], 7, None);
        check(&[&FREE.replace("free", "other")], 8, None);
    }
}
