//! Recognizes the programs of the releases up to 0.9.0, only to refuse them by name. No other file knows their messages.
//!
//! Their hellos have no release, and do not have [today's layout](super::protocol). They state the newest protocol that
//! their sender supports, and the release follows from that.

use super::protocol::OtherRelease;

/// The last protocol of these releases.
const LAST_PROTOCOL: u8 = 7;

/// Returns the sender of a member's or a client's hello, if that is an earlier release. Such a hello begins with the
/// oldest and the newest protocol of its sender, in one byte each.
pub(super) fn sender_of_hello(bytes: &[u8]) -> Option<OtherRelease> {
    let &[1..=LAST_PROTOCOL, newest @ 1..=LAST_PROTOCOL, ..] = bytes else { return None };
    Some(release_of(newest))
}

/// Returns the sender of a guest's hello, if that is an earlier release. Such a hello has a magic, the number 1, and then
/// a number without meaning and the newest protocol, in four bytes each.
pub(super) fn sender_of_guest_hello(bytes: &[u8]) -> Option<OtherRelease> {
    let &[_, _, _, _, newest, ..] = bytes.strip_prefix(b"RAFTGUES\x01\0\0\0")? else { return None };
    Some(release_of(newest))
}

/// Returns the host that has sent an answer of this `kind`, if that is an earlier release. Such a host welcomes the guests
/// of any release, with the kind 0.
pub(super) fn sender_of_answer(kind: u8) -> Option<OtherRelease> {
    (kind == 0).then(any_release)
}

/// Returns the node that has refused a client for `reason`, if that is an earlier release. Such a node cannot decode the
/// client's hello, and says so in words that later releases do not use.
pub fn sender_of_refusal(reason: &str) -> Option<OtherRelease> {
    reason.contains("malformed client hello of").then(any_release)
}

/// Returns what to append to the refusal of a member that has sent `hello`. A member of an earlier release logs any
/// refusal, but its status and its clients' errors show only one with the words "was dropped".
pub fn postscript_for_member(hello: &[u8]) -> &'static str {
    if sender_of_hello(hello).is_some() { " (support for the old protocol was dropped)" } else { "" }
}

fn release_of(protocol: u8) -> OtherRelease {
    let release = match protocol {
        7.. => "0.9.0",
        6 => "0.8.0",
        ..=5 => "0.7.0 or earlier",
    };
    OtherRelease { release: release.into(), is_later: false }
}

fn any_release() -> OtherRelease {
    OtherRelease { release: "0.9.0 or earlier".into(), is_later: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_release_is_named_by_the_newest_protocol_in_its_hello() {
        for (newest, release) in
            [(7, "0.9.0"), (6, "0.8.0"), (5, "0.7.0 or earlier"), (1, "0.7.0 or earlier")]
        {
            let expected = Some(OtherRelease { release: release.into(), is_later: false });
            let of_guest = [&b"RAFTGUES\x01\0\0\0\x05\0\0\0"[..], &[newest, 0, 0, 0, 1]].concat();
            assert_eq!(sender_of_hello(&[1, newest]), expected);
            assert_eq!(sender_of_guest_hello(&of_guest), expected);
        }
        assert_eq!(sender_of_hello(b"\x08\x060.10.0\x00"), None);
    }
}
