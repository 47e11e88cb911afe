"""A prompt record restores the original request, for every API."""

import msgspec
import pytest

from infctl.domain.model import Contract
from infctl.store.codec import decode, encode
from infctl.store.records import EndpointRecord
from infctl.store.stream_records import PromptRecord
from infctl_daemon.gateway.journal.prompt_record import (
    MAX_CHOICES,
    MAX_LOGPROBS,
    UnreadablePromptRecord,
    blocker,
    prompt_record_of,
    restore_jobs,
)
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.options import JournalMode, RequestOptions
from infctl_daemon.gateway.request.prepared import PreparedRequest, ServedVariant
from infctl_daemon.gateway.request.validation import validate
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER

ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="", model="m", revision="r", tokenizer="",
    tokenizer_digest="", context_length=4096, vocab_size=256, max_running=1, max_queued=1, reasoning_parser="qwen3",
    tool_call_parser="qwen25",
)  # fmt: skip
TOOL = b'{"type":"function","function":{"name":"look","parameters":{"type":"object","properties":{}}}}'


def stored(api, batch, jobs=None):
    caller = RequestContext(options=RequestOptions(resume=True))
    prepared = PreparedRequest(caller, api, None, batch, jobs or jobs_of(batch), [], JournalMode.INTERVAL, "", 0.0)
    return prompt_record_of("r1", 7, prepared, sync=False)


def chat(extra: bytes = b"") -> RequestBatch:
    asked = read_chat(b'{"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true%s}' % extra)
    return fallback_batch(asked, [1, 2, 3], ServedVariant(ENDPOINT, TOKENIZER))


def jobs_of(batch: RequestBatch):
    return [validate(a, [1, 2, 3], context_length=4096, vocab_size=256, deterministic=False) for a in batch.answers]


@pytest.mark.parametrize(
    ("api", "batch"),
    [
        ("chat", chat()),
        ("chat", chat(b',"tools":[%s],"stop":["x"],"seed":4,"logit_bias":{"7":-1}' % TOOL)),
        (
            "completion",
            read_completion(b'{"model":"m","prompt":[1,2,3],"echo":true,"frequency_penalty":0.5}'),
        ),
        ("generate", read_generate(b'{"model":"m","input_ids":[1,2,3],"sampling_params":{"top_k":3}}')),
        ("chat", chat(b',"n":3,"seed":4,"logprobs":true,"top_logprobs":2')),
        ("completion", read_completion(b'{"model":"m","prompt":[[1,2,3],[1,2,3]],"n":2,"best_of":3}')),
    ],
)
def test_a_request_is_the_same_after_the_store(api: str, batch: RequestBatch) -> None:
    jobs = jobs_of(batch)
    for job in jobs:
        job.text = "hi"
    kept = encode(stored(api, batch, jobs))
    shown, same = restore_jobs(decode(PromptRecord, kept), ENDPOINT)
    assert decode(PromptRecord, kept).surface == api
    for job, again in zip(jobs, same, strict=True):
        assert (again.sampling, again.stops, again.text, again.prompt_ids) == (job.sampling, job.stops, "hi", [1, 2, 3])
        assert (again.request.sampling, again.request.extra) == (job.request.sampling, job.request.extra)
    batch.answers = shown.answers = []
    if batch.parsing is not None:
        assert shown.parsing is not None and list(shown.parsing.tools) == list(batch.parsing.tools)
        batch.parsing = shown.parsing = None
    assert shown == batch


def test_a_strangers_record_makes_no_request() -> None:
    batch = chat()
    record = stored("chat", batch)
    for strange in ({"surface": "poem"}, {"asked": {"model": 5}}, {"ids": [999]}):
        with pytest.raises(UnreadablePromptRecord):
            restore_jobs(msgspec.structs.replace(record, **strange), ENDPOINT)


def test_what_no_other_gateway_could_go_on_with_is_known_beforehand() -> None:
    batch = chat()
    assert blocker(batch, jobs_of(batch), Contract.CONTINUABLE) == ""
    assert blocker(batch, jobs_of(batch), Contract.NONE) == "not-continuable"
    listed = chat(b',"n":2,"logprobs":true,"top_logprobs":20')
    assert blocker(listed, jobs_of(listed), Contract.EXACT) == ""
    (large,) = jobs_of(batch)
    large.prompt_ids = [1] * 1_000_000
    assert blocker(batch, [large], Contract.EXACT) == ""
    for much in (
        chat(b',"n":%d' % (MAX_CHOICES + 1)),
        read_generate(b'{"input_ids":[1,2,3],"return_logprob":true,"top_logprobs_num":%d}' % MAX_LOGPROBS),
    ):
        assert blocker(much, jobs_of(much), Contract.EXACT) == "too-large"
