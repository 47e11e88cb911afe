"""The httpx limits, timeouts and error translation that both clients share."""

from collections.abc import Iterator
from contextlib import contextmanager

import httpx

from infctl.sdk.errors import Unreachable
from infctl.sdk.session import Call

CONNECT_S = 3.0
CANCEL_S = 5.0
MAX_ERROR_BYTES = 64 * 1024  # bytes read of an error response
LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=20)  # a stream holds its connection for long


@contextmanager
def translate_errors() -> Iterator[None]:
    """Translate httpx errors into Unreachable."""
    try:
        yield
    except httpx.HTTPError as error:
        silent = isinstance(error, httpx.TimeoutException)
        message = "timed out" if silent else str(error) or type(error).__name__
        raise Unreachable(message, silent=silent) from error


def timeout_of(call: Call) -> httpx.Timeout:
    return httpx.Timeout(call.patience, connect=min(CONNECT_S, call.patience))


def set_read_timeout(response: httpx.Response, seconds: float) -> None:
    """Set the read timeout for the body; httpx reads this extension when the body starts."""
    response.request.extensions["timeout"]["read"] = seconds
