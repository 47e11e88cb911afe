"""Dashboard input and rendering: key priority, Escape detection and the Strip patch."""

import gc
import os
from collections.abc import Iterator
from queue import Queue
from threading import Event, Thread
from weakref import ref

import pytest
from rich.segment import Segment
from textual.events import Key
from textual.message import Message
from textual.strip import Strip

from infctl.tui.app import KEY_PAINT_SECONDS, MAX_UPDATE_DELAY_SECONDS, update_delay
from infctl.tui.strip_patch import install
from infctl.tui.terminal import TerminalDriver


def test_updates_wait_for_keys_with_a_limit() -> None:
    assert update_delay(100.0, -float("inf"), 100.0) == 0.0
    assert update_delay(100.0, 100.0, 100.0) == pytest.approx(KEY_PAINT_SECONDS)
    assert update_delay(100.0 + KEY_PAINT_SECONDS, 100.0, 100.0) == 0.0
    assert update_delay(100.0 + MAX_UPDATE_DELAY_SECONDS, 100.0 + MAX_UPDATE_DELAY_SECONDS, 100.0) == 0.0


class Typed(TerminalDriver):
    """Keys come from a pipe, without a terminal or an app."""

    def __init__(self, fileno: int) -> None:
        self.fileno = fileno
        self.exit_event = Event()
        self._debug = False
        self.messages: Queue[Message] = Queue()

    def process_message(self, message: Message) -> None:
        self.messages.put(message)

    def next_key(self) -> str:
        message = self.messages.get(timeout=30.0)
        assert isinstance(message, Key)
        return message.key


@pytest.fixture
def typed() -> Iterator[tuple[Typed, int]]:
    read_fd, write_fd = os.pipe()
    terminal = Typed(read_fd)
    thread = Thread(target=terminal.run_input_thread, daemon=True)
    thread.start()
    yield terminal, write_fd
    terminal.exit_event.set()
    thread.join(30.0)
    os.close(read_fd)
    os.close(write_fd)


def test_escape_alone_and_in_sequences(typed: tuple[Typed, int]) -> None:
    terminal, write_fd = typed
    os.write(write_fd, b"\x1b[B")
    assert terminal.next_key() == "down"
    os.write(write_fd, b"\x1b")
    assert terminal.next_key() == "escape"
    os.write(write_fd, "é".encode()[:1])
    os.write(write_fd, "é".encode()[1:])
    assert terminal.next_key() == "é"


def test_painted_strips_are_freed_without_gc() -> None:
    """Without a search for garbage: the dashboard looks for it rarely."""
    install()

    class Line(Strip):
        __slots__ = ("__weakref__",)

    gc.disable()
    try:
        line = Line([Segment("four"), Segment("five")])
        assert [part.text for part in line.divide([8])] == ["fourfive"]
        assert [part.text for part in line.divide([4, 8])] == ["four", "five"]
        reference = ref(line)
        del line
        assert reference() is None
    finally:
        gc.enable()
