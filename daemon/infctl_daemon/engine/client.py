"""The daemon's HTTP client for one engine. Every request has a deadline.

No definite response raises `NotReady`. A full engine raises `Rejected` with reason `Shed`, which is not a fault.

Probes use only cheap routes: the HTTP process serves `/ready` and `/model_info` alone, and `/v1/loads` from shared
memory. `/server_info` blocks forever on a stuck scheduler, so it is never used as a probe.
"""

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec

from infctl.domain.engine.embedding import TASK_PATHS, read_task
from infctl.domain.errors import NotReady, Rejected
from infctl.domain.tls_failure import explain
from infctl_daemon.engine.answer_check import TopLogprobs, read_top_logprobs
from infctl_daemon.engine.tls import unverified_context
from infctl_engine.protocol import GENERATE_PATH, HOOKS_PATH, OPTIONS_FIELD, RENDER_PATH, Rendered, WireFrame
from infctl_engine.relay_protocol import ROUTES_PATH

BODY_LIMIT = 4 * 2**20  # far above any poll's answer, so that a broken engine cannot fill the daemon's memory
SHED = "Shed"
# SGLang's marker for "no peer", as in its own health checks: no KV is transferred (0.5.23)
ALONE = {"bootstrap_host": "2.2.2.2", "bootstrap_room": 0}


@dataclass(frozen=True, slots=True)
class SchedulerLoads:
    """Scheduler heartbeats, one timestamp per DP rank, and request counts.

    `unplaced` counts prompt tokens that a decode worker has no KV space for. `work` is prefilled tokens plus decode
    steps over all ranks, so it rises whenever the engine makes progress.
    """

    stamps: tuple[float, ...]
    running: int
    waiting: int
    unplaced: int = 0
    work: float = 0.0


@dataclass(frozen=True, slots=True)
class Parsers:
    """The names of SGLang's reasoning and tool-call parsers; "" means none."""

    reasoning: str = ""
    calls: str = ""


@dataclass(frozen=True, slots=True)
class GenerateResult:
    """One finished generation. `finish` is the type of its finish reason, `receipt` the k that the plugin confirms."""

    ids: tuple[int, ...]
    text: str
    weight_version: str
    finish: str = ""
    receipt: int | None = None
    top_logprobs: TopLogprobs | None = None  # of the first token


class EngineClient:
    """One launch's HTTP API.

    GET requests use `http_pool`, if given. A generation always opens a new connection through `session`, so an engine
    that accepts no new connections does not look healthy. `half`: it is one of a prefill/decode pair.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        http_pool: aiohttp.ClientSession | None,
        url: str,
        api_key: str,
        tls: ssl.SSLContext | None = None,
        *,
        half: bool = False,
        admin_key: str = "",
    ) -> None:
        """`tls` verifies an https `url`; without it, any certificate is accepted."""
        self._no_peer_fields = ALONE if half else {}
        self._session = session
        self._http_pool = http_pool or session
        self.url = url
        self.cache_salt = ""  # sent with every generation
        self.task = ""  # of an embedding or rerank engine, which must get no generation
        self._headers = {"authorization": f"Bearer {api_key}"}
        self._admin_headers = {"authorization": f"Bearer {admin_key or api_key}"}
        self._tls = (tls or unverified_context()) if url.startswith("https:") else None

    async def _request(
        self, method: str, path: str, timeout: float, body: Any = None, *, fresh: bool = False
    ) -> tuple[int, Any]:
        """Return the status and the JSON body, or None if there is none. Raises NotReady."""
        status, raw = await self._exchange(method, path, timeout, body, fresh=fresh)
        try:
            return status, msgspec.json.decode(raw)
        except ValueError, RecursionError:
            return status, None

    async def _exchange(
        self, method: str, path: str, timeout: float, body: Any, *, fresh: bool = False, admin: bool = False
    ) -> tuple[int, bytes]:
        is_poll = method == "GET" and not fresh
        session = self._http_pool if is_poll else self._session
        limit = aiohttp.ClientTimeout(total=timeout)
        headers = self._admin_headers if admin else self._headers
        raw = bytearray()
        try:
            async with session.request(
                method, self.url + path, json=body, headers=headers, timeout=limit, ssl=self._tls or True,
                allow_redirects=False,
            ) as response:  # fmt: skip
                async for chunk in response.content.iter_any():
                    raw += chunk
                    if is_poll and len(raw) > BODY_LIMIT:
                        raise NotReady(f"{path}: response larger than {BODY_LIMIT} bytes")
        except TimeoutError:
            raise NotReady(f"{path}: no response within {timeout:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            if self._tls is not None and (tls_error := explain(str(error), "the engine")) is not None:
                raise NotReady(f"{path}: {tls_error.message}", reason=tls_error.reason, hint=tls_error.hint) from None
            raise NotReady(f"{path}: {type(error).__name__}: {error}") from None
        return response.status, bytes(raw)

    async def ready_status(self, timeout: float = 1.0) -> int:
        """Return the status of `/ready`; `/health` would wait for a generation on rank 0. Raises NotReady."""
        return (await self._request("GET", "/ready", timeout))[0]

    async def part_loaded(self, timeout: float = 1.0) -> bool:
        """Check whether a member has loaded: on node-rank 1 and up, the server starts only then."""
        try:
            return (await self._request("GET", "/health", timeout))[0] == 200
        except NotReady:
            return False

    async def weight_version(self, timeout: float = 2.0) -> str:
        """Return the weight version that the engine reports. Raises NotReady or Rejected."""
        return str((await self._model_info(timeout)).get("weight_version", ""))

    async def learn_task(self, timeout: float = 2.0) -> None:
        """Ask whether the engine generates text. Raises NotReady or Rejected."""
        self.task = read_task(await self._model_info(timeout))

    async def embed(self, body: dict[str, Any], timeout: float) -> bytes:
        """Send a request to the route of the engine's task. Raises NotReady or Rejected."""
        path = TASK_PATHS[self.task]
        status, raw = await self._exchange("POST", path, timeout, body)
        if status != 200:
            raise Rejected(f"{path}: status {status}: {raw[:200]!r}", reason=SHED if status == 503 else None)
        return raw

    async def parsers(self, timeout: float = 1.0) -> Parsers:
        """Return the engine's parsers, with `auto` resolved. Raises NotReady or Rejected."""
        data = await self._model_info(timeout)
        return Parsers(str(data.get("reasoning_parser") or ""), str(data.get("tool_call_parser") or ""))

    async def _model_info(self, timeout: float) -> dict[str, Any]:
        status, data = await self._request("GET", "/model_info", timeout)
        if status != 200 or not isinstance(data, dict):
            raise Rejected(f"/model_info: status {status}")
        return data

    async def settings(self, timeout: float) -> dict[str, Any]:
        """Return the engine's resolved settings, or {} if it answers with an error. Raises NotReady.

        They may hold its keys: never log or store them.
        """
        status, data = await self._request("GET", "/server_info", timeout, fresh=True)
        return data if status == 200 and isinstance(data, dict) else {}

    async def metrics(self, timeout: float) -> tuple[int, bytes]:
        """Return the status and the body of `/metrics`. Raises NotReady."""
        return await self._exchange("GET", "/metrics", timeout, None, fresh=True)

    async def client_routes(self, timeout: float) -> list[str]:
        """Return the routes that gateways may relay, or none if the engine cannot say. Raises NotReady."""
        status, data = await self._request("GET", ROUTES_PATH, timeout, fresh=True)
        return list(map(str, data)) if status == 200 and isinstance(data, list) else []

    async def loads(self, timeout: float = 0.5) -> SchedulerLoads:
        """Read `/v1/loads`. Raises NotReady; a timeout means that the engine's HTTP loop is blocked."""
        status, data = await self._request("GET", "/v1/loads?include=core", timeout)
        loads = data.get("loads") if isinstance(data, dict) else None
        if status != 200 or not isinstance(loads, list):
            raise NotReady(f"/v1/loads: status {status}")
        ranks = [rank for rank in loads if isinstance(rank, dict)]
        return SchedulerLoads(
            stamps=tuple(float(rank.get("timestamp") or 0.0) for rank in ranks),
            running=sum(int(rank.get("num_running_reqs") or 0) for rank in ranks),
            waiting=sum(int(rank.get("num_waiting_reqs") or 0) for rank in ranks),
            unplaced=sum(int(rank.get("num_prealloc_ready_tokens") or 0) for rank in ranks),
            work=sum(map(_count_work, ranks)),
        )

    async def version(self, timeout: float = 0.5) -> str:
        """Return the engine's version, from `/v1/loads`. Raises NotReady."""
        _, data = await self._request("GET", "/v1/loads?include=core", timeout)
        version = data.get("version") if isinstance(data, dict) else None
        return version if isinstance(version, str) else ""

    async def in_flight(self, timeout: float = 1.0) -> tuple[int, tuple[float, ...]]:
        """Return the number of running and queued requests, and the schedulers' timestamps. Raises NotReady.

        The count is as old as the timestamps, which busy schedulers update every few batches.
        """
        status, data = await self._request("GET", "/v1/loads?include=core,queues,disagg", timeout)
        loads = data.get("loads") if isinstance(data, dict) else None
        if status != 200 or not isinstance(loads, list):
            raise NotReady(f"/v1/loads: status {status}")
        ranks = [rank for rank in loads if isinstance(rank, dict)]
        return sum(map(_count_requests, ranks)), tuple(float(rank.get("timestamp") or 0.0) for rank in ranks)

    async def abort(self, rid: str, timeout: float = 1.5) -> None:
        """Abort every request whose id starts with `rid`. Raises NotReady."""
        await self._exchange("POST", "/abort_request", timeout, {"rid": rid}, admin=True)

    async def render(self, chat: dict[str, Any], timeout: float) -> Rendered:
        """Have the plugin render a chat. Raises NotReady or Rejected."""
        status, raw = await self._exchange("POST", RENDER_PATH, timeout, {"chat": chat, "packed": True})
        try:
            return msgspec.json.decode(raw, type=Rendered)
        except ValueError:
            raise Rejected(f"{RENDER_PATH}: status {status}: {raw[:200]!r}") from None

    async def hook_problem(self, capability: str, timeout: float) -> str:
        """Return why the plugin's hooks for a capability cannot run, or "". Raises NotReady."""
        status, data = await self._request("GET", HOOKS_PATH, timeout, fresh=True)
        return str(data.get(capability, "")) if status == 200 and isinstance(data, dict) else ""

    async def has_hooks(self, name: str, timeout: float) -> bool:
        """Check whether the plugin knows these hooks, and can run them. Raises NotReady."""
        status, data = await self._request("GET", HOOKS_PATH, timeout, fresh=True)
        return status == 200 and isinstance(data, dict) and data.get(name) == ""

    async def frames(
        self, prompt: list[int], tokens: int, rid: str, timeout: float, parser_state: str = ""
    ) -> list[WireFrame]:
        """Generate greedily through the plugin's route. Raises NotReady or Rejected."""
        body = {
            **self._no_peer_fields,
            **({"cache_salt": self.cache_salt} if self.cache_salt else {}),
            "rid": rid,
            "input_ids": prompt,
            "stream": True,
            "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True},
            OPTIONS_FIELD: {"parser_state": parser_state},
        }
        status, raw = await self._exchange("POST", GENERATE_PATH, timeout, body)
        events = raw.strip().removesuffix(b"\n\ndata: [DONE]").split(b"\n\n")
        try:
            frames = [msgspec.json.decode(event.removeprefix(b"data:"), type=WireFrame) for event in events]
        except ValueError:
            raise Rejected(f"{GENERATE_PATH}: status {status}") from None
        if not frames[0].ids or frames[-1].error:
            raise Rejected(f"{GENERATE_PATH}: {frames[-1].error or frames[-1].meta}")
        return frames

    async def generate(
        self,
        prompt: str | list[int],
        tokens: int,
        rid: str,
        timeout: float,
        *,
        sampling: Mapping[str, Any] | None = None,
        fields: Mapping[str, Any] | None = None,
    ) -> GenerateResult:
        """Generate `tokens` tokens after `prompt`, greedily unless `sampling` says otherwise. `fields` go into the
        top level of the request. Raises NotReady (no response) or Rejected (the engine refused)."""
        body = {
            **self._no_peer_fields,
            **({"cache_salt": self.cache_salt} if self.cache_salt else {}),
            **(fields or {}),
            "rid": rid,
            "text" if isinstance(prompt, str) else "input_ids": prompt,
            "stream": False,
            "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True, **(sampling or {})},
        }
        status, data = await self._request("POST", "/generate", timeout, body)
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
        receipt = meta.get("infctl_ack")
        return GenerateResult(
            ids=tuple(int(token) for token in ids),
            text=str(data.get("text", "")),
            weight_version=str(meta.get("weight_version", "")),
            finish=str(finish.get("type", "")) if isinstance(finish, dict) else "",
            receipt=receipt[0] if isinstance(receipt, list) and receipt else None,
            top_logprobs=read_top_logprobs(meta),
        )


def _count_work(rank: dict[str, Any]) -> float:
    """Add one rank's prefilled tokens and decode steps. `decode_moments` is null before the first decode step."""
    steps = (rank.get("decode_moments") or [0])[0]
    return float(rank.get("total_prefill_uncached_tokens") or 0) + float(steps)


def _count_requests(rank: dict[str, Any]) -> int:
    """Count one rank's requests, including finished prefills that await transfer.

    `queues.waiting` duplicates `num_waiting_reqs`.
    """
    queues = rank.get("queues")
    pair = rank.get("disaggregation")
    other_queues = [count for name, count in queues.items() if name != "waiting"] if isinstance(queues, dict) else []
    unfetched = pair.get("prefill_inflight_queue_reqs") if isinstance(pair, dict) else 0
    counts = [rank.get("num_running_reqs"), rank.get("num_waiting_reqs"), unfetched, *other_queues]
    return sum(int(count) for count in counts if isinstance(count, int | float))
