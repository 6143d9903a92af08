//! The name of the owner's [token](super), and what a newcomer concludes from the names that it sees. No I/O.

use std::time::Duration;

/// The beginning of every token's name, of whatever format version.
pub(super) const PREFIX: &str = "token-";
/// How long a token must keep its name before its holder counts as gone. This is half of an open's default wait.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);

/// The count of renewals by which a holder that has ended in order leaves the token to the processes of its own domain.
pub(super) const BEQUEATHED: u64 = u64::MAX;

/// Identifies one directory on one mount of one running kernel. Processes of one domain see each other's locks.
pub(super) type LockDomain = std::num::NonZeroU64;

/// How far the file locks of a process reach.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockReach {
    /// `None` if the domain is unknown.
    pub(super) domain: Option<LockDomain>,
    /// Whether free locks prove that no writer of the domain runs, and none without a token. They do not on a mount that
    /// may only pretend to lock, or that a clone of this machine may share.
    pub(super) is_trusted: bool,
}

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

/// Returns the name of a challenge, which a newcomer may replace by its token unless a writer removes it first.
pub(super) fn challenge_name(number: u64) -> String {
    format!("{PREFIX}1-{number:016x}-challenge")
}

pub(super) fn is_challenge(name: &str) -> bool {
    name.ends_with("-challenge")
}

/// Returns whether the record with the files `names` has no token, so that a writer may rely on its locks alone.
pub(super) fn is_tokenless(names: &[String]) -> bool {
    names.iter().all(|name| is_challenge(name))
}

/// What became of the last writer of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Predecessor {
    /// It was of the newcomer's domain, and has released or bequeathed the token.
    EndedHere,
    /// It was of the newcomer's domain, whose trusted locks are free. So it was killed.
    GoneHere,
    /// It has released the token, which names another domain or none. Its guests may still run.
    EndedElsewhere,
    /// It has stopped renewing the token: it is dead, or paused.
    Silent,
    /// It had no token, or the directory is new. Only the log shows whether such a writer has ended.
    Unrecorded,
}

impl Predecessor {
    /// Judges the tokens `names`, which have been the same for `unchanged_for`. The caller has found its `locks` free.
    /// Returns `None` if the token's holder may be running. Only repeated copying leaves several tokens.
    pub(super) fn of(names: &[String], unchanged_for: Duration, locks: LockReach) -> Option<Self> {
        if is_tokenless(names) {
            return Some(Self::Unrecorded);
        }
        let token = match names {
            [name] => Token::parse(name),
            _ => None,
        };
        let is_here = locks.domain.is_some() && token.is_some_and(|token| token.domain == locks.domain);

        match token {
            Some(Token { renewals: None | Some(BEQUEATHED), .. }) if is_here => Some(Self::EndedHere),
            Some(_) if is_here && locks.is_trusted => Some(Self::GoneHere),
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
    const LEFT: &str = "token-1-00000000000000ab-0000000000000007-ffffffffffffffff";

    #[test]
    fn the_names_match_the_golden_ones() {
        let held = Token { holder: 0xAB, domain: LockDomain::new(7), renewals: Some(16) };
        assert_eq!(Token::parse(HELD), Some(held));
        assert_eq!(Token::parse(FREE), Some(Token { renewals: None, ..held }));
        assert_eq!(Token::parse(LEFT), Some(Token { renewals: Some(BEQUEATHED), ..held }));
        assert_eq!(challenge_name(0xAB), "token-1-00000000000000ab-challenge");
    }

    #[test]
    fn only_an_orderly_end_or_trusted_locks_spare_the_wait() {
        let check = |names: &[&str], domain, at_once: Option<Predecessor>| {
            let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
            let locks = LockReach { domain: LockDomain::new(domain), is_trusted: false };
            let after = |time| Predecessor::of(&names, time, locks);
            assert_eq!(after(STALE_AFTER / 2), at_once, "{names:?}");
            assert_eq!(after(STALE_AFTER), at_once.or(Some(Predecessor::Silent)), "{names:?}");
        };
        check(&[], 7, Some(Predecessor::Unrecorded));
        check(&[&challenge_name(1)], 7, Some(Predecessor::Unrecorded));
        check(&[HELD], 7, None);
        check(&[LEFT], 7, Some(Predecessor::EndedHere));
        check(&[LEFT], 8, None);
        check(&[FREE], 7, Some(Predecessor::EndedHere));
        check(&[FREE], 8, Some(Predecessor::EndedElsewhere));
        check(&[HELD], 8, None);
        check(&[&HELD.replace('7', "0")], 0, None);
        check(&[HELD, FREE], 7, None);
        check(&[&FREE.replace("-1-", "-2-")], 7, None);
        check(&[&FREE.replace("free", "other")], 8, None);

        let trusted = |domain| LockReach { domain: LockDomain::new(domain), is_trusted: true };
        assert_eq!(Predecessor::of(&[HELD.into()], Duration::ZERO, trusted(7)), Some(Predecessor::GoneHere));
        assert_eq!(Predecessor::of(&[HELD.into()], Duration::ZERO, trusted(8)), None);
    }
}
