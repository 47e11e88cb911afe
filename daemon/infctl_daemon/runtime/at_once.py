"""Tasks that begin at once, and not with the event loop's next turn, before which everything else has its own.

Python 3.12 has them itself (`eager_start`). Kept true: what runs in the first step sees its own task and a context of
its own, as in any other step, and may wait for whatever it likes.
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

Result = TypeVar("Result")

if sys.version_info >= (3, 12):

    def begin(work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Take the first step of `work` now. What it raises is its task's."""
        return asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True)

else:

    def begin(work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Take the first step of `work` now. What it raises is its task's."""
        loop, context = asyncio.get_running_loop(), contextvars.copy_context()
        begun = Begun(work)
        task = loop.create_task(begun, context=context)
        if (outer := asyncio.current_task(loop)) is not None:
            asyncio.tasks._leave_task(loop, outer)
        asyncio.tasks._enter_task(loop, task)
        try:
            context.run(begun.begin)
        finally:
            asyncio.tasks._leave_task(loop, task)
            if outer is not None:
                asyncio.tasks._enter_task(loop, outer)
        return task


class Begun(Coroutine[Any, Any, Result]):
    """Work whose first step `begin` takes: a task made of it goes on from there, or hears how it ended."""

    __slots__ = ("_end", "_waits_for", "_work")

    def __init__(self, work: Coroutine[Any, Any, Result]) -> None:
        self._work = work
        self._end: BaseException | None = None
        self._waits_for: Any = None

    def begin(self) -> None:
        try:
            self._waits_for = self._work.send(None)
        except BaseException as end:
            self._end = end

    def send(self, value: Any) -> Any:
        self._tell_end()
        if (first := self._waits_for) is not None:
            self._waits_for = None
            return first
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        try:
            if isinstance(self._end, StopIteration):
                self._end = None
                raise error[0]  # who cancels it relies on that, and not on a result
            self._tell_end()
            first, self._waits_for = self._waits_for, None
            if first is not None and isinstance(error[0], asyncio.CancelledError) and first.cancel():
                return first  # as `Task.cancel` does: what is waited for ends first
            return self._work.throw(*error)
        finally:
            del error  # its traceback knows this frame, and all that the work had in hand

    def _tell_end(self) -> None:
        end, self._end = self._end, None
        try:
            if end is not None:
                raise end
        finally:
            del end  # its traceback knows this frame

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, Any, Result]:
        return self._work.__await__()
