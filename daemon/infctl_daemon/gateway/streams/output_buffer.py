"""Holds a stream's output back from its subscribers until it may be sent.

It is used for synchronous journalling, and after a process pause until ownership is confirmed. Other streams have no
buffer.
"""

from collections import deque
from collections.abc import Callable, Sequence

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.streams.ports import Subscriber

Notify = Callable[[Subscriber], None]


class OutputBuffer:
    """`count`, `crc` and `length` describe the released tokens and text. `subscribers` is the stream's own list."""

    def __init__(
        self, subscribers: list[Subscriber], count: int, crc: int, length: int, on_tokens: Callable[[], None]
    ) -> None:
        self.count = count
        self.crc = crc
        self.length = length
        self.ending = False
        self.late = False
        self._subscribers = subscribers
        self._on_tokens = on_tokens
        self._waiting: deque[tuple[Sequence[int], str, int, int, str]] = deque()
        self._notify_end: Notify | None = None

    def tokens(self, ids: Sequence[int], text: str, count: int, crc: int, note: str) -> None:
        self._waiting.append((ids, text, count, crc, note))
        self._on_tokens()

    def end(self, notify: Notify) -> None:
        """Queue the end of the stream behind its last token."""
        self._notify_end = notify
        self.ending = True
        self.release(self.count)

    def release(self, upto: int) -> None:
        """Release all output through token number `upto`."""
        while self._waiting and self._waiting[0][2] <= upto:
            frame = self._waiting.popleft()
            _, text, self.count, self.crc, _ = frame
            self.length += len(text)
            for subscriber in self._subscribers:
                subscriber.tokens(*frame)
        if self._notify_end is not None and not self._waiting:
            notify = self._notify_end
            self._notify_end = None
            self.ending = False
            for subscriber in self._subscribers:
                notify(subscriber)

    def rewind(self) -> None:
        """Forget all output, because the stream starts again."""
        self._waiting.clear()
        self.count = self.crc = self.length = 0

    def expire(self) -> None:
        """Fail the subscribers if the end is still waiting for the journal."""
        if self.ending:
            self.late = True
            for subscriber in self._subscribers:
                self.refuse(subscriber)

    @staticmethod
    def refuse(subscriber: Subscriber) -> None:
        """Fail a subscriber because the journal is late."""
        subscriber.fail(ErrorType.UNAVAILABLE, "timed out writing the last tokens to the journal")
