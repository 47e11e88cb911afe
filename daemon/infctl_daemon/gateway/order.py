"""A client's request once it was examined: who asks for what, of which model. Nothing is taken for it yet."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from msgspec import Struct
from tokenizers import Tokenizer

from infctl.domain.model import Contract, Endpoint, Variant
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.asked import Bundle, Job
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.wishes import JournalMode

Promise = tuple[Contract, str]  # with the reason where it is less than `exact`
_STRONGEST_FIRST = (Contract.EXACT, Contract.CONTINUABLE, Contract.RESTART_ONLY, Contract.NONE)


def weakest(promises: list[Promise]) -> Promise:
    return max(promises, key=lambda promise: _STRONGEST_FIRST.index(promise[0])) if len(promises) > 1 else promises[0]


class SurfaceName(StrEnum):
    CHAT = "chat"
    COMPLETION = "completion"
    GENERATE = "generate"


@dataclass(slots=True)
class Served:
    """One variant of a model. `record` has the longest context of its `endpoints`, `shortest` is the shortest."""

    record: EndpointRecord
    tokenizer: Tokenizer
    endpoints: Sequence[Endpoint] = ()
    shortest: int = 0

    @property
    def variant(self) -> Variant:
        return self.record.revision, self.record.tokenizer_digest


class Order(Struct):
    """`jobs` are the answers of `bundle`, each found to fit and with one of the `promises`.

    `journal` is how it would be journalled, were it not for a `hindrance` (`script.hindrance`; "": none) or a full
    store. `came_at` is in monotonic seconds.
    """

    caller: Caller
    surface: SurfaceName
    served: Served
    bundle: Bundle
    jobs: list[Job]
    promises: list[Promise]
    journal: JournalMode
    hindrance: str
    came_at: float
