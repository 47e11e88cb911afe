"""The SDK's exceptions: one for each `error.type` of a gateway, and `Unreachable`.

`retryable` says whether the same request may succeed later. See `docs/clients/errors.md`.
"""

import json
from collections.abc import Mapping
from typing import Any

from infctl.domain.errors import InfctlError


class GatewayError(InfctlError):
    """A request failed. `status` is the HTTP status, or 0 if there was none; `retry_after` is in seconds."""

    def __init__(
        self,
        message: str,
        *,
        code: str = "",
        param: str | None = None,
        retryable: bool = False,
        status: int = 0,
        retry_after: float = 0.0,
    ) -> None:
        super().__init__(message, reason=code or None)
        self.code = code
        self.param = param
        self.retryable = self.recoverable = retryable
        self.status = status
        self.retry_after = retry_after


class InvalidRequest(GatewayError):
    """The request is invalid; `param` names the field."""


class NoSuchStream(InvalidRequest):
    """No stream with this id exists for this principal."""


class ModelNotFound(GatewayError):
    pass


class Unauthorized(GatewayError):
    pass


class Overloaded(GatewayError):
    pass


class Unavailable(GatewayError):
    pass


class DeadlinePassed(GatewayError):
    pass


class Cancelled(GatewayError):
    pass


class NotRecoverable(GatewayError):
    """The worker was lost, and this request could not be continued."""


class Poison(GatewayError):
    """This request crashed several engines. Do not send it again."""


class StreamConflict(GatewayError):
    """The delivered output cannot be continued, or the idempotency key belongs to another request."""


class ToolCallClaimed(StreamConflict):
    """The response cannot start again, because one of its tool calls was claimed."""


class ToolConflict(GatewayError):
    """A tool call was claimed with other arguments or by a later executor, or its request was restarted."""


class InternalError(GatewayError):
    pass


class Unreachable(GatewayError):
    """The retries ran out because no gateway was reachable, or its responses were truncated or invalid."""

    def __init__(self, message: str, *, silent: bool = False) -> None:
        super().__init__(message, code="unreachable", retryable=True)
        self.silent = silent


BY_TYPE: dict[str, type[GatewayError]] = {
    "invalid_request": InvalidRequest,
    "model_not_found": ModelNotFound,
    "unauthorized": Unauthorized,
    "overloaded": Overloaded,
    "unavailable": Unavailable,
    "deadline": DeadlinePassed,
    "cancelled": Cancelled,
    "not_recoverable": NotRecoverable,
    "poison": Poison,
    "conflict": StreamConflict,
    "internal": InternalError,
}
BY_CODE: dict[str, type[GatewayError]] = {
    "not_found": NoSuchStream,
    "tool_call_claimed": ToolCallClaimed,
    **dict.fromkeys(("tool_call_mismatch", "tool_call_superseded", "tool_claim_lost"), ToolConflict),
}


def error_from_body(error: Any, status: int = 0, retry_after: float = 0.0) -> GatewayError:
    """Convert the `error` object of a response or frame into an exception, whatever its shape."""
    if not isinstance(error, dict):
        error = {}
    code = error.get("code")
    param = error.get("param")
    error_type = BY_CODE.get(str(code)) or BY_TYPE.get(str(error.get("type")), InternalError)
    return error_type(
        str(error.get("message") or f"the gateway returned {status or 'an error'} without a message"),
        code=code if isinstance(code, str) else "",
        param=param if isinstance(param, str) else None,
        retryable=error.get("retryable") is True,
        status=status,
        retry_after=retry_after,
    )


def refused(status: int, headers: Mapping[str, str], body: bytes) -> GatewayError:
    """Convert a non-200 response. One from something else, such as a proxy, is retryable if its status is 5xx."""
    try:
        document = json.loads(body)
    except ValueError, RecursionError:
        document = None
    retry_after = _parse_retry_after(headers.get("retry-after", ""))
    if isinstance(document, dict) and isinstance(document.get("error"), dict):
        return error_from_body(document["error"], status, retry_after)
    error_type = Unavailable if status >= 500 else InternalError
    message = f"received status {status} from something other than a gateway"
    return error_type(message, retryable=status >= 500, status=status, retry_after=retry_after)


def _parse_retry_after(text: str) -> float:
    """Parse `Retry-After` as seconds; gateways never send the date form."""
    return float(text) if text.isascii() and text.isdigit() and len(text) < 7 else 0.0
