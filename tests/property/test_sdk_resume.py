"""The SDK yields no gap and no duplicate, wherever a connection is cut and however frames are grouped."""

import hypothesis.strategies as st
from hypothesis import given

from infctl.sdk.errors import BY_TYPE, DeadlinePassed, GatewayError, Unreachable, refused
from infctl.sdk.session import StreamRequest, StreamSession
from tests.support.fakes.scripted_gateway import STREAM, SURFACES, StreamScript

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
def test_resume_has_no_gap_or_repeat(
    surface: str, answers: list[list[int]], cuts: list[float], groups: list[int], piece: int
) -> None:
    script = StreamScript(surface, answers)
    session = StreamSession(["http://a", "http://b"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=len(cuts))
    ids: dict[int, list[int]] = {i: [] for i in range(len(answers))}
    text = dict.fromkeys(ids, "")
    finished: list[int] = []
    usages = 0
    for number, share in enumerate([*cuts, 1.0]):
        call = session.call(number)
        assert (call.method == "GET") == (number > 0)
        session.answered(HEADERS)
        turned = groups[number % len(groups) :] + groups[: number % len(groups)]
        sent = b"".join(script.frames(call.headers.get("last-event-id", ""), turned, created=number))
        sent = sent[: int(len(sent) * share)]
        for at in range(0, len(sent), piece):
            for chunk in session.feed(sent[at : at + piece]):
                ids[chunk.index] += chunk.token_ids
                text[chunk.index] += chunk.text
                finished += [chunk.index] if chunk.finish_reason else []
                usages += chunk.usage is not None
        if session.done:
            break
        session.again(Unreachable("cut"), number, 0.5)
    assert session.done
    assert list(ids.values()) == answers
    assert list(text.values()) == [script.text(i) for i in ids]
    assert sorted(finished) == list(ids)
    assert usages == (surface != "generate")


@given(st.sampled_from(SURFACES), st.lists(st.integers(0, 9), min_size=2, max_size=12), st.data())
def test_mismatched_tokens_are_never_yielded(surface: str, answer: list[int], data: st.DataObject) -> None:
    """A frame is lost, or tokens are changed on the way: what is shown stays a beginning of the answer."""
    script = StreamScript(surface, [answer])
    frames = script.frames()
    first = next(i for i, frame in enumerate(frames) if b"\nid: " in frame)
    lost = data.draw(st.integers(first, first + len(answer) - 2))
    body = StreamScript(surface, [[token + 10 for token in answer]]).frames()[lost].partition(b"\nid: ")[0]
    changed = body + b"\nid: " + frames[lost].partition(b"\nid: ")[2]
    broken = [*frames[:lost], *data.draw(st.sampled_from(([], [changed]))), *frames[lost + 1 :]]
    session = StreamSession(["http://a"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=3)
    session.call(0)
    session.answered(HEADERS)
    ids: list[int] = []
    try:
        for chunk in session.feed(b"".join(broken)):
            ids += chunk.token_ids
    except Unreachable:
        assert surface != "generate" or len(broken) == len(frames)
    else:
        # frames of `/generate` hold the whole answer: the next one makes up for one that was lost
        assert surface == "generate" and len(broken) < len(frames)
    assert ids == answer[: len(ids)]


def test_moved_stream_retries_other_gateway_at_once() -> None:
    session = StreamSession(["http://a", "http://b"], StreamRequest("/v1/x", b"{}"), until=300.0, retries=3)
    session.call(0.0)
    session.answered(HEADERS)
    session.again(Unreachable("cut"), 0.0, 0.5)
    assert session.call(0.0).url.startswith("http://a")
    gone = refused(503, {"retry-after": "1"}, b'{"error":{"type":"unavailable","code":"moved","retryable":true}}')
    assert session.again(gone, 0.0, 0.5) < 0.2
    assert session.call(0.0).url.startswith("http://b")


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
def test_retries_respect_budget_and_deadline(
    errors: list[tuple[GatewayError, int]], retries: int, resume: bool, rewind: bool
) -> None:
    """Each connection brings some new tokens, and then its error."""
    script = StreamScript("completion", [list(range(50))])
    session = StreamSession(
        ["http://a", "http://b"], StreamRequest("/v1/x", b"{}", {}, resume, rewind), until=300.0, retries=retries
    )
    now = 0.0
    calls = 0
    yielded = 0
    rewinds = 0
    try:
        for error, tokens in errors:
            call = session.call(now)
            assert 0 < call.patience <= 300 - now
            calls += 1
            session.answered(HEADERS)
            for chunk in session.feed(b"".join(script.frames(call.headers.get("last-event-id", ""))[:tokens])):
                rewinds += chunk.rewound
                yielded = len(chunk.token_ids) if chunk.rewound else yielded + len(chunk.token_ids)
                assert chunk.token_ids[-1] == yielded - 1, "the next token after those that were shown"
            wait = session.again(error, now, 0.5)
            assert wait >= error.retry_after or error.code == "moved"
            now += wait
            assert now < 300
    except GatewayError as raised:
        assert raised in [error for error, _ in errors] or isinstance(raised, DeadlinePassed)
    assert rewinds == 0 or rewind
    assert calls <= (retries + 1) * (yielded + rewinds * 50 + 1)


@given(st.binary(max_size=300), st.sampled_from((b"", b"data: ", b'data: {"choices":[', b'data: {"output_ids":')))
def test_garbage_gives_chunk_or_typed_error(noise: bytes, start: bytes) -> None:
    session = StreamSession(["http://a"], StreamRequest("/v1/x", b"{}"), until=1e9, retries=3)
    session.call(0)
    session.answered({})
    try:
        for _ in session.feed(start + noise + b"\n\n"):
            pass
    except GatewayError as error:
        assert error.message
