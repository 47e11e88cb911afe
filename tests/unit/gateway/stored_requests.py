"""The records that the journal keeps of a request and its streams."""

from types import SimpleNamespace

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.gateway.auth.principal import ANYONE, Principal
from infctl_daemon.gateway.journal.prompt_record import prompt_record_of
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.request.options import JournalMode, RequestOptions
from infctl_daemon.gateway.request.prepared import PreparedRequest
from infctl_daemon.gateway.request.validation import validate
from infctl_daemon.gateway.resume.stored_request import StoredRequest, make_reads, read_stored
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()
KEY = KEYS.stream("r1")
REQUEST = "r" + "a" * 26
ID = "r" + "2" * 26
ANN = Principal("ann")
# its gateway is lost, and was on another host, so nothing probes it
STREAM = StreamRecord(
    stream=ID, principal="ann", owner="lost", owner_peer="http://127.0.0.1:1", owner_loopback="elsewhere", term=1,
    attempt=1, state="DECODING",
)  # fmt: skip


def stored(api, batch, jobs=None):
    caller = RequestContext(options=RequestOptions(resume=True))
    prepared = PreparedRequest(caller, api, None, batch, jobs or jobs_of(batch), [], JournalMode.INTERVAL, "", 0.0)
    return prompt_record_of("r1", 7, prepared, sync=False)


def jobs_of(batch: RequestBatch):
    return [
        validate(request, [1, 2, 3], context_length=4096, vocab_size=256, deterministic=False)
        for request in batch.answers
    ]


def record(owner: str, term: int, state: str = "DECODING") -> bytes:
    return encode(StreamRecord(stream="r1", owner=owner, term=term, attempt=1, state=state, incarnation=7))


def stream_of(name: str, logprobs: Logprobs | None = None) -> SimpleNamespace:
    state = SimpleNamespace(epoch=SimpleNamespace(term=1), owned=True)
    fence = Fence(KEYS.stream(name), "a", 7, 1, lambda term: None)
    job = SimpleNamespace(logprobs=logprobs, deltas=[])
    caller = SimpleNamespace(principal=ANYONE)
    return SimpleNamespace(id=name, tokens=[], buffer=None, fence=fence, state=state, job=job, caller=caller)


async def read_request(store: MemoryStore, term: int = 1) -> StoredRequest:
    for name in (f"{REQUEST}00", f"{REQUEST}01"):
        record = StreamRecord(stream=name, owner="a", term=term, attempt=1, state="DECODING")
        await store.put(KEYS.stream(name), encode(record))
    stored = read_stored(KEYS, (await store.txn([], make_reads(KEYS, REQUEST))).gets)
    assert stored is not None
    return stored
