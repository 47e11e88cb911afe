"""POST /generate, streaming or not.

Checks run in SGLang's order (schema, request ids, pause, validation), so a paused engine sends a stream's headers and
nothing else. Two seconds after a stream ends, its ids are aborted, even if reused. A disconnect is noticed at once in a
stream, and within four seconds otherwise.
"""

import asyncio
import contextlib
from typing import Any

import msgspec
from aiohttp import web

from infctl_daemon.engine.sim.api import frames
from infctl_daemon.engine.sim.api.batch import Crashed, Plan, plan
from infctl_daemon.engine.sim.api.control import Gate
from infctl_daemon.engine.sim.api.engine import Engine, Live
from infctl_daemon.engine.sim.api.kv_transfer import KvTransfer
from infctl_daemon.engine.sim.api.plugin_routes import PluginRoutes
from infctl_daemon.engine.sim.api.replies import json_body, json_reply
from infctl_daemon.engine.sim.api.schema import read_body
from infctl_daemon.engine.sim.api.stream import EventStream, Whole
from infctl_daemon.engine.sim.api.validation import Limits, Refused
from infctl_daemon.engine.sim.api.wire_faults import WireFaults
from infctl_daemon.engine.sim.ipc import PeerGone
from infctl_engine.features import note_features
from infctl_engine.frames import error_event
from infctl_engine.protocol import OPTIONS_FIELD, Options, pack_ids
from infctl_engine.token_feed import ParsedDifferently

_LATE_ABORT_SECONDS = 2.0
_DISCONNECT_DELAY_SECONDS = 4.0


class Generation:
    """The handler and what it needs."""

    def __init__(
        self, engine: Engine, limits: Limits, gate: Gate, wire_faults: WireFaults, kv_transfer: KvTransfer | None
    ) -> None:
        self._engine = engine
        self._kv_transfer = kv_transfer
        self._wire_faults = wire_faults
        self._limits = limits
        self._gate = gate

    async def handle(self, request: web.Request, plugin: PluginRoutes | None = None) -> web.StreamResponse:
        """`plugin` is given on the plugin's route."""
        body = read_body(await json_body(request))
        if plugin is not None and (packed_ids := msgspec.convert(body[OPTIONS_FIELD], Options).packed_ids):
            body["input_ids"] = pack_ids(packed_ids).tolist()
        body = self._wire_faults.received(body)
        if (refusal := self._wire_faults.refuses(body)) is not None:
            return refusal
        return await (self._stream(request, body, plugin) if body["stream"] else self.answer(body))

    async def _dispatch(self, call_plan: Plan, lives: list[Live], body: dict[str, Any]) -> None:
        """Lets requests pass once nothing is paused; those that prime the cache go before the others."""
        await self._gate.wait_open()
        if call_plan.first:
            primed = Whole(len(call_plan.first))
            for request in call_plan.first:
                self._engine.submit(request, primed)
            await primed.done.wait()
        if self._kv_transfer is not None:
            await self._kv_transfer.run(body, lives)
        else:
            self._engine.dispatch(*lives)

    async def _stream(
        self, request: web.Request, body: dict[str, Any], plugin: PluginRoutes | None
    ) -> web.StreamResponse:
        stream = EventStream(request)
        lives: list[Live] = []
        rids = [body["rid"]] if isinstance(body.get("rid"), str) else []
        try:
            stream.start()
            call_plan = plan(body, self._limits)
            if plugin is not None:
                note_features(body)
                stream.encode_frame = await plugin.frame_encoder(body)
            stream.expect(len(call_plan.requests))
            rids = [r.rid for r in call_plan.requests]
            lives = self._engine.enter(call_plan.requests, stream)
            self._wire_faults.opened(stream, body, lives)
            await self._dispatch(call_plan, lives, body)
            stream.flush()
            await stream.run()
        except (Refused, ParsedDifferently) as error:
            if plugin is None:
                stream.end_with(frames.refusal_frame(str(error)))
            else:
                stream.end_with(error_event(body["rid"], error))
        except Crashed:
            stream.break_off()
        except ConnectionError:
            pass
        finally:
            self._wire_faults.closed(stream)
            self._engine.leave(lives)
            for rid in rids:
                self._abort_later(rid)
        return stream

    async def answer(self, body: dict[str, Any]) -> web.Response:
        lives: list[Live] = []
        try:
            call_plan = plan(body, self._limits)
            if not call_plan.requests:
                return json_reply(b"[]")
            whole = Whole(len(call_plan.requests))
            lives = self._engine.enter(call_plan.requests, whole)
            await self._dispatch(call_plan, lives, body)
            await whole.done.wait()
        except Refused as error:
            self._engine.leave(lives)
            return json_reply(frames.refusal(str(error)), 400)
        except Crashed:
            response = web.Response(text="Internal Server Error", status=500)
            response.force_close()
            return response
        except asyncio.CancelledError:
            asyncio.get_running_loop().call_later(_DISCONNECT_DELAY_SECONDS, self._engine.leave, lives)
            raise
        return _whole_response(lives, call_plan.single)

    def _abort_later(self, rid: str) -> None:
        def abort() -> None:
            with contextlib.suppress(PeerGone):
                self._engine.abort(rid)

        asyncio.get_running_loop().call_later(_LATE_ABORT_SECONDS, abort)


def _whole_response(lives: list[Live], single: bool) -> web.Response:
    for live in lives:
        finish = live.answer.finish or {}
        status = finish.get("status_code")
        if finish.get("type") == "abort" and status:
            if status == 400:
                return json_reply(frames.refusal(finish["message"]), 400)
            return json_reply(frames.openai_error(finish["message"], status), status)
    bodies = [live.answer.body(stamp=True) for live in lives]
    return json_reply(bodies[0] if single else b"[" + b",".join(bodies) + b"]")
