"""What a member reports about itself."""

from dataclasses import dataclass
from typing import Any, Literal

from ._wording import with_python_names


@dataclass(frozen=True)
class Readiness:
    """The result of `Map.readiness`. It is true if the member is ready, and its text suits a probe's response."""

    why_not: str | None
    """What the member waits for, or `None` if it is ready."""

    def __bool__(self) -> bool:
        return self.why_not is None

    def __str__(self) -> str:
        return self.why_not or "ready"


@dataclass(frozen=True)
class MemberStatus:
    """One member of the cluster."""

    id: int
    role: Literal["voter", "learner", "joining", "leaving"]
    address: str | None


@dataclass(frozen=True)
class Status:
    """The result of `Map.status`: the cluster as this machine's member sees it."""

    id: int
    role: str
    """One of "leader" and "follower", or during an election "pre-candidate" or "candidate"."""
    leader: int | None
    term: int
    applied: int
    """The log index up to which the member's map is current."""
    members: tuple[MemberStatus, ...]
    tolerates: int | None
    """How many more voters may fail. `None` without a leader."""
    runs_here: bool
    """Whether this process runs the member at the moment."""
    unlisted_voters: tuple[int, ...]
    """The voters that `members` of `start` lacks. Each counts as failed while it is down, until `remove_member`."""
    warnings: tuple[str, ...]
    """Each difference between that list and the cluster, and each wrong address, with its remedy."""


def to_status(fields: dict[str, Any]) -> Status:
    fields["members"] = tuple(MemberStatus(*member) for member in fields["members"])
    fields["unlisted_voters"] = tuple(fields["unlisted_voters"])
    fields["warnings"] = tuple(map(with_python_names, fields["warnings"]))
    return Status(**fields)


def to_reason(reason: str | None) -> str | None:
    return reason and with_python_names(reason)
