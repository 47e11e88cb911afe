"""A prompt record restores the original request, for every API."""

import msgspec
import pytest

from infctl.domain.model import Contract
from infctl.store.codec import decode, encode
from infctl.store.records.streams import PromptRecord
from infctl_daemon.gateway.journal.prompt_record import (
    MAX_CHOICES,
    MAX_LOGPROBS,
    UnreadablePromptRecord,
    blocker,
    restore_jobs,
)
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import ENDPOINT
from tests.unit.gateway.stored_requests import jobs_of, stored

TOOL = b'{"type":"function","function":{"name":"look","parameters":{"type":"object","properties":{}}}}'


def chat(extra: bytes = b"") -> RequestBatch:
    request = read_chat(b'{"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true%s}' % extra)
    return fallback_batch(request, [1, 2, 3], ServedVariant(ENDPOINT, TOKENIZER))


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
def test_prompt_record_round_trip(api: str, batch: RequestBatch) -> None:
    jobs = jobs_of(batch)
    for job in jobs:
        job.text = "hi"
    encoded = encode(stored(api, batch, jobs))
    restored_batch, restored_jobs = restore_jobs(decode(PromptRecord, encoded), ENDPOINT)
    assert decode(PromptRecord, encoded).surface == api
    for job, restored in zip(jobs, restored_jobs, strict=True):
        assert (restored.sampling, restored.stops, restored.text, list(restored.prompt_ids)) == (
            job.sampling,
            job.stops,
            "hi",
            [1, 2, 3],
        )
        assert (restored.request.sampling, restored.request.extra) == (job.request.sampling, job.request.extra)
    batch.answers = restored_batch.answers = []
    if batch.parsing is not None:
        assert restored_batch.parsing is not None and list(restored_batch.parsing.tools) == list(batch.parsing.tools)
        batch.parsing = restored_batch.parsing = None
    assert restored_batch == batch


def test_invalid_record_is_unreadable() -> None:
    batch = chat()
    record = stored("chat", batch)
    for invalid in ({"surface": "poem"}, {"asked": {"model": 5}}, {"ids": [999]}):
        with pytest.raises(UnreadablePromptRecord):
            restore_jobs(msgspec.structs.replace(record, **invalid), ENDPOINT)


def test_takeover_blockers() -> None:
    batch = chat()
    assert blocker(batch, jobs_of(batch), Contract.CONTINUABLE) == ""
    assert blocker(batch, jobs_of(batch), Contract.NONE) == "not-continuable"
    with_logprobs = chat(b',"n":2,"logprobs":true,"top_logprobs":20')
    assert blocker(with_logprobs, jobs_of(with_logprobs), Contract.EXACT) == ""
    (large,) = jobs_of(batch)
    large.prompt_ids = [1] * 1_000_000
    assert blocker(batch, [large], Contract.EXACT) == ""
    for too_large in (
        chat(b',"n":%d' % (MAX_CHOICES + 1)),
        read_generate(b'{"input_ids":[1,2,3],"return_logprob":true,"top_logprobs_num":%d}' % MAX_LOGPROBS),
    ):
        assert blocker(too_large, jobs_of(too_large), Contract.EXACT) == "too-large"
