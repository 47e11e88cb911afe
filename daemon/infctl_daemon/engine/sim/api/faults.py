"""Fault injection, at start-up (`--sim-fault`) or through POST /fault on the admin port.

Faults act on the real processes (signals) or on their output, never on a client's bytes. Only an exit is irreversible.

The body is `{"kind": K, ...}`. `"tokens": n` waits until a stream has n output tokens, and `"after": seconds` adds a
delay. `"call": true` waits for the next gateway request and counts only its tokens. The kinds:
    die            rank: 0… | "main" | "detokenizer"             SIGKILL
    leave          rank: 0… | "detokenizer"                      exits with code 0
    freeze, thaw   rank: 0… | "main" | "detokenizer"             SIGSTOP, SIGCONT
    refuse         mode: "connection" | "503", seconds (0: until cleared)
    wrong_token    on: bool, mode, dp_rank                       the model generates other tokens; see `TokenFault`
    slow           factor: float   each step takes that many times as long
    hold           at: n           requests wait once they have n output tokens, while the scheduler runs on
    wire           do: "cut" | "garbage" | "bad_id" | "taken_back" | "abort_500" | "abort_503"
                                                  to every open call of a gateway
                   do: "http_500" | "retokenize", count: n       to its next n calls
    plugin         mode: "working" | "missing" | "wrong-receipt" | "forgetful"
    ignore_sigterm on: bool
    diagnostics_freeze on: bool    the crash freeze, whatever the environment says
    clear                          undoes refuse, wrong_token, slow, hold, plugin, ignore_sigterm, diagnostics_freeze
"""

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from aiohttp import web

from infctl_daemon.engine.sim.api.wire_faults import KINDS as WIRE_FAULT_KINDS
from infctl_daemon.engine.sim.api.wire_faults import Call, WireFaults
from infctl_daemon.engine.sim.argv import PLUGIN_MODES
from infctl_daemon.engine.sim.sampling.token_fault import TOKEN_FAULT_MODES

log = logging.getLogger("sim")

SIGNALS = {"die": signal.SIGKILL, "leave": signal.SIGUSR2, "freeze": signal.SIGSTOP, "thaw": signal.SIGCONT}
KINDS = (
    *SIGNALS,
    "refuse",
    "wrong_token",
    "slow",
    "hold",
    "wire",
    "plugin",
    "ignore_sigterm",
    "diagnostics_freeze",
    "clear",
)


class BadFault(Exception):
    """A fault that means nothing here."""


@dataclass
class Switches:
    """What the other parts look at."""

    refuse_503: bool = False
    ignore_sigterm: bool = False
    diagnostics_freeze: bool = False
    plugin: str = ""  # overrides `--sim-plugin`


def parse(text: str) -> dict[str, Any]:
    """`kind:key=value,key=value` of the command line as the JSON of the admin port."""
    kind, _, rest = text.partition(":")
    fault: dict[str, Any] = {"kind": kind}
    for pair in filter(None, rest.split(",")):
        key, _, value = pair.partition("=")
        fault[key] = {"true": True, "false": False}.get(value, value)
    return fault


@dataclass(frozen=True)
class Wait:
    """A fault, due `after` seconds from when `call` has so many tokens; without one, from when any stream has."""

    fault: dict[str, Any]
    tokens: int
    after: float
    call: Call | None = None

    def due(self, longest: int) -> bool:
        return (longest if self.call is None else self.call.tokens) >= self.tokens


@dataclass
class Faults:
    """`pids` by name ("0", "1", …, "detokenizer", "main"); `notify` reaches rank 0; `listen` toggles the port."""

    pids: Mapping[str, int]
    notify: Callable[[object], None]
    listen: Callable[[bool], Awaitable[None]]
    switches: Switches = field(default_factory=Switches)
    wire_faults: WireFaults = field(default_factory=WireFaults)
    _awaiting_tokens: list[Wait] = field(default_factory=list)
    _awaiting_call: list[Wait] = field(default_factory=list)  # a call that has not come yet
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.wire_faults.on_call = self._on_call

    def on_tokens(self, longest: int) -> None:
        """Starts the faults that waited for this many tokens."""
        if not self._awaiting_tokens:
            return
        due = [wait for wait in self._awaiting_tokens if wait.due(longest)]
        self._awaiting_tokens = [wait for wait in self._awaiting_tokens if wait not in due]
        for wait in due:
            self._start(wait.fault, wait.after)

    def _on_call(self, call: Call) -> None:
        expecting = self._awaiting_call
        self._awaiting_call = []
        for wait in expecting:
            self._begin(replace(wait, call=call))

    def _begin(self, wait: Wait) -> None:
        if wait.tokens:
            self._awaiting_tokens.append(wait)
        else:
            self._start(wait.fault, wait.after)

    def request(self, fault: Mapping[str, Any]) -> None:
        """Takes a fault in; raises `BadFault`."""
        fields = dict(fault)
        kind = fields.get("kind")
        if kind not in KINDS:
            raise BadFault(f"unknown kind {kind!r}, expected one of {', '.join(KINDS)}")
        if kind in SIGNALS and str(fields.get("rank", "0")) not in self.pids:
            raise BadFault(f"no such process {fields.get('rank')!r}, expected one of {', '.join(self.pids)}")
        if kind == "wire" and fields.get("do") not in WIRE_FAULT_KINDS:
            raise BadFault(f"unknown wound {fields.get('do')!r}, expected one of {', '.join(WIRE_FAULT_KINDS)}")
        if kind == "plugin" and fields.get("mode") not in PLUGIN_MODES:
            raise BadFault(f"unknown mode {fields.get('mode')!r}, expected one of {', '.join(PLUGIN_MODES)}")
        if kind == "wrong_token" and fields.setdefault("mode", "weights") not in TOKEN_FAULT_MODES:
            raise BadFault(f"unknown mode {fields['mode']!r}, expected one of {', '.join(TOKEN_FAULT_MODES)}")
        try:
            if "dp_rank" in fields:
                fields["dp_rank"] = int(fields["dp_rank"])
            wait = Wait(fields, int(fields.pop("tokens", 0)), float(fields.pop("after", 0.0)))
            float(fields.get("factor", 1.0)), float(fields.get("seconds", 0.0))
            int(fields.get("count", 1)), int(fields.get("at", 0))
        except (TypeError, ValueError) as error:
            raise BadFault(str(error)) from error
        if fields.pop("call", False):
            self._awaiting_call.append(wait)
        else:
            self._begin(wait)

    def _start(self, fault: dict[str, Any], after: float) -> None:
        task = asyncio.get_running_loop().create_task(self._apply(fault, after))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _apply(self, fault: dict[str, Any], after: float) -> None:
        if after:
            await asyncio.sleep(after)
        kind = fault["kind"]
        on = bool(fault.get("on", True))
        log.warning("fault: %s", fault)
        if kind in SIGNALS:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pids[str(fault.get("rank", "0"))], SIGNALS[kind])
        elif kind == "refuse":
            await self._refuse(str(fault.get("mode", "connection")), float(fault.get("seconds", 0.0)))
        elif kind == "wrong_token":
            self.notify(("wrong", fault["mode"] if on else "", fault.get("dp_rank")))
        elif kind == "slow":
            self.notify(("slow", float(fault.get("factor", 1.0))))
        elif kind == "hold":
            self.notify(("hold", int(fault.get("at", 0))))
        elif kind == "wire":
            self.wire_faults.inject(str(fault["do"]), int(fault.get("count", 1)))
        elif kind == "plugin":
            self.switches.plugin = fault["mode"]
        elif kind == "ignore_sigterm":
            self.switches.ignore_sigterm = on
        elif kind == "diagnostics_freeze":
            self.switches.diagnostics_freeze = on
        else:
            self.switches = Switches()
            self._awaiting_tokens.clear()
            self._awaiting_call.clear()
            self.wire_faults.clear()
            self.notify(("wrong", "", None))
            self.notify(("slow", 1.0))
            self.notify(("hold", 0))
            await self.listen(True)

    async def _refuse(self, mode: str, seconds: float) -> None:
        if mode == "503":
            self.switches.refuse_503 = True
        else:
            await self.listen(False)
        if seconds:
            await asyncio.sleep(seconds)
            self.switches.refuse_503 = False
            await self.listen(True)

    def admin_app(self) -> web.Application:
        """POST /fault, and GET /processes with the pid of each."""

        async def fault(request: web.Request) -> web.Response:
            try:
                body = await request.json()
                if not isinstance(body, dict):
                    raise BadFault("expected an object")
                self.request(body)
            except (ValueError, BadFault) as error:
                return web.json_response({"error": str(error)}, status=400)
            return web.json_response({"ok": True})

        async def processes(_: web.Request) -> web.Response:
            return web.json_response(dict(self.pids))

        app = web.Application()
        app.router.add_post("/fault", fault)
        app.router.add_get("/processes", processes)
        return app
