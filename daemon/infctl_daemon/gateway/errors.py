"""Client errors (docs/clients/errors.md): one format, a stable type, and whether a retry can help."""

import re
from collections.abc import Callable
from typing import Any

import msgspec
import structlog
from aiohttp import web

from infctl.domain.request.events import RETRYABLE, ErrorType

log = structlog.get_logger()
MAX_MESSAGE_LENGTH = 400  # characters of an engine's message shown to a client
INTERNAL_ERROR = "internal gateway error; see the gateway's log"
_INLINE_DATA = re.compile(r"(?<=;base64,)\S+")
_object_decoder = msgspec.json.Decoder(dict[str, Any])
STATUS = {
    ErrorType.INVALID_REQUEST: 400,
    ErrorType.UNAUTHORIZED: 401,
    ErrorType.MODEL_NOT_FOUND: 404,
    ErrorType.CONFLICT: 409,
    ErrorType.CANCELLED: 499,
    ErrorType.OVERLOADED: 503,
    ErrorType.UNAVAILABLE: 503,
    ErrorType.DEADLINE: 504,
    ErrorType.NOT_RECOVERABLE: 502,
    ErrorType.POISON: 500,
    ErrorType.INTERNAL: 500,
}


class ClientError(Exception):
    """An error for a client. `param` names the field at fault; `retry_after` is in seconds (0: unknown).

    `headers` are those that a successful response would have had. `was_admitted`: the request has had streams.
    """

    def __init__(
        self,
        error: ErrorType,
        message: str,
        *,
        code: str | None = None,
        param: str | None = None,
        status: int = 0,
        retry_after: int = 0,
    ) -> None:
        super().__init__(message)
        self.error = error
        self.message = message
        self.code = code
        self.param = param
        self.status = status or STATUS[error]
        self.headers: dict[str, str] = {}
        self.was_admitted = False
        self.retry_after = retry_after or int(error in (ErrorType.OVERLOADED, ErrorType.UNAVAILABLE))

    @property
    def body(self) -> dict[str, Any]:
        return error_body(self.error, self.message, code=self.code, param=self.param)


class WorkersLost(ClientError):
    """The workers that were to prepare a request are gone. `received` of them may have started on it."""

    def __init__(self, message: str, received: int) -> None:
        super().__init__(ErrorType.UNAVAILABLE, message)
        self.received = received


class GatewayTrouble(ClientError):
    """This gateway could not ask a worker, through no fault of the worker."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorType.UNAVAILABLE, message)


ErrorShape = Callable[[ClientError], dict[str, Any]]
ERROR_SHAPES = web.AppKey("error_shapes", dict[str, ErrorShape])  # by path prefix, for APIs with their own format


def error_body(error: ErrorType, message: str, *, code: str | None = None, param: str | None = None) -> dict[str, Any]:
    return {
        "error": {
            "message": message,
            "type": error.value,
            "code": code or error.value,
            "param": param,
            "retryable": error in RETRYABLE,
        }
    }


def engine_message(raw: bytes) -> str:
    """Extract a one-line message from an engine's error body, without paths or source code."""
    try:
        body = _object_decoder.decode(raw)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return first_line(raw.decode("utf-8", "replace"))
    error = body.get("error")
    message = error.get("message") if isinstance(error, dict) else body.get("message") or error
    return first_line(str(message or "no reason given"))


def first_line(text: str) -> str:
    """Return the first paragraph as one line; the rest of an engine's message points into its source.

    Quoted media is left out, because the line is also logged.
    """
    return _INLINE_DATA.sub("...", " ".join(text.partition("\n\n")[0].split())[:MAX_MESSAGE_LENGTH])


def invalid(message: str, param: str | None = None, *, code: str | None = None) -> ClientError:
    return ClientError(ErrorType.INVALID_REQUEST, message, param=param, code=code)


def not_served(route: str, reason: str, *, code: str = "route_not_served") -> ClientError:
    """A 404, as for any unknown path: client libraries would retry a 501."""
    message = f"{route[:200]} is not served: {reason}"
    return ClientError(ErrorType.INVALID_REQUEST, message, code=code, status=404)


def json_response(body: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=msgspec.json.encode(body), status=status, headers=headers, content_type="application/json")


def error_response(request: web.Request, error: ClientError) -> web.Response:
    headers = dict(error.headers)
    if error.retry_after:
        headers["retry-after"] = str(error.retry_after)
    if error.error is ErrorType.UNAUTHORIZED:
        headers["www-authenticate"] = "Bearer"
    if error.error in (ErrorType.POISON, ErrorType.DEADLINE):
        headers["x-should-retry"] = "false"  # OpenAI's and Anthropic's clients would retry any 5xx
    for prefix, shape in request.app.get(ERROR_SHAPES, {}).items():
        if request.path.startswith(prefix):
            return json_response(shape(error), error.status, headers)
    return json_response(error.body, error.status, headers)


@web.middleware
async def typed_errors(request: web.Request, handler: Callable[[web.Request], Any]) -> web.StreamResponse:
    """Convert exceptions into responses in the error format of the request's API."""
    try:
        response: web.StreamResponse = await handler(request)
        return response
    except ClientError as error:
        return error_response(request, error)
    except web.RequestPayloadError:
        return error_response(
            request, invalid("the body does not match the encoding declared in its headers", code="malformed_http")
        )
    except web.HTTPException as error:
        if error.status < 400:
            raise
        refusal = ClientError(ErrorType.INVALID_REQUEST, error.reason, status=error.status)
        refusal.headers = {"allow": error.headers["Allow"]} if error.status == 405 else {}
        return error_response(request, refusal)
    except ConnectionError, TimeoutError:
        raise
    except Exception:
        log.exception("request.failed", path=request.path)
        return error_response(request, ClientError(ErrorType.INTERNAL, INTERNAL_ERROR))
