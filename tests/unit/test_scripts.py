"""What the store keeps of a request makes the same request again, however it came."""

import msgspec
import pytest

from infctl.domain.model import Contract
from infctl.store.codec import decode, encode
from infctl.store.records import EndpointRecord
from infctl.store.stream_records import PromptRecord
from infctl_daemon.gateway.asked import Bundle
from infctl_daemon.gateway.body_chat import read_chat
from infctl_daemon.gateway.body_completion import read_completion
from infctl_daemon.gateway.body_generate import read_generate
from infctl_daemon.gateway.fit import fit
from infctl_daemon.gateway.order import SurfaceName
from infctl_daemon.gateway.script import (
    MOST_ANSWERS,
    MOST_BYTES,
    MOST_IDS,
    MOST_LISTED,
    Unreadable,
    hindrance,
    read_back,
    script_of,
)
from tests.unit.test_detok import TOKENIZER

ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="", model="m", revision="r", tokenizer="",
    tokenizer_digest="", context_length=4096, vocab_size=256, max_running=1, max_queued=1, reasoning_parser="qwen3",
    tool_call_parser="qwen25",
)  # fmt: skip
TOOL = b'{"type":"function","function":{"name":"look","parameters":{"type":"object","properties":{}}}}'


def chat(extra: bytes = b"") -> Bundle:
    asked = read_chat(b'{"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true%s}' % extra)
    return asked.bundle([1, 2, 3], ENDPOINT, TOKENIZER)


def jobs_of(bundle: Bundle):
    return [fit(a, [1, 2, 3], context_length=4096, vocab_size=256, deterministic=False) for a in bundle.answers]


@pytest.mark.parametrize(
    ("surface", "bundle"),
    [
        (SurfaceName.CHAT, chat()),
        (SurfaceName.CHAT, chat(b',"tools":[%s],"stop":["x"],"seed":4,"logit_bias":{"7":-1}' % TOOL)),
        (
            SurfaceName.COMPLETION,
            read_completion(b'{"model":"m","prompt":[1,2,3],"echo":true,"frequency_penalty":0.5}'),
        ),
        (SurfaceName.GENERATE, read_generate(b'{"model":"m","input_ids":[1,2,3],"sampling_params":{"top_k":3}}')),
        (SurfaceName.CHAT, chat(b',"n":3,"seed":4,"logprobs":true,"top_logprobs":2')),
        (SurfaceName.COMPLETION, read_completion(b'{"model":"m","prompt":[[1,2,3],[1,2,3]],"n":2,"best_of":3}')),
    ],
)
def test_a_request_is_the_same_after_the_store(surface: SurfaceName, bundle: Bundle) -> None:
    jobs = jobs_of(bundle)
    for job in jobs:
        job.text = "hi"
    kept = encode(script_of("r1", surface, 7, bundle, jobs, resume=True, sync=False))
    name, shown, same = read_back(decode(PromptRecord, kept), ENDPOINT)
    assert name is surface
    for job, again in zip(jobs, same, strict=True):
        assert (again.sampling, again.stops, again.text, again.prompt_ids) == (job.sampling, job.stops, "hi", [1, 2, 3])
        assert (again.asked.sampling, again.asked.extra) == (job.asked.sampling, job.asked.extra)
    bundle.answers = shown.answers = []
    if bundle.parsing is not None:
        assert shown.parsing is not None and list(shown.parsing.tools) == list(bundle.parsing.tools)
        bundle.parsing = shown.parsing = None
    assert shown == bundle


def test_a_strangers_record_makes_no_request() -> None:
    bundle = chat()
    record = script_of("r1", SurfaceName.CHAT, 7, bundle, jobs_of(bundle), resume=True, sync=False)
    for strange in ({"surface": "poem"}, {"asked": {"model": 5}}, {"ids": [999]}):
        with pytest.raises(Unreadable):
            read_back(msgspec.structs.replace(record, **strange), ENDPOINT)


def test_what_no_other_gateway_could_go_on_with_is_known_beforehand() -> None:
    bundle = chat()
    assert hindrance(bundle, jobs_of(bundle), Contract.CONTINUABLE) == ""
    assert hindrance(bundle, jobs_of(bundle), Contract.NONE) == "not-continuable"
    listed = chat(b',"n":2,"logprobs":true,"top_logprobs":20')
    assert hindrance(listed, jobs_of(listed), Contract.EXACT) == ""
    (large,) = jobs_of(bundle)
    large.prompt_ids = [1] * (MOST_IDS + 1)
    assert hindrance(bundle, [large], Contract.EXACT) == "too-large"
    for much in (
        chat(b',"ebnf":"%s"' % (b"x" * MOST_BYTES)),
        chat(b',"n":%d' % (MOST_ANSWERS + 1)),
        read_generate(b'{"input_ids":[1,2,3],"return_logprob":true,"top_logprobs_num":%d}' % MOST_LISTED),
    ):
        assert hindrance(much, jobs_of(much), Contract.EXACT) == "too-large"
