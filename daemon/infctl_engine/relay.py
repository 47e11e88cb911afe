"""Runs a relayed request through SGLang's own route, and reports its response as frames (ADR 30)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import msgspec

from infctl_engine.relay_guard import CURRENT, Guard
from infctl_engine.relay_protocol import RelayFrame, RelayRequest
from infctl_engine.replay import log

PROGRESS_SECONDS = 0.25  # well below the silence that a gateway takes for a stall
FRAME_BYTES = 1 << 20  # a gateway decodes this much without holding up its streams
_PASSED_HEADERS = (b"authorization", b"host", b"traceparent", b"tracestate")
_CONNECTION_SCOPE = ("type", "asgi", "http_version", "scheme", "server", "client", "state")


def list_client_routes(app: Any) -> list[str]:
    """Return the routes that SGLang opens to its client key, or none if this version does not say which they are.

    Those with a path parameter are left out: it names something that only one engine has.
    """
    routes: set[str] = set()
    for path, route, level in _list_auth_levels(app):
        if level == "normal" and "{" not in path and not path.startswith("/infctl/"):
            routes.update(f"{method} {path}" for method in getattr(route, "methods", None) or () if method != "HEAD")
    return sorted(routes)


def _list_auth_levels(app: Any) -> list[tuple[str, Any, str]]:
    """Return each route with its path and level. SGLang 1.0 has a table of levels, and 0.5 marks the admin handlers."""
    try:
        from sglang.srt.utils.auth import AUTH_LEVELS, _iter_leaf_routes
    except ImportError:
        routes = [route for route in app.router.routes if hasattr(route, "endpoint")]
        if not any(hasattr(route.endpoint, "_auth_level") for route in routes):
            return []
        return [(route.path, route, getattr(route.endpoint, "_auth_level", "normal")) for route in routes]
    paths = [(prefix + route.path, route) for prefix, route in _iter_leaf_routes(app.router.routes)]
    return [(path, route, AUTH_LEVELS.get(path, "normal")) for path, route in paths]


class Exchange:
    """Acts as the ASGI server of one request. It passes SGLang's own check of the key, like any other."""

    def __init__(self, outer_scope: dict[str, Any], request: RelayRequest) -> None:
        self._app = outer_scope["app"]
        self._scope = _make_scope(outer_scope, request)
        self._incoming: asyncio.Queue[dict[str, Any]] = asyncio.Queue(1)
        self._incoming.put_nowait({"type": "http.request", "body": request.body})
        self._guard = Guard(request)
        self._frames: asyncio.Queue[RelayFrame] = asyncio.Queue(1)
        self._head = RelayFrame()
        self._whole_body = b""
        self._reported_tokens = 0

    async def events(self) -> AsyncGenerator[bytes, None]:
        """Closing it aborts the request."""
        tasks = [asyncio.create_task(self._run()), asyncio.create_task(self._report_progress())]
        try:
            while True:
                frame = await self._frames.get()
                frame.prompt_tokens = self._guard.prompt_tokens
                frame.cached_tokens = self._guard.cached_tokens
                frame.output_tokens = max(frame.output_tokens, self._guard.output_tokens)
                self._reported_tokens = frame.output_tokens
                yield b"data: %b\n\n" % msgspec.json.encode(frame)
                if frame.is_last:
                    return
        finally:
            for task in tasks:
                task.cancel()
            self._guard.abort()

    async def _run(self) -> None:
        CURRENT.set(self._guard)
        try:
            await self._app(self._scope, self._incoming.get, self._send)
        except (ValueError, TypeError) as error:  # how SGLang refuses a request, which not all of its routes catch
            self._set_error(400, str(error))
        except Exception:
            log.exception("infctl: the route %s failed", self._scope["path"])
            self._set_error(500, "the engine failed on this request; see its log")
        if self._guard.is_shed:
            self._set_error(503, "the engine's queue is full")
        await self._put(self._whole_body, is_last=True)

    async def _send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            headers = dict(message["headers"])
            self._head = RelayFrame(
                status=message["status"],
                content_type=headers.get(b"content-type", b"").decode("latin-1"),
                is_streamed=message["status"] == 200 and b"content-length" not in headers,
            )
        elif not self._head.is_streamed:
            self._whole_body += message.get("body", b"")
        elif not self._guard.is_shed:
            # The route's background task may run for seconds after its last message.
            await self._put(message.get("body", b""), is_last=not message.get("more_body"))

    def _set_error(self, status: int, message: str) -> None:
        self._head = RelayFrame(status=status, content_type="application/json")
        self._whole_body = msgspec.json.encode({"error": {"message": message}})

    async def _put(self, body: bytes, *, is_last: bool) -> None:
        for start in range(0, len(body), FRAME_BYTES):
            await self._frames.put(msgspec.structs.replace(self._head, body=body[start : start + FRAME_BYTES]))
        if is_last:
            await self._frames.put(msgspec.structs.replace(self._head, is_last=True))

    async def _report_progress(self) -> None:
        """Show that the request runs while its route holds the output back."""
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            if (tokens := self._guard.count_generated()) > self._reported_tokens:
                await self._frames.put(RelayFrame(output_tokens=tokens))


def _make_scope(outer_scope: dict[str, Any], request: RelayRequest) -> dict[str, Any]:
    method, _, path = request.route.partition(" ")
    headers = [(name, value) for name, value in outer_scope["headers"] if name in _PASSED_HEADERS]
    headers += [(b"content-type", request.content_type.encode()), (b"content-length", b"%d" % len(request.body))]
    return {
        **{name: outer_scope[name] for name in _CONNECTION_SCOPE if name in outer_scope},
        "method": method,
        "path": path,
        "raw_path": path.encode(),
        "query_string": request.query.encode(),
        "headers": headers,
    }
