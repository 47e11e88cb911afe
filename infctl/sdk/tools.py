"""The tool decorators of both clients. They do the I/O; `tool_run` makes the decisions."""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

import httpx

from infctl.domain.errors import UsageError
from infctl.sdk.calls import Settings
from infctl.sdk.session import Call
from infctl.sdk.tool_run import Invoke, Steps, Tool
from infctl.sdk.transport import timeout_of, translate_errors


class ToolExecutor[Http: (httpx.Client, httpx.AsyncClient)]:
    settings: Settings
    http: Http
    _cancelled_calls: set[asyncio.Task[Any]]  # of an AsyncClient; their threads may still run

    def tool(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str = "",
        idempotent: bool = False,
        compensate: Callable[..., Any] | None = None,
        lease: int = 30,
        wait: float = 600.0,
    ) -> Callable[..., Any]:
        """Decorate `function(key, **arguments)`, so that it runs at most once for each tool call.

        Call the result with a tool call from any chat API, or with a key and keyword arguments. After a run with an
        unknown outcome, an `idempotent` tool runs again. Otherwise `compensate(key, **arguments)` is called to return
        the result or RUN_AGAIN. An executor counts as lost after `lease` seconds without contact. A caller waits up to
        `wait` seconds for another executor of the same call. See `docs/clients/tools.md`.
        """
        if function is None:
            return functools.partial(
                self.tool, name=name, idempotent=idempotent, compensate=compensate, lease=lease, wait=wait
            )
        tool = Tool(self.settings, function, name or function.__name__, idempotent, compensate, lease, wait)
        http = self.http
        if isinstance(http, httpx.Client):
            if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(compensate):
                raise UsageError(f"{tool.name} or its hook is async, which needs AsyncClient.tool")

            def blocking(call: Any, /, **arguments: Any) -> Any:
                return _perform(http, tool.execute(call, arguments), threading.Event())

            return functools.wraps(function)(blocking)

        is_async = inspect.iscoroutinefunction(function) and inspect.iscoroutinefunction(compensate or function)

        async def concurrent(call: Any, /, **arguments: Any) -> Any:
            cancelled = asyncio.Event()
            execution = _perform_async(http, tool.execute(call, arguments), cancelled)
            if is_async:
                return await execution
            # A thread cannot be cancelled, so a task of its own holds the claim and records the outcome.
            task = asyncio.create_task(execution, name="infctl-tool")
            try:
                return await asyncio.shield(task)
            except asyncio.CancelledError:
                cancelled.set()
                task.cancel()
                self._cancelled_calls.add(task)
                task.add_done_callback(self._cancelled_calls.discard)
                raise

        return functools.wraps(function)(concurrent)


def _perform(http: httpx.Client, steps: Steps[Any], stop: threading.Event) -> Any:
    """Perform the steps until they end or `stop` is set."""
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while not stop.is_set():
        try:
            step = resume(value)
        except StopIteration as end:
            return end.value
        try:
            if isinstance(step, Call):
                with translate_errors():
                    value = http.request(**_request(step))
            elif isinstance(step, Invoke):
                value = _invoke(http, step)
            else:
                value = stop.wait(step)
            resume = steps.send
        except Exception as error:
            resume = steps.throw
            value = error
    return None


def _invoke(http: httpx.Client, step: Invoke) -> Any:
    returned = threading.Event()
    threading.Thread(target=_perform, args=(http, step.renewal(), returned), name="infctl-lease", daemon=True).start()
    try:
        return step.function()
    finally:
        returned.set()


async def _perform_async(http: httpx.AsyncClient, steps: Steps[Any], cancelled: asyncio.Event) -> Any:
    """Perform the steps. Once `cancelled` is set, no further function is called."""
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while True:
        try:
            step = resume(value)
        except StopIteration as end:
            return end.value
        try:
            if isinstance(step, Call):
                with translate_errors():
                    value = await http.request(**_request(step))
            elif isinstance(step, Invoke):
                if cancelled.is_set():
                    raise asyncio.CancelledError
                value = await _invoke_async(http, step, cancelled)
            else:
                value = None
                await asyncio.sleep(step)
            resume = steps.send
        except Exception as error:
            resume = steps.throw
            value = error


async def _invoke_async(http: httpx.AsyncClient, step: Invoke, cancelled: asyncio.Event) -> Any:
    """Call the function; a blocking one in a thread, which is awaited even after a cancellation."""

    def start_renewal() -> asyncio.Task[None]:
        return asyncio.create_task(_perform_async(http, step.renewal(), cancelled), name="infctl-lease")

    renewal = start_renewal()
    try:
        if inspect.iscoroutinefunction(step.function):
            return await step.function()
        thread = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, step.function)
        while not thread.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([thread])
            if renewal.cancelling():  # `asyncio.run` cancels every task before it waits for the threads
                renewal = start_renewal()
        result = thread.result()
        return await result if inspect.isawaitable(result) else result
    finally:
        renewal.cancel()


def _request(call: Call) -> dict[str, Any]:
    return {
        "method": call.method,
        "url": call.url,
        "headers": call.headers,
        "content": call.body,
        "timeout": timeout_of(call),
    }
