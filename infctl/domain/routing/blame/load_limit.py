"""Decides how many requests a group gets once crashes have followed load (ADR 37). Pure."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from infctl.domain.routing.blame.poison import BLAMES_FOR_REFUSAL, History

EVIDENCE_SECONDS = 1800.0  # holds three crashes of a model that takes ten minutes to load
MIN_CRASHES = 3  # two happen by chance, and to every poison request
MIN_LOAD = 8  # with fewer requests, one of them is a likelier cause than their number,
MIN_LIGHT_CRASHES = 5  # unless there are more crashes than a poison request causes among others
CRASHED_SHARE = 0.25  # of the groups; a large pool has a few crashes at any load
NEAR_LIMIT = 0.75  # of a limit; gateways round their shares down, and slots take a moment to refill
# Between two raises, by the number of crashes that raising has caused. The first verdict may be wrong, so it ends soon.
RAISE_SECONDS = (30.0, 600.0, 1800.0)
END_FACTOR = 1.5  # of the load that crashed; gateways round their shares down, so reaching it proves nothing


class Crash(NamedTuple):
    limit_name: str
    launch: str
    load: int
    is_out_of_memory: bool = False


class Limit(Protocol):
    """The limit in force, and the crashed launches that led to it."""

    @property
    def limit(self) -> int: ...
    @property
    def has_risen(self) -> bool: ...
    @property
    def launches(self) -> Sequence[str]: ...


def find_evidence(crashes: list[Crash], sustained: int, groups: int, limit: int = 0) -> list[Crash]:
    """Return the crashes that call for a lower limit after the last one, or [].

    `sustained` is the most requests that one of the `groups` has lately run for a while. `limit` is the present one.
    Memory grows with the contexts too, so if that ran out, having survived a load proves little.
    """
    last = crashes[-1]
    if limit and last.load >= max(2, NEAR_LIMIT * limit):  # an engine may bear too much for a while
        return [last]
    heavy = [crash for crash in crashes if crash.load > max(1, sustained // 2 if crash.is_out_of_memory else sustained)]
    telling = [crash for crash in heavy if crash.load >= MIN_LOAD or crash.is_out_of_memory]
    evidence = heavy if len(heavy) >= MIN_LIGHT_CRASHES else telling
    return evidence if last in evidence and len(evidence) >= max(MIN_CRASHES, CRASHED_SHARE * groups) else []


def list_explained(evidence: list[Crash], sustained: int, current: Limit | None, refused: list[History]) -> list[str]:
    """Return the launches whose crashes the load explains, so that no request is blamed for them.

    `refused` has the requests that the last crash has got refused.
    """
    is_back_after_refusal = len(refused) == 1 and refused[0].times_blamed > BLAMES_FOR_REFUSAL
    # Once the limit has been raised, each crash occurs at a record load, so load cannot clear a request.
    if is_back_after_refusal or (current and current.has_risen):
        return []
    safe_load = max(sustained, current.limit if current else 0)
    return [crash.launch for crash in evidence if crash.load > safe_load]


def find_overload(evidence: list[Crash], launch: str, current: Limit | None, refused: list[History]) -> Crash | None:
    """Return the crash from which a new limit follows after that of `launch`, if one does."""
    if not evidence or len(refused) == 1:
        return None  # It counts if crashes go on without that request, which may have been just one too many.
    lightest = min(evidence, key=lambda crash: crash.load)
    if current and (launch in current.launches or lightest.load > raise_limit(current.limit)):
        return None  # a peer was quicker, or these requests had started before the limit
    return lightest


def lower_limit(crash: Crash, sustained: int) -> int:
    """Return half the load that crashed, or more if engines have borne more."""
    if crash.load > sustained:
        return max(crash.load // 2, sustained)
    if crash.is_out_of_memory:
        return crash.load // 2
    return crash.load - max(1, crash.load // 8)  # only one step, because the crash may have another cause


def raise_limit(limit: int) -> int:
    """Add an eighth, so that six steps undo a halving."""
    return limit + max(1, limit // 8)
