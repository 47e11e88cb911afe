"""A KV transfer belongs to one attempt, and a report that does not match it is dropped and counted."""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from infctl.domain.ids import Epoch
from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl_daemon.gateway.streams.attempt import Attempt, PrefillAttempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.streams.transfer import bind
from infctl_daemon.gateway.upstream.frames import CumulativeReader

EPOCH = Epoch(1, 1)


def worker(launch, **overrides):
    fields = {"group": launch[0], "generation": 1, "revision": "new", "legacy_revision": "old", "kv_identity": ""}
    return SimpleNamespace(launch=launch, **fields | overrides)


PREFILL = worker("p-1")
DECODE = worker("d-1")


@pytest.fixture
def attempt():
    job = Mock(logprobs=None, request=Mock(extra={}))
    stream = Mock(contract=Contract.CONTINUABLE, job=job, shows_meta=False, tokens=[], state=Mock(prefill="p-1"))
    stream.grow.return_value = False
    placement = Placement(launch="d-1", rid="r", transfer=bind("r", PREFILL, DECODE, 10))
    attempt = Attempt(stream, EPOCH, placement, b"", CumulativeReader(4096), Mock(), Mock(), Mock())
    attempt.prefill = PrefillAttempt(attempt, "p-1", b"", CumulativeReader(4096))
    return attempt


def report(half, finish=None, **changed):
    meta = {"id": "r", "finish_reason": finish, "prompt_tokens": 10, "weight_version": "new", **changed}
    half.on_frame(half.upstream.frames.read(msgspec.json.encode({"text": "", "output_ids": [7], "meta_info": meta})))


def test_room_depends_on_every_binding():
    transfers = [
        ("r", PREFILL, DECODE, 10),
        ("s", PREFILL, DECODE, 10),
        ("r", PREFILL, DECODE, 11),
        ("r", worker("p-2"), DECODE, 10),
        ("r", PREFILL, worker("d-2"), 10),
        ("r", worker("p-1", generation=2), DECODE, 10),
        ("r", PREFILL, worker("d-1", generation=2), 10),
        ("r", worker("p-1", revision="other"), DECODE, 10),
    ]
    assert len({bind(*args).room for args in transfers}) == len(transfers)


@pytest.mark.parametrize("revision", ["new", "old"])
def test_a_matching_completion_ends_the_transfer(attempt, revision):
    report(attempt.prefill, {"type": "length"}, weight_version=revision, after_prefill=0.25)
    report(attempt)
    events = [call.args[0] for call in attempt.stream.feed.mock_calls]
    assert events == [ev.TransferDone(EPOCH, "d-1"), ev.TokensArrived(EPOCH, "d-1", 0, 1)]
    attempt.failures.transfer_ended.assert_called_once_with("p-1", "d-1", "completed")
    assert attempt.placement.transfer.seconds == 0.25


@pytest.mark.parametrize("changed", [{"id": "another"}, {"weight_version": "other"}, {"prompt_tokens": 9}])
@pytest.mark.parametrize("half", ["prefill", "decode"])
def test_mismatched_completion_is_dropped_and_counted(attempt, half, changed):
    report(attempt.prefill if half == "prefill" else attempt, {"type": "length"}, **changed)
    attempt.stream.feed.assert_not_called()
    attempt.failures.transfer_ended.assert_called_once_with("p-1", "d-1", "mismatched")
    assert attempt.failures.attempt_failed.call_args.args[1:3] == ("p-1", Break.TRANSFER)
