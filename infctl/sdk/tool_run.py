"""The steps of one tool call: claim it, run it or join its executor, and record the outcome.

There is no I/O here. The generators yield steps, and `tools` performs them and sends back each result or exception, so
blocking and async tools share every decision.
"""

import contextlib
import enum
import inspect
import json
import random
import time
import uuid
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from infctl.domain.backoff import backoff_delay
from infctl.domain.errors import UsageError
from infctl.domain.tools.execution import Action, State
from infctl.domain.tools.key import parse_key
from infctl.sdk.calls import Settings
from infctl.sdk.errors import DeadlinePassed, GatewayError, InvalidRequest, Unreachable, refused
from infctl.sdk.session import FIRST_WAIT_S, LONGEST_WAIT_S, Call
from infctl.sdk.tool_errors import ToolFailed, ToolOutcomeUnknown, ToolResultNotRecorded, ToolResultOmitted

REQUEST_S = 20.0
POLL_S = 20.0  # how long a gateway holds a request that joins a running call
# no gateway stores more
MAX_ERROR_CHARACTERS = 1024
MAX_RESULT_CHARACTERS = 1 << 20


class _RunAgain(enum.Enum):
    RUN_AGAIN = enum.auto()


RUN_AGAIN = _RunAgain.RUN_AGAIN
"""Returned by a compensation hook once it is certain that no effect of an earlier run remains."""


@dataclass(frozen=True, slots=True)
class Invoke:
    """Call `function`, and perform the steps of `renewal` until it returns."""

    function: Callable[[], Any]
    renewal: Callable[[], Steps[None]]


type Steps[T] = Generator[Call | Invoke | float, Any, T]
"""A Call is answered with an `httpx.Response`. A number is a pause in seconds."""


@dataclass(eq=False)
class Tool:
    """A function and the options of `Client.tool`."""

    settings: Settings
    function: Callable[..., Any]
    name: str
    idempotent: bool
    compensate: Callable[..., Any] | None
    lease: int
    wait: float
    _gateway: int = 0

    def execute(self, call: Any, overrides: Mapping[str, Any]) -> Steps[Any]:
        """Return the call's result, whoever runs it."""
        key, arguments = read_call(call, overrides)
        try:  # now, because a failure after the claim would leave the outcome unknown
            inspect.signature(self.function).bind(key, **arguments)
            json.dumps(arguments, allow_nan=False)
        except (TypeError, ValueError) as error:
            raise UsageError(f"invalid arguments for {self.name}: {error}") from None
        claim_id = uuid.uuid4().hex
        deadline = time.monotonic() + self.wait
        claim = {"name": self.name, "arguments": arguments, "claim_id": claim_id, "lease_seconds": self.lease}
        claim |= {"idempotent": self.idempotent, "compensate": self.compensate is not None}
        while True:
            execution = yield from self._send(key, claim)
            if execution["action"] != Action.NONE:
                return (yield from self._run(key, arguments, claim_id, execution["action"]))
            if execution["state"] != State.RUNNING:
                return _recorded_result(execution)
            if (seconds_left := deadline - time.monotonic()) <= 0:
                raise DeadlinePassed(f"{key} is still running in another executor", code="deadline", retryable=True)
            yield from self._send(f"{key}?wait={min(seconds_left, POLL_S):.3f}", None, POLL_S + REQUEST_S)

    def _run(self, key: str, arguments: Mapping[str, Any], claim_id: str, action: str) -> Steps[Any]:
        def invoke(function: Callable[..., Any]) -> Invoke:
            return Invoke(partial(function, key, **arguments), partial(self._renew, key, claim_id))

        def record(**outcome: Any) -> Steps[dict[str, Any]]:
            return self._send(f"{key}/result", {"claim_id": claim_id, **outcome})

        try:
            result = RUN_AGAIN
            if action == Action.COMPENSATE and self.compensate is not None:
                result = yield invoke(self.compensate)
                if result is RUN_AGAIN:  # the hook may have outlasted the claim
                    yield from self._send(f"{key}/renew", {"claim_id": claim_id})
            if result is RUN_AGAIN:
                result = yield invoke(self.function)
        except Exception as error:
            state = State.UNKNOWN
            text = f"{type(error).__name__}: {error}"
            if isinstance(error, ToolFailed):
                state = State.FAILED
                text = error.message
                error.key = key
            with contextlib.suppress(GatewayError):  # the lease then expires, which leaves the outcome unknown
                yield from record(state=state, error=text[:MAX_ERROR_CHARACTERS].encode(errors="replace").decode())
            raise
        try:
            with contextlib.suppress(TypeError, ValueError, RecursionError, InvalidRequest):
                if len(json.dumps(result, ensure_ascii=False)) <= MAX_RESULT_CHARACTERS:
                    return (yield from record(result=result))["result"]
            yield from record(result_omitted=True)
        except GatewayError as error:
            message = f"{key} ran, but its result was not recorded: {error.message}"
            raise ToolResultNotRecorded(message, key, result) from error
        return result

    def _renew(self, key: str, claim_id: str) -> Steps[None]:
        """Renew the lease until the claim is lost."""
        while True:
            yield self.lease / 3
            try:
                yield from self._send(f"{key}/renew", {"claim_id": claim_id}, min(REQUEST_S, max(1, self.lease / 4)))
            except GatewayError as error:
                if not error.retryable:
                    return

    def _send(self, path: str, body: Mapping[str, Any] | None, timeout: float = REQUEST_S) -> Steps[dict[str, Any]]:
        """Return the execution from the first gateway that responds. Every ledger request is safe to repeat."""
        addresses = self.settings.addresses
        failures = 0
        content = None if body is None else json.dumps(body, allow_nan=False).encode()
        while True:
            gateway = self._gateway
            url = f"{addresses[gateway]}/v1/tool-executions/{path}"
            try:
                call = Call("POST" if content else "GET", url, {"content-type": "application/json"}, content, timeout)
                return _parse_execution((yield call))
            except GatewayError as error:
                if not error.retryable or error.code == "tool_ledger_full" or failures >= self.settings.retries:
                    raise
            self._gateway = (gateway + 1) % len(addresses)
            failures = failures + 1
            if not failures % len(addresses):
                backoff = backoff_delay(failures // len(addresses), FIRST_WAIT_S, LONGEST_WAIT_S)
                yield backoff * random.uniform(0.5, 1.0)


def read_call(call: Any, overrides: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the key and arguments of a tool call of any chat API, or of a key. Raises UsageError.

    Arguments in `overrides` take the place of the call's.
    """
    key = call if isinstance(call, str) else _field(call, "idempotency_key", "call_id", "id")
    if not isinstance(key, str) or parse_key(key) is None:
        raise UsageError(f"{str(key)[:80]!r} is not the key of a tool call from an infctl gateway")
    if overrides or isinstance(call, str):
        return key, dict(overrides)
    arguments = _field(_field(call, "function") or call, "arguments", "args", "input")
    if _field(call, "type") == "custom_tool_call":
        return key, {"input": arguments}
    if isinstance(arguments, str):
        with contextlib.suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    if not isinstance(arguments, Mapping):
        raise UsageError(f"the arguments of {key} are not a JSON object; the call may have been cut off")
    return key, dict(arguments)


def _field(source: Any, *names: str) -> Any:
    """Return the first of these fields that a dict or an object has."""
    values = (source.get(name) if isinstance(source, Mapping) else getattr(source, name, None) for name in names)
    return next((value for value in values if value is not None), None)


def _parse_execution(response: Any) -> dict[str, Any]:
    if response.status_code != 200:
        raise refused(response.status_code, response.headers, response.content)
    with contextlib.suppress(ValueError):
        if isinstance(execution := response.json(), dict) and execution.get("object") == "tool_execution":
            return execution
    raise Unreachable("the response is not a tool execution")


def _recorded_result(execution: Mapping[str, Any]) -> Any:
    """Return the result that another executor recorded. Raises ToolError."""
    key = execution["key"]
    if execution["state"] == State.FAILED:
        raise ToolFailed(execution["error"] or f"{key} failed", key)
    if execution["state"] != State.SUCCEEDED:
        raise ToolOutcomeUnknown(f"{key} may have taken effect: {execution['error'] or 'its executor was lost'}", key)
    if execution["result_omitted"]:
        raise ToolResultOmitted(f"{key} succeeded, but its result was not recorded", key)
    return execution["result"]
