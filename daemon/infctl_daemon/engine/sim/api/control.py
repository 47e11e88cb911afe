"""Control routes: abort, flush, pause, continue and update the weight version.

The default pause mode aborts every stream, polls each second until nothing is in flight, and blocks
/continue_generation meanwhile. In other modes, streams stay open without output and the load snapshot stops, as in a
frozen engine. A new weight version aborts every stream by default. Unloading an adapter waits for its requests.
"""

import asyncio
import time
from typing import Any

from aiohttp import web

from infctl_daemon.engine.sim.api.engine import Engine
from infctl_daemon.engine.sim.api.frames import encode
from infctl_daemon.engine.sim.api.replies import json_reply
from infctl_daemon.engine.sim.api.schema import Malformed, flag, parse_json
from infctl_daemon.engine.sim.lora import Adapters, LoraError

_MODES = ("abort", "retract", "in_place")
_PAUSE_POLL_SECONDS = 1.0
_IDLE_POLL_SECONDS = 0.05  # a few decode steps


class Gate:
    """Shut while generation is paused."""

    def __init__(self) -> None:
        self._open = asyncio.Event()
        self._open.set()
        self.lock = asyncio.Lock()

    @property
    def shut(self) -> bool:
        return not self._open.is_set()

    def set(self, shut: bool) -> None:
        if shut:
            self._open.clear()
        else:
            self._open.set()

    async def wait_open(self) -> None:
        """Waits for as long as the pause lasts."""
        await self._open.wait()


def _field_error(kind: str, type_: str, field: str, message: str, value: object, body: object) -> Malformed:
    return Malformed(
        f"'type': 'is_instance_of', 'loc': ('body', 'is-instance[{kind}]'), "
        f"'msg': 'Input should be an instance of {kind}', 'input': {body!r}, 'ctx': {{'class': '{kind}'}}\n"
        f"'type': '{type_}', 'loc': ('body', 'function-after[build_struct(), {kind}]', '{field}'), "
        f"'msg': {message!r}, 'input': {value!r}"
    )


async def _read_object(request: web.Request) -> dict[str, Any]:
    raw = await request.read()
    if not raw:
        raise Malformed("'type': 'missing', 'loc': ('body',), 'msg': 'Field required', 'input': None")
    body = parse_json(raw)
    if not isinstance(body, dict):
        raise Malformed("'type': 'dataclass_type', 'loc': ('body',), 'msg': 'Input should be a dictionary'")
    return body


class Control:
    """The handlers and what they need."""

    def __init__(self, engine: Engine, gate: Gate, adapters: Adapters) -> None:
        self._engine = engine
        self._adapters = adapters
        self._gate = gate

    def routes(self, router: web.UrlDispatcher) -> None:
        router.add_post("/abort_request", self.abort)
        router.add_post("/pause_generation", self.pause)
        router.add_post("/continue_generation", self.continue_generation)
        router.add_post("/update_weight_version", self.label)
        router.add_post("/load_lora_adapter", self.load_adapter)
        router.add_post("/unload_lora_adapter", self.unload_adapter)
        for method in ("GET", "POST"):
            router.add_route(method, "/flush_cache", self.flush)

    async def abort(self, request: web.Request) -> web.Response:
        body = parse_json(await request.read() or b"{}")
        if not isinstance(body, dict):
            raise Malformed("'type': 'dataclass_type', 'loc': ('body',), 'msg': 'Input should be a dictionary'")
        if body.get("abort_all"):
            self._engine.abort_all()
        elif isinstance(body.get("rid"), str):
            self._engine.abort(body["rid"])
        return web.Response()

    async def flush(self, request: web.Request) -> web.Response:
        deadline = time.monotonic() + float(request.query.get("timeout", 0))
        while not (idle := await self._engine.query_rank_0("flush")) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_IDLE_POLL_SECONDS)
        text = "Cache flushed.\n" if idle else "Cache not flushed: there are running or waiting requests.\n"
        return web.Response(text=text, status=200 if idle else 400)

    async def pause(self, request: web.Request) -> web.Response:
        body = await _read_object(request)
        mode = body.get("mode", "abort")
        if mode not in _MODES:
            message = "Input should be 'abort', 'retract' or 'in_place'"
            raise _field_error("PauseGenerationReqInput", "literal_error", "mode", message, mode, body)
        async with self._gate.lock:
            self._gate.set(shut=True)
            if mode != "abort":
                self._engine.send(("pause", mode))
            else:
                self._engine.abort_all()
                while self._engine.dispatched:
                    await asyncio.sleep(_PAUSE_POLL_SECONDS)
                    self._engine.abort_all()
        return json_reply(encode({"message": "Generation paused successfully.", "status": "ok"}))

    async def continue_generation(self, request: web.Request) -> web.Response:
        await _read_object(request)
        async with self._gate.lock:
            self._engine.send(("continue",))
            self._gate.set(shut=False)
        return json_reply(encode({"message": "Generation continued successfully.", "status": "ok"}))

    async def label(self, request: web.Request) -> web.Response:
        body = await _read_object(request)
        kind = "UpdateWeightVersionReqInput"
        version = body.get("new_version")
        if "new_version" not in body:
            raise _field_error(kind, "missing", "new_version", "Field required", body, body)
        if not isinstance(version, str):
            raise _field_error(kind, "string_type", "new_version", "Input should be a valid string", version, body)
        if flag("abort_all_requests", body.get("abort_all_requests", True)):
            self._engine.abort_all()
        self._engine.label(version)
        answer = {"success": True, "message": f"Weight version updated to {version}", "new_version": version}
        return json_reply(encode(answer))

    async def load_adapter(self, request: web.Request) -> web.Response:
        body = await _read_object(request)
        name = _require_string(body, "LoadLoRAAdapterReqInput", "lora_name")
        path = _require_string(body, "LoadLoRAAdapterReqInput", "lora_path")
        try:
            self._adapters.load(name, path)
        except LoraError as error:
            return _adapters_reply(str(error), error.loaded)
        return _adapters_reply("", self._adapters.loaded)

    async def unload_adapter(self, request: web.Request) -> web.Response:
        name = _require_string(await _read_object(request), "UnloadLoRAAdapterReqInput", "lora_name")
        try:
            self._adapters.unload(name)
        except LoraError as error:
            return _adapters_reply(str(error), error.loaded)
        while self._engine.uses(name):  # noqa: ASYNC110
            await asyncio.sleep(_IDLE_POLL_SECONDS)
        return _adapters_reply("", self._adapters.loaded)


def _adapters_reply(problem: str, loaded: dict[str, str] | None) -> web.Response:
    reply = {"rid": None, "http_worker_ipc": None, "success": not problem, "error_message": problem}
    return json_reply(encode({**reply, "loaded_adapters": loaded}), 400 if problem else 200)


def _require_string(body: dict[str, Any], kind: str, field: str) -> str:
    value = body.get(field)
    if field not in body:
        raise _field_error(kind, "missing", field, "Field required", body, body)
    if not isinstance(value, str):
        raise _field_error(kind, "string_type", field, "Input should be a valid string", value, body)
    return value
