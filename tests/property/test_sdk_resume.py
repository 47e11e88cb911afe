"""The SDK yields no gap and no duplicate, wherever a connection is cut and however frames are grouped."""

from __future__ import annotations

import hypothesis.strategies as st
from hypothesis import given

from infctl.sdk.errors import BY_TYPE, DeadlinePassed, GatewayError, Unreachable, refused
from infctl.sdk.session import StreamRequest, StreamSession
from tests.support.fakes.scripted_gateway import STREAM, SURFACES, Said

HEADERS = {"x-infctl-request-id": STREAM, "x-infctl-recovery": "continuable"}
tokens = st.lists(st.integers(0, 150_000), max_size=12)


cuts = st.lists(st.floats(0, 1), max_size=6)  # the share that each connection brings of what it would
pieces = st.sampled_from((1, 7, 100, 5000))  # bytes that are read at once


@given(
    st.sampled_from(SURFACES),
    st.lists(tokens, min_size=1, max_size=3),
    cuts,
    st.lists(st.integers(1, 4), min_size=1, max_size=4),
    pieces,
)
def test_however_it_is_cut_there_is_no_gap_and_no_repeat(
    surface: str, answers: list[list[int]], cuts: list[float], groups: list[int], piece: int
) -> None:
    said = Said(surface, answers)
    course = StreamSession(["http://a", "http://b"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=len(cuts))
    ids: dict[int, list[int]] = {i: [] for i in range(len(answers))}
    text = dict.fromkeys(ids, "")
    finished: list[int] = []
    usages = 0
    for number, share in enumerate([*cuts, 1.0]):
        call = course.call(number)
        assert (call.method == "GET") == (number > 0)
        course.answered(HEADERS)
        turned = groups[number % len(groups) :] + groups[: number % len(groups)]
        sent = b"".join(said.frames(call.headers.get("last-event-id", ""), turned, created=number))
        sent = sent[: int(len(sent) * share)]
        for at in range(0, len(sent), piece):
            for chunk in course.feed(sent[at : at + piece]):
                ids[chunk.index] += chunk.token_ids
                text[chunk.index] += chunk.text
                finished += [chunk.index] if chunk.finish_reason else []
                usages += chunk.usage is not None
        if course.done:
            break
        course.again(Unreachable("cut"), number, 0.5)
    assert course.done
    assert list(ids.values()) == answers
    assert list(text.values()) == [said.text(i) for i in ids]
    assert sorted(finished) == list(ids)
    assert usages == (surface != "generate")


@given(st.sampled_from(SURFACES), st.lists(st.integers(0, 9), min_size=2, max_size=12), st.data())
def test_tokens_that_do_not_follow_are_never_shown(surface: str, answer: list[int], data: st.DataObject) -> None:
    """A frame is lost, or tokens are changed on the way: what is shown stays a beginning of the answer."""
    said = Said(surface, [answer])
    frames = said.frames()
    first = next(i for i, frame in enumerate(frames) if b"\nid: " in frame)
    lost = data.draw(st.integers(first, first + len(answer) - 2))
    body = Said(surface, [[token + 10 for token in answer]]).frames()[lost].partition(b"\nid: ")[0]
    changed = body + b"\nid: " + frames[lost].partition(b"\nid: ")[2]
    broken = [*frames[:lost], *data.draw(st.sampled_from(([], [changed]))), *frames[lost + 1 :]]
    course = StreamSession(["http://a"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=3)
    course.call(0)
    course.answered(HEADERS)
    ids: list[int] = []
    try:
        for chunk in course.feed(b"".join(broken)):
            ids += chunk.token_ids
    except Unreachable:
        assert surface != "generate" or len(broken) == len(frames)
    else:
        # frames of `/generate` hold the whole answer: the next one makes up for one that was lost
        assert surface == "generate" and len(broken) < len(frames)
    assert ids == answer[: len(ids)]


def test_a_stream_that_its_gateway_let_go_of_is_asked_for_at_once_elsewhere() -> None:
    course = StreamSession(["http://a", "http://b"], StreamRequest("/v1/x", b"{}"), until=300.0, retries=3)
    course.call(0.0)
    course.answered(HEADERS)
    course.again(Unreachable("cut"), 0.0, 0.5)
    assert course.call(0.0).url.startswith("http://a")
    gone = refused(503, {"retry-after": "1"}, b'{"error":{"type":"unavailable","code":"moved","retryable":true}}')
    assert course.again(gone, 0.0, 0.5) < 0.2
    assert course.call(0.0).url.startswith("http://b")


ERRORS = st.builds(
    lambda kind, code, again, wait: kind("it says", code=code, retryable=again, retry_after=wait),
    st.sampled_from(list(BY_TYPE.values())),
    st.sampled_from(("", "moved", "position_unknown", "not_found")),
    st.booleans(),
    st.floats(0, 100),
)


@given(
    st.lists(st.tuples(ERRORS | st.builds(Unreachable, st.just("cut"), silent=st.booleans()), st.integers(0, 3))),
    st.integers(0, 6),
    st.booleans(),
    st.booleans(),
)
def test_whatever_goes_wrong_it_ends_within_its_budget_and_its_deadline(
    errors: list[tuple[GatewayError, int]], retries: int, resume: bool, rewind: bool
) -> None:
    """Each connection brings some new tokens, and then its error."""
    said = Said("completion", [list(range(50))])
    course = StreamSession(
        ["http://a", "http://b"], StreamRequest("/v1/x", b"{}", {}, resume, rewind), until=300.0, retries=retries
    )
    now = 0.0
    calls = 0
    shown = 0
    begun = 0
    try:
        for error, tokens in errors:
            call = course.call(now)
            assert 0 < call.patience <= 300 - now
            calls += 1
            course.answered(HEADERS)
            for chunk in course.feed(b"".join(said.frames(call.headers.get("last-event-id", ""))[:tokens])):
                begun += chunk.rewound
                shown = len(chunk.token_ids) if chunk.rewound else shown + len(chunk.token_ids)
                assert chunk.token_ids[-1] == shown - 1, "the next token after those that were shown"
            wait = course.again(error, now, 0.5)
            assert wait >= error.retry_after or error.code == "moved"
            now += wait
            assert now < 300
    except GatewayError as raised:
        assert raised in [error for error, _ in errors] or isinstance(raised, DeadlinePassed)
    assert begun == 0 or rewind
    assert calls <= (retries + 1) * (shown + begun * 50 + 1)


@given(st.binary(max_size=300), st.sampled_from((b"", b"data: ", b'data: {"choices":[', b'data: {"output_ids":')))
def test_whatever_comes_is_a_chunk_or_a_typed_error(noise: bytes, start: bytes) -> None:
    course = StreamSession(["http://a"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=3)
    course.call(0)
    course.answered({})
    try:
        for _ in course.feed(start + noise + b"\n\n"):
            pass
    except GatewayError as error:
        assert error.message
