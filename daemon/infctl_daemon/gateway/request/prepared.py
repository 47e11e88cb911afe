"""A request that was validated against one variant of its model, before any quota or capacity is reserved."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec import Struct
from tokenizers import Tokenizer

from infctl.domain.model import Contract, Endpoint, Variant
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.vision import MediaInput

RecoveryContract = tuple[Contract, str]  # with the reason if it is weaker than `exact`
_STRONGEST_FIRST = (Contract.EXACT, Contract.CONTINUABLE, Contract.RESTART_ONLY, Contract.NONE)


def weakest(contracts: list[RecoveryContract]) -> RecoveryContract:
    if len(contracts) > 1:
        return max(contracts, key=lambda contract: _STRONGEST_FIRST.index(contract[0]))
    return contracts[0]


@dataclass(slots=True)
class ServedVariant:
    """One variant of a model. `record` has the longest context among `endpoints`, `shortest` the shortest."""

    record: EndpointRecord
    tokenizer: Tokenizer
    endpoints: Sequence[Endpoint] = ()
    shortest: int = 0
    later_system: bool | None = None  # whether its chat template shows later system messages, once that is known
    media: dict[str, MediaInput | None] = field(default_factory=dict)  # by kind, once known; None: it takes none
    has_chat_layer: bool = False  # all its workers have, so a chat that needs it can run and fail over anywhere

    @property
    def variant(self) -> Variant:
        return self.record.revision, self.record.tokenizer_digest


class PreparedRequest(Struct):
    """`jobs` are the validated choices of `batch`, and `contracts` their recovery contracts.

    `journal` is the mode to use unless etcd is full or `blocker` gives a reason why the request cannot be journalled.
    `arrived_at` is the arrival time in monotonic seconds.
    """

    caller: RequestContext
    api: str
    served: ServedVariant
    batch: RequestBatch
    jobs: list[GenerationJob]
    contracts: list[RecoveryContract]
    journal: JournalMode
    blocker: str
    arrived_at: float
