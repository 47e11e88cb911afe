"""The events of a background stream depend only on its tokens, and a failed stream ends in a valid way."""

import json
import re
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer

from infctl.domain.request.events import ErrorType
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.responses.response import ResponsesEncoder
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.detokenize import detokenizer_of
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.validation import validate
from tests.unit.gateway.protocols.responses_bodies import translated

TEXT = "100% \N{GRINNING FACE} 漢字 EN and on EN"  # it ends with what could begin the stop string
USAGE = Usage.of(1, 1)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    write_model(folder := tmp_path_factory.mktemp("sim") / "model")
    record = SimpleNamespace(sampling_defaults={}, reasoning_parser="", tool_call_parser="", eos_ids=[])
    return ServedVariant(record, Tokenizer.from_file(str(folder / "tokenizer.json")))


class Reader:
    """One response to the same background request."""

    def __init__(self, served, after=-1):
        batch = fallback_batch(translated(background=True, stream=True, stop="END"), [10], served)
        self.job = validate(batch.answers[0], [10], context_length=999, vocab_size=9999, deterministic=False)
        self.encoder = ResponsesEncoder(batch, 0, served, "r1", lambda stream, job: None)
        self.encoder.start_after(after)
        self.choice = self.encoder.choice_encoder(0, "r1", self.job)
        self.detokenizer = detokenizer_of(self.job, served)
        self.ids = served.tokenizer.encode(TEXT, add_special_tokens=False).ids

    def tokens(self, ids):
        return events(self.choice.tokens(ids, self.detokenizer.feed(ids), b"id: 1\n\n", "note"))

    def read(self, step):
        received = [
            event for start in range(0, len(self.ids), step) for event in self.tokens(self.ids[start : start + step])
        ]
        last = self.choice.finish("stop", None, self.detokenizer.finish(None))
        return received + events(last + self.encoder.final_frames(USAGE))


def events(raw):
    matches = re.findall(rb"event: (\S+)\ndata: (.*)\n\n", raw)
    assert raw == b"".join(b"event: %s\ndata: %s\n\n" % pair for pair in matches)
    return [json.loads(data) for _, data in matches]


def test_events_do_not_depend_on_batching(served):
    all_events = Reader(served).read(1)
    assert "".join(event.get("delta", "") for event in all_events) == TEXT
    for after in range(-1, len(all_events)):
        for step in (2, 5, 1000):
            assert Reader(served, after).read(step) == all_events[after + 1 :]


def test_a_failure_keeps_the_partial_output(served):
    reader = Reader(served)
    received = reader.tokens(reader.ids[:4])
    received += events(reader.encoder.error_frames(ClientError(ErrorType.UNAVAILABLE, "no worker"), USAGE))
    assert [event["sequence_number"] for event in received] == list(range(len(received)))
    error, failed = received[-2:]
    assert (error["type"], error["error"]["retryable"], failed["response"]["status"]) == ("error", True, "failed")
    (item,) = failed["response"]["output"]
    assert (item["status"], item["content"][0]["text"]) == ("incomplete", "".join(e.get("delta", "") for e in received))


def test_a_hand_over_uses_no_sequence_number(served):
    reader = Reader(served)
    received = reader.tokens(reader.ids[:4])
    (moved,) = events(reader.encoder.error_frames(ClientError(ErrorType.UNAVAILABLE, "", code="moved"), USAGE))
    assert moved["sequence_number"] == received[-1]["sequence_number"]


def test_a_move_to_another_variant_repeats_no_event(served):
    first = Reader(served)
    second = Reader(served)
    received = first.tokens([])
    second.encoder.replace(first.encoder)
    second.choice = second.encoder.choice_encoder(0, "r1", second.job)
    assert len(received) == 2 and received + second.read(1) == Reader(served).read(1)
