"""Engine frames and connection ends become stream events; invalid frames produce no tokens."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from infctl.domain.ids import Epoch
from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl_daemon.gateway.health.detector import FailureDetector
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.upstream.connection import ConnectionEnd
from infctl_daemon.gateway.upstream.frames import CumulativeReader, Frame
from infctl_engine.protocol import PARSED_DIFFERENTLY, PARSER_FAILED
from tests.unit.gateway.fake_streams import context

EPOCH = Epoch(1, 2)


@pytest.fixture
def received():
    return []


@pytest.fixture
def attempt(received):
    events = Mock(attempt_ended=lambda attempt: received.append("released"))
    gateway = Mock(context=context(), failover=Mock(on_failure=lambda stream, event: received.append(event)))
    gateway.context.spawn = lambda work: None
    gateway.ownership.confirm = lambda stream, event: received.append(event)
    gateway.quarantine.on_failure.return_value = False
    gateway._may_try_peer.return_value = False
    gateway.attempt_failed = partial(FailureDetector.attempt_failed, gateway)
    stream = Mock(contract=Contract.CONTINUABLE, job=Mock(logprobs=None), shows_meta=False, tokens=[1] * 10)
    stream.job.parsed_differently = False
    stream.grow.return_value = False
    stream.feed.side_effect = stream.complete.side_effect = lambda event, more=None: received.append(event)
    return Attempt(stream, EPOCH, Placement(launch="a-1"), b"", CumulativeReader(4096), events, gateway, Mock())


def suspected(attempt):
    return [call.args[1] for call in attempt.failures.quarantine.on_failure.mock_calls]


def send_frame(attempt, ids, finish=None, **extra):
    meta = {"id": "r", "finish_reason": finish}
    data = msgspec.json.encode({"text": "", "output_ids": ids, "meta_info": meta, **extra})
    attempt.on_frame(attempt.upstream.frames.read(data))


def test_tokens_are_placed_after_the_committed_ones(attempt, received):
    send_frame(attempt, [7])
    send_frame(attempt, [7, 8, 9])
    assert received == [ev.TokensArrived(EPOCH, "a-1", 10, 1), ev.TokensArrived(EPOCH, "a-1", 11, 2)]
    assert attempt.stream.feed.call_args.args[1] == [8, 9]


def test_the_end_counts_every_token_of_the_stream(attempt, received):
    send_frame(attempt, [7, 8], {"type": "stop", "matched": 8})
    assert received == [
        ev.TokensArrived(EPOCH, "a-1", 10, 2),
        "released",
        ev.AttemptFinished(EPOCH, "a-1", "stop", 12),
    ]
    assert attempt.stream.complete.call_args.args[1] == 8


@pytest.mark.parametrize(
    ("status", "kind"),
    [(400, Break.ERROR_FRAME), (503, Break.OVERLOADED), (500, Break.ENGINE_FAILED), (None, Break.ABORTED)],
)
def test_abort_breaks_the_attempt_without_tokens(attempt, received, status, kind):
    send_frame(attempt, [0], {"type": "abort", "message": "m", "status_code": status})
    assert received == ["released", ev.AttemptBroken(EPOCH, "a-1", kind, "m")]
    assert suspected(attempt) == [], "an answer is no sign of a dead worker"


def test_engine_message_is_one_short_line(attempt, received):
    send_frame(attempt, [0], {"type": "abort", "message": "no\nroom " + "x" * 10_000, "status_code": 500})
    assert received[1].why.startswith("no room x") and len(received[1].why) < 1000


@pytest.mark.parametrize(
    ("end", "kind", "suspect"),
    [
        (ConnectionEnd(False, 0, False, "refused"), Break.REFUSED, True),
        (ConnectionEnd(True, 200, False, "connection closed"), Break.EOF, True),
        (ConnectionEnd(True, 200, False, "connection reset: x", reset=True), Break.RESET, True),
        (ConnectionEnd(True, 401, False, "response ended", b"Unauthorized"), Break.UNAUTHORIZED, True),
        (ConnectionEnd(True, 403, False, "response ended"), Break.UNAUTHORIZED, True),
        (ConnectionEnd(True, 400, False, "response ended", b"bad"), Break.ERROR_FRAME, False),
        (ConnectionEnd(True, 503, False, "response ended"), Break.OVERLOADED, False),
        (ConnectionEnd(True, 500, False, "response ended"), Break.ENGINE_FAILED, False),
    ],
)
def test_connection_ends_are_classified(attempt, received, end, kind, suspect):
    attempt.on_end(end)
    assert received[0] == "released" and received[1].kind is kind
    assert suspected(attempt) == ([kind] if suspect else [])


@pytest.mark.parametrize(("opened", "number", "spends"), [(False, 16, False), (False, 17, True), (True, 1, True)])
def test_only_early_failures_to_connect_spend_no_migration(attempt, received, opened, number, spends):
    attempt.epoch = Epoch(1, number)
    if opened:  # and closed before any response, as when the request crashes the engine
        attempt.upstream.connection_made(Mock())
    attempt.on_end(ConnectionEnd(False, 0, False, "refused"))
    assert received[1].spends is spends


def test_finished_attempt_sends_no_more_events(attempt, received):
    send_frame(attempt, [7], {"type": "length", "length": 1})
    before = list(received)
    attempt.on_end(ConnectionEnd(True, 200, True, "connection closed"))
    assert received == before


def test_an_error_frame_is_about_the_request(attempt, received):
    attempt.on_frame(attempt.upstream.frames.read(b'{"error":{"message":"no","code":400}}'))
    assert received[1] == ev.AttemptBroken(EPOCH, "a-1", Break.ERROR_FRAME, "no")


def test_decode_worker_has_no_pending_prefill():
    prompt = SimpleNamespace(job=SimpleNamespace(prompt_tokens=9000))
    on_pair = Mock(silent=True, launch="d-1", prefill=SimpleNamespace(launch="p-1"), stream=prompt, base=0)
    registry = StreamRegistry(Mock())
    for launch in ("d-1", "p-1"):
        registry.join(launch, on_pair)
    assert (registry.pending_prefill("d-1"), registry.pending_prefill("p-1")) == (0, 9000)


def test_gateway_bug_blames_no_worker(attempt, received):
    attempt.on_end(ConnectionEnd(True, 200, False, "a bug", bug=True))
    assert received == [ev.GatewayFailed("a bug")] and suspected(attempt) == []


@pytest.mark.parametrize("error_type", [PARSED_DIFFERENTLY, PARSER_FAILED])
def test_a_parser_error_on_carried_tokens_is_retried(attempt, error_type):
    attempt.failures = Mock()
    attempt.on_frame(Frame(0, [], None, {"type": error_type, "message": "no"}))
    assert Break.NOT_RESTORED in attempt.failures.attempt_failed.call_args.args
    assert attempt.stream.job.parsed_differently


def test_a_parser_error_on_new_tokens_fails_the_request(attempt):
    send_frame(attempt, [7])
    attempt.on_frame(Frame(1, [], None, {"type": PARSER_FAILED, "message": "KeyError"}))
    assert isinstance(attempt.stream.feed.call_args.args[0], ev.GatewayFailed)
    assert suspected(attempt) == []
