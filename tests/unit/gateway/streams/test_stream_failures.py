"""An internal error fails only the affected stream."""

from unittest.mock import Mock

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import Phase
from infctl_daemon.gateway.streams.stream import Stream
from tests.unit.gateway.fake_streams import Reader, feed_tokens, observe, stream_of


def make_stream_with_reader() -> tuple[Stream, Reader]:
    stream = stream_of()
    reader = Reader("completion")
    stream.subscribe(reader.part)
    return stream, reader


def test_detokenizer_error_fails_and_aborts_the_stream(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stream, reader = make_stream_with_reader()
    feed_tokens(stream, [65])
    monkeypatch.setattr(type(stream.detok), "feed", lambda *_: 1 // 0)
    feed_tokens(stream, [66])
    assert stream.state.phase is Phase.FAILED and stream.ended.is_set()
    assert reader.answer.error is not None and reader.answer.error[0] is ErrorType.INTERNAL
    assert stream._dispatcher.aborted == ["a-1"], "its engine does not go on for nobody"
    assert "ZeroDivisionError" in capsys.readouterr().out


def test_error_at_finish_closes_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    stream, reader = make_stream_with_reader()
    recorded: list[str] = []
    observer = Mock(state_changed=lambda changed: recorded.append(changed.why_failed))
    observe(stream, observer)
    feed_tokens(stream, [65])
    monkeypatch.setattr(type(stream.detok), "finish", lambda *_: 1 // 0)
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "stop", 1))
    assert stream.ended.is_set() and observer.closed.call_count == 1
    assert reader.answer.error is not None and reader.answer.error[0] is ErrorType.INTERNAL
    assert recorded[-1].startswith("internal: ")
