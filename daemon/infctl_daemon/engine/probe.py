"""Asks one engine how it is. Every question has a deadline; what is not a definite answer is `NotReady`.

An engine that is full says so: `Rejected` with the reason `Shed`, which is no fault of anybody.

Only cheap questions: `/ready` and `/model_info` are answered by the HTTP process alone, `/v1/loads` from shared memory.
`/server_info` waits for ever on a stuck scheduler, so it is asked only until it has answered once, never as a probe.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import msgspec

from infctl.domain.errors import NotReady, Rejected
from infctl.domain.tls_failure import explain
from infctl_daemon.engine.kept import KeptGets
from infctl_daemon.engine.tls import anybody

SHED = "Shed"
# SGLang's name for no partner, as its own health checks use it: nothing is transferred (0.5.23)
ALONE = {"bootstrap_host": "2.2.2.2", "bootstrap_room": 0}


@dataclass(frozen=True, slots=True)
class Loads:
    """The schedulers' own time stamps, one for each DP rank (they move while it works), and the requests they hold.

    `unplaced` counts the prompt tokens that a decode worker has no room for.
    `work` is prefilled tokens plus decode steps of all ranks: it rises whenever the engine prefills or decodes."""

    stamps: tuple[float, ...]
    running: int
    waiting: int
    unplaced: int = 0
    work: float = 0.0


@dataclass(frozen=True, slots=True)
class Parsers:
    """SGLang's names of how a model writes thinking and calls of tools; "": nobody reads them."""

    reasoning: str = ""
    calls: str = ""


@dataclass(frozen=True, slots=True)
class Answer:
    """One finished generation."""

    ids: tuple[int, ...]
    text: str
    weight_version: str


class Engine:
    """One launch's HTTP API, from the daemon's loop.

    What is only read goes through `kept`, whose connections stay open: one that has broken is replaced and the question
    put again, so a dead engine is seen as well as before. A generation takes a new connection of `fresh` each time, as
    clients do: an engine that lets nobody new in must not look well. Without `kept` every question does. `half`: it is
    one of a prefill/decode pair.
    """

    def __init__(
        self,
        fresh: aiohttp.ClientSession,
        kept: KeptGets | None,
        url: str,
        api_key: str,
        tls: ssl.SSLContext | None = None,
        *,
        half: bool = False,
    ) -> None:
        """`tls` is for an https `url`; without it whoever answers there is taken for the engine."""
        self._alone = ALONE if half else {}
        self._fresh = fresh
        self._kept = kept
        self.url = url
        self.cache_salt = ""  # sent with every generation
        self._headers = {"authorization": f"Bearer {api_key}"}
        at = urlsplit(url)
        self._tls = (tls or anybody()) if at.scheme == "https" else None
        self._at = at.hostname or "", at.port or (443 if self._tls else 80), self._tls
        self._head = f" HTTP/1.1\r\nhost: {at.netloc}\r\nauthorization: Bearer {api_key}\r\n\r\n".encode()

    async def _ask(
        self, method: str, path: str, timeout: float, body: Any = None, *, fresh: bool = False
    ) -> tuple[int, Any]:
        """Status and decoded JSON (None where there is none). Raises NotReady."""
        try:
            if method == "GET" and self._kept is not None and not fresh:
                head = f"GET {path}".encode() + self._head
                status, raw = await self._kept.get(self._at, head, timeout)
            else:
                limit = aiohttp.ClientTimeout(total=timeout)
                async with self._fresh.request(
                    method, self.url + path, json=body, headers=self._headers, timeout=limit, ssl=self._tls or True
                ) as response:
                    status, raw = response.status, await response.read()
        except TimeoutError:
            raise NotReady(f"{path}: no answer within {timeout:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            if self._tls is not None and (why := explain(str(error), "the engine")) is not None:
                raise NotReady(f"{path}: {why.message}", reason=why.reason, hint=why.hint) from None
            raise NotReady(f"{path}: {type(error).__name__}: {error}") from None
        try:
            return status, msgspec.json.decode(raw)
        except (ValueError, RecursionError):
            return status, None

    async def answers(self, timeout: float = 1.0) -> int:
        """The status of `/ready`: whether there is an engine at all, whatever it says. Raises NotReady.

        `/health` would not do: at rank 0 it waits for a generation.
        """
        return (await self._ask("GET", "/ready", timeout))[0]

    async def part_loaded(self, timeout: float = 1.0) -> bool:
        """Of node-rank 1 and up: its server, which says 200 whatever is, starts when its ranks have loaded."""
        try:
            return (await self._ask("GET", "/health", timeout))[0] == 200
        except NotReady:
            return False

    async def ready(self, timeout: float = 1.0) -> bool:
        """The engine has loaded and warmed up. Says nothing about a stuck scheduler."""
        try:
            status, _ = await self._ask("GET", "/ready", timeout)
        except NotReady:
            return False
        return status == 200

    async def weight_version(self, timeout: float = 2.0) -> str:
        """What the engine says it serves. Raises NotReady or Rejected."""
        return str((await self._model_info(timeout)).get("weight_version", ""))

    async def parsers(self, timeout: float = 1.0) -> Parsers:
        """How it reads its model's answers, `auto` resolved. Raises NotReady or Rejected."""
        data = await self._model_info(timeout)
        return Parsers(str(data.get("reasoning_parser") or ""), str(data.get("tool_call_parser") or ""))

    async def _model_info(self, timeout: float) -> dict[str, Any]:
        status, data = await self._ask("GET", "/model_info", timeout)
        if status != 200 or not isinstance(data, dict):
            raise Rejected(f"/model_info: status {status}")
        return data

    async def settings(self, timeout: float) -> dict[str, Any]:
        """Return the engine's resolved settings, or {} if it answers with an error. Raises NotReady.

        They may hold its keys: never log or store them.
        """
        status, data = await self._ask("GET", "/server_info", timeout, fresh=True)
        return data if status == 200 and isinstance(data, dict) else {}

    async def loads(self, timeout: float = 0.5) -> Loads:
        """`/v1/loads`. Raises NotReady: no answer within half a second is a blocked HTTP loop."""
        status, data = await self._ask("GET", "/v1/loads?include=core", timeout)
        loads = data.get("loads") if isinstance(data, dict) else None
        if status != 200 or not isinstance(loads, list):
            raise NotReady(f"/v1/loads: status {status}")
        ranks = [one for one in loads if isinstance(one, dict)]
        return Loads(
            tuple(float(one.get("timestamp") or 0.0) for one in ranks),
            sum(int(one.get("num_running_reqs") or 0) for one in ranks),
            sum(int(one.get("num_waiting_reqs") or 0) for one in ranks),
            sum(int(one.get("num_prealloc_ready_tokens") or 0) for one in ranks),
            sum(map(_work, ranks)),
        )

    async def version(self, timeout: float = 0.5) -> str:
        """The engine's own version, from `/v1/loads`. Raises NotReady."""
        _, data = await self._ask("GET", "/v1/loads?include=core", timeout)
        version = data.get("version") if isinstance(data, dict) else None
        return version if isinstance(version, str) else ""

    async def in_flight(self, timeout: float = 1.0) -> tuple[int, tuple[float, ...]]:
        """Requests that the schedulers say they have, running or queued anywhere, and their time stamps.

        The counts are as old as the stamps: busy schedulers write them every few batches. Raises NotReady.
        """
        status, data = await self._ask("GET", "/v1/loads?include=core,queues,disagg", timeout)
        loads = data.get("loads") if isinstance(data, dict) else None
        if status != 200 or not isinstance(loads, list):
            raise NotReady(f"/v1/loads: status {status}")
        ranks = [one for one in loads if isinstance(one, dict)]
        return sum(map(_requests, ranks)), tuple(float(one.get("timestamp") or 0.0) for one in ranks)

    async def abort(self, rid: str, timeout: float = 1.5) -> None:
        """End a request by its whole name; the engine ends every one that begins with it. Raises NotReady."""
        await self._ask("POST", "/abort_request", timeout, {"rid": rid})

    async def generate(
        self,
        input_ids: list[int],
        tokens: int,
        rid: str,
        timeout: float,
        *,
        sampling: Mapping[str, Any] | None = None,
        fields: Mapping[str, Any] | None = None,
    ) -> Answer:
        """Generate `tokens` tokens after `input_ids`, greedily unless `sampling` says otherwise. `fields` go into the
        top level of the request. Raises NotReady (no response) or Rejected (the engine refused)."""
        body = {
            **self._alone,
            **({"cache_salt": self.cache_salt} if self.cache_salt else {}),
            **(fields or {}),
            "rid": rid,
            "input_ids": input_ids,
            "stream": False,
            "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True, **(sampling or {})},
        }
        status, data = await self._ask("POST", "/generate", timeout, body)
        if status != 200 or not isinstance(data, dict):
            raise Rejected(f"/generate: status {status}: {str(data)[:200]}", reason=SHED if status == 503 else None)
        meta = data.get("meta_info") or {}
        finish = meta.get("finish_reason") or {}
        if isinstance(finish, dict) and finish.get("type") == "abort":
            shed = SHED if finish.get("status_code") == 503 else None
            raise Rejected(f"/generate: aborted: {finish.get('message', '')}", reason=shed)
        ids = data.get("output_ids")
        if not isinstance(ids, list) or not ids:
            raise Rejected("/generate: no output_ids")
        return Answer(tuple(int(i) for i in ids), str(data.get("text", "")), str(meta.get("weight_version", "")))


def _work(rank: dict[str, Any]) -> float:
    """Add one rank's prefilled tokens and decode steps. `decode_moments` is null before the first decode step."""
    steps = (rank.get("decode_moments") or [0])[0]
    return float(rank.get("total_prefill_uncached_tokens") or 0) + float(steps)


def _requests(rank: dict[str, Any]) -> int:
    """One rank's requests; `queues.waiting` is the same as `num_waiting_reqs`. What a prefill worker has computed, and
    nobody has fetched yet, is in neither."""
    queues, pair = rank.get("queues"), rank.get("disaggregation")
    others = [n for name, n in queues.items() if name != "waiting"] if isinstance(queues, dict) else []
    unfetched = pair.get("prefill_inflight_queue_reqs") if isinstance(pair, dict) else 0
    counts = [rank.get("num_running_reqs"), rank.get("num_waiting_reqs"), unfetched, *others]
    return sum(int(n) for n in counts if isinstance(n, int | float))
