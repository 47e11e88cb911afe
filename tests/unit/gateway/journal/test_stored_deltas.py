"""A takeover finds the engine's deltas and its parser state in the journal."""

from infctl.store.codec import decode, encode
from infctl.store.records.streams import PromptRecord
from infctl_daemon.gateway.journal.prompt_record import restore_jobs
from infctl_daemon.gateway.protocols.chat.engine_chat import engine_batch
from infctl_engine.protocol import Rendered
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import DEFAULTS
from tests.support.store.memory_store import MemoryStore
from tests.support.store.storage import make_token_log
from tests.unit.gateway.endpoint_records import ENDPOINT
from tests.unit.gateway.journal.running_writer import running
from tests.unit.gateway.protocols.chats import chat
from tests.unit.gateway.stored_requests import KEYS, REQUEST, read_request, stored, stream_of


async def test_deltas_survive_two_takeovers():
    store = MemoryStore()
    lease = (await store.grant(60)).id
    stream = stream_of(f"{REQUEST}00")
    async with running(store) as journal:
        token_log = make_token_log(store, journal, lambda: lease, DEFAULTS.journal)
        token_log.follow(stream, sync=False)
        for number in range(200):
            stream.tokens += [number] * 3
            stream.job.deltas += [(), None, (("call", "look"), ("arguments", f"[{number}]"))]
            token_log.flush()
        await until(lambda: journal.lag == 0, 20, "written")
    for term in (1, 2, 3):
        parsed, plain = (await read_request(store, term)).choices
        assert parsed.tokens == stream.tokens
        assert parsed.deltas == stream.job.deltas
        assert plain.deltas == []
        store = MemoryStore()  # the earlier owner's lease has expired
        for put in parsed.segments(KEYS, 0):
            await store.put(put.key, put.value)


def test_parser_state_and_model_stops_are_restored():
    rendered = Rendered([1, 2, 3], {"stop": ["mine", "EOT"]}, parser_state="state")
    batch = engine_batch(chat(stop="mine", n=2), rendered, ENDPOINT)
    record = decode(PromptRecord, encode(stored("chat", batch)))
    restored, jobs = restore_jobs(record, ENDPOINT)
    assert [job.request.parser_state for job in jobs] == ["state", "state"]
    assert restored.model_stops == ["EOT"]
