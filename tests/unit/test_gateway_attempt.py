"""What one attempt tells its stream: the engine's words become events; what cannot be trusted becomes no token."""

from types import SimpleNamespace

import msgspec
import pytest

from infctl.domain import request_events as ev
from infctl.domain.ids import Epoch
from infctl.domain.model import Contract
from infctl.domain.request_events import Break
from infctl_daemon.gateway.attempt import Attempt
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.upstream import End
from infctl_daemon.runtime.metrics import Book

EPOCH = Epoch(1, 2)


@pytest.fixture
def told():
    return []


@pytest.fixture
def attempt(told):
    suspects = []
    core = SimpleNamespace(
        attempt_started=lambda a: None,
        attempt_ended=lambda a: told.append("released"),
        heard=SimpleNamespace(frame=lambda launch: None),
        worker_suspect=lambda launch, kind, why: suspects.append(kind),
        aborted=lambda stream, event: stream.feed(event),
        suspects=suspects,
        admission=SimpleNamespace(refused_by=lambda launch: None),
        breakers=SimpleNamespace(broke=lambda launch, kind, why: None, worked=lambda launch: None),
        recovery=SimpleNamespace(broke=lambda stream, event: stream.feed(event)),
        chronicle=SimpleNamespace(book=Book()),
    )
    job = SimpleNamespace(logprobs=None)
    stream = SimpleNamespace(
        contract=Contract.CONTINUABLE,
        job=job,
        shows_meta=False,
        feed=told.append,
        grow=lambda *_: False,
        close_lane=lambda: None,
        _frame_ids=[],
        _matched=None,
    )
    return Attempt(core, stream, EPOCH, "a-1", 10, b"", b"", 4096)


def say(attempt, ids, finish=None, **extra):
    meta = {"id": "r", "finish_reason": finish}
    data = msgspec.json.encode({"text": "", "output_ids": ids, "meta_info": meta, **extra})
    attempt.on_frame(attempt.upstream.frames.read(data))


def test_tokens_are_placed_after_the_committed_ones(attempt, told):
    say(attempt, [7])
    say(attempt, [7, 8, 9])
    assert told == [ev.TokensArrived(EPOCH, "a-1", 10, 1), ev.TokensArrived(EPOCH, "a-1", 11, 2)]
    assert attempt.stream._frame_ids == [8, 9]


def test_the_end_counts_every_token_of_the_stream(attempt, told):
    say(attempt, [7, 8], {"type": "stop", "matched": 8})
    assert told == [
        ev.TokensArrived(EPOCH, "a-1", 10, 2),
        "released",
        ev.AttemptFinished(EPOCH, "a-1", "stop", 12),
    ]
    assert attempt.stream._matched == 8


@pytest.mark.parametrize(
    ("status", "kind"),
    [(400, Break.ERROR_FRAME), (503, Break.OVERLOADED), (500, Break.ENGINE_FAILED), (None, Break.ABORTED)],
)
def test_an_abort_is_no_end_and_its_ids_are_no_tokens(attempt, told, status, kind):
    say(attempt, [0], {"type": "abort", "message": "m", "status_code": status})
    assert told == ["released", ev.AttemptBroken(EPOCH, "a-1", kind, "m")]
    assert attempt.core.suspects == [], "an answer is no sign of a dead worker"


def test_an_engines_words_are_one_line_that_the_store_takes(attempt, told):
    say(attempt, [0], {"type": "abort", "message": "no\nroom " + "x" * 10_000, "status_code": 500})
    assert told[1].why.startswith("no room x") and len(told[1].why) < 1000


@pytest.mark.parametrize(
    ("end", "kind", "suspect"),
    [
        (End(False, 0, False, "refused"), Break.REFUSED, True),
        (End(True, 200, False, "connection closed"), Break.EOF, True),
        (End(True, 200, False, "connection reset: x"), Break.RESET, True),
        (End(True, 401, False, "response ended", b"Unauthorized"), Break.UNAUTHORIZED, True),
        (End(True, 403, False, "response ended"), Break.UNAUTHORIZED, True),
        (End(True, 400, False, "response ended", b"bad"), Break.ERROR_FRAME, False),
        (End(True, 503, False, "response ended"), Break.OVERLOADED, False),
        (End(True, 500, False, "response ended"), Break.ENGINE_FAILED, False),
    ],
)
def test_each_way_a_connection_ends_has_its_name(attempt, told, end, kind, suspect):
    attempt.on_end(end)
    assert told[0] == "released" and told[1].kind is kind
    assert attempt.core.suspects == ([kind] if suspect else [])


def test_after_its_end_an_attempt_says_nothing_more(attempt, told):
    say(attempt, [7], {"type": "length", "length": 1})
    before = list(told)
    attempt.on_end(End(True, 200, True, "connection closed"))
    assert told == before


def test_an_error_frame_is_about_the_request(attempt, told):
    attempt.on_frame(attempt.upstream.frames.read(b'{"error":{"message":"no","code":400}}'))
    assert told[1] == ev.AttemptBroken(EPOCH, "a-1", Break.ERROR_FRAME, "no")


def test_a_decode_worker_is_not_taken_for_busy_with_prompts_that_another_one_reads():
    prompt = SimpleNamespace(job=SimpleNamespace(prompt_ids=[1] * 9000))
    on_pair = SimpleNamespace(silent=True, launch="d-1", prefill=SimpleNamespace(launch="p-1"), stream=prompt, base=0)
    core = SimpleNamespace(_by_launch={"d-1": [on_pair], "p-1": [on_pair]})
    assert (Core._unanswered(core, "d-1"), Core._unanswered(core, "p-1")) == (0, 9000)


def test_a_bug_of_ours_is_no_word_about_the_worker(attempt, told):
    attempt.on_end(End(True, 200, False, "a bug", bug=True))
    assert told == [ev.GatewayFailed("a bug")] and attempt.core.suspects == []
