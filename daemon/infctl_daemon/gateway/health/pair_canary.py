"""Sends a canary through the KV transfer of every new prefill/decode pair, and of every pair whose transfer failed.

The known answer is what the prefill worker generates on its own, a token at a time and without any transfer. A pair
that does not answer is the last resort. One that answers wrongly gets no requests (R9). Both are checked again until
they pass. Pairs that are older than this gateway serve while they are checked. Near ties are no wrong answers.
"""

import asyncio
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import aiohttp
import msgspec
import structlog

from infctl.domain.backoff import backoff_delay
from infctl.domain.model import EndpointState
from infctl.domain.routing.pairs import PairState, possible_pairs
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.engine.answer_check import SCORE_FIELDS, TokenIds, TopLogprobs, matches_known, read_top_logprobs
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import INTERNAL_ERROR, engine_message, first_line
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import PAIR_CANARIES
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.streams.transfer import bind
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble, raise_if_own
from infctl_daemon.gateway.upstream.frames import read_cumulative
from infctl_daemon.gateway.upstream.request import NO_TRANSFER, bootstrap_fields

log = structlog.get_logger()
TICK_SECONDS = 0.2
ANSWER_TOKENS = 5  # of one answer; the first comes from the prefill worker, the others depend on the transferred KV
MAX_CHECKS_PER_WORKER = 4  # checks at once
FIRST_TIMEOUT = 10.0  # it doubles with each failure, because a canary queues like any request
MAX_TIMEOUT = 160.0
FIRST_RETRY_SECONDS = 1.0  # a pair that has failed once by accident is soon used
MAX_RETRY_SECONDS = 30.0  # bounds how long a repaired pair stays unused
POSTPONE_SECONDS = 1.0  # a canary that we cannot send costs the workers little, so it needs no back-off

Pair = tuple[str, str]  # the prefill launch and the decode launch


class _NoAnswer(Exception):
    """A worker refused the canary, or did not finish it."""


class _BadRequest(_NoAnswer):
    """The worker does not serve such a request, however often it is asked."""


@dataclass(slots=True)
class _Check:
    """A pair that has yet to pass. `reported`: an event has said that it failed."""

    due: float = 0.0
    failures: int = 0
    running: bool = False
    reported: bool = False
    is_postponed: bool = False  # by our own trouble


@dataclass(slots=True)
class _KnownAnswer:
    ids: list[int] = field(default_factory=list)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class PairCanary:
    """`run()` must be running for any pair to pass."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingWatcher,
        engines: EngineClient,
        records: RecordPublisher,
        http: aiohttp.ClientSession,
    ) -> None:
        self._context = context
        self._table = table
        self._engines = engines
        self._records = records
        self._http = http
        self._checks: dict[Pair, _Check] = {}
        self._known_answers: dict[str, _KnownAnswer] = defaultdict(_KnownAnswer)  # by prefill launch
        self._running: Counter[str] = Counter()

    def transfer_failed(self, prefill: str, decode: str) -> None:
        """Make the pair the last resort until it has passed again."""
        if self._table.pair_state(prefill, decode) is PairState.PASSED:
            self._table.set_pair(prefill, decode, PairState.UNCHECKED)
            log.warning("pair.suspected", prefill=prefill, decode=decode, why="a KV transfer failed")
            self._checks.setdefault((prefill, decode), _Check())

    def unpaired(self) -> set[str]:
        """Return the launches that have a possible partner, but have passed with none."""
        waiting = {launch for pair, check in self._checks.items() if not check.is_postponed for launch in pair}
        for decode in self._table.endpoints() if waiting else ():
            if decode.passed:
                waiting -= {decode.launch, *decode.passed}
        return waiting

    async def run(self) -> None:
        table = self._table
        await table.ready.wait()
        older_launches = {record.launch for record in table.records()}
        last_candidates = None
        async with asyncio.TaskGroup() as tasks:
            while True:
                if (candidates := table.candidates()) is not last_candidates:
                    last_candidates = candidates
                    self._find_pairs(older_launches)
                for pair, check in self._find_due_checks():
                    check.running = True
                    self._running.update(pair)
                    tasks.create_task(self._check(pair, check))
                await asyncio.sleep(TICK_SECONDS)

    def _find_pairs(self, older_launches: set[str]) -> None:
        """Add the new pairs, and forget launches that have ended."""
        table = self._table
        self._checks = {pair: check for pair, check in self._checks.items() if all(map(table.record, pair))}
        for launch in [launch for launch in self._known_answers if table.record(launch) is None]:
            del self._known_answers[launch]
        for pair in possible_pairs(table.endpoints()):
            if pair not in self._checks and table.pair_state(*pair) is PairState.UNCHECKED:
                self._checks[pair] = _Check()
                if older_launches.issuperset(pair):
                    table.set_pair(*pair, PairState.PASSED)

    def _find_due_checks(self) -> Iterator[tuple[Pair, _Check]]:
        if not self._checks:
            return
        now = self._context.now()
        ready = {endpoint.launch for endpoint in self._table.endpoints() if endpoint.state is EndpointState.READY}
        for pair, check in sorted(self._checks.items(), key=lambda item: item[1].due):
            has_room = all(launch in ready and self._running[launch] < MAX_CHECKS_PER_WORKER for launch in pair)
            if has_room and not check.running and check.due <= now:
                yield pair, check

    async def _check(self, pair: Pair, check: _Check) -> None:
        prefill, decode = map(self._table.record, pair)
        if prefill is not None and decode is not None:
            timeout = backoff_delay(check.failures, FIRST_TIMEOUT, MAX_TIMEOUT)
            outcome, why = await self._run_canary(prefill, decode, timeout)
            check.is_postponed = outcome == "postponed"
            if check.is_postponed:
                self._context.note_trouble(why)
                check.due = self._context.now() + POSTPONE_SECONDS
            else:
                self._record_outcome(prefill, decode, check, outcome, why)
        check.running = False
        self._running -= Counter(pair)

    async def _run_canary(self, prefill: EndpointRecord, decode: EndpointRecord, timeout: float) -> tuple[str, str]:
        """Return the outcome and its reason. It never raises, because that would end the gateway."""
        try:
            async with asyncio.timeout(timeout):
                why = await self._check_answer(prefill, decode)
        except OwnTrouble as trouble:
            return "postponed", str(trouble)
        except (_NoAnswer, TimeoutError) as error:
            return "failed", str(error) or f"no answer within {timeout:g} s"
        except Exception:
            log.exception("pair.canary_crashed", prefill=prefill.launch, decode=decode.launch)
            return "failed", INTERNAL_ERROR
        return "wrong" if why else "passed", why

    def _record_outcome(
        self, prefill: EndpointRecord, decode: EndpointRecord, check: _Check, outcome: str, why: str
    ) -> None:
        table = self._table
        pair = (prefill.launch, decode.launch)
        self._context.metrics.count(PAIR_CANARIES, outcome)
        previous_state = table.pair_state(*pair)
        if outcome == "passed":
            self._checks.pop(pair, None)
            table.set_pair(*pair, PairState.PASSED)
            log.info("pair.passed", prefill=prefill.launch, decode=decode.launch)
            if check.reported:
                self._announce("pair.recovered", prefill, decode, "passed")
            return
        check.due = self._context.now() + backoff_delay(check.failures, FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        check.failures += 1
        state = PairState.WRONG if outcome == "wrong" or previous_state is PairState.WRONG else PairState.UNCHECKED
        table.set_pair(*pair, state)
        is_unreported = not check.reported or state is not previous_state
        if is_unreported and not any(map(table.fault_of, pair)):
            check.reported = True
            log.warning("pair.failed", prefill=prefill.launch, decode=decode.launch, why=why)
            self._announce("pair.failed", prefill, decode, f"failed: {why}")

    def _announce(self, kind: str, prefill: EndpointRecord, decode: EndpointRecord, result: str) -> None:
        message = f"the canary from group/{prefill.group} {result}"
        self._records.announce(kind, f"group/{decode.group}", decode.launch, message, {"prefill": prefill.launch})

    async def _check_answer(self, prefill: EndpointRecord, decode: EndpointRecord) -> str:
        """Describe the pair's wrong answer, or return ""."""
        prompt = self._encode_prompt(prefill)

        async def generate(prefix: TokenIds) -> TokenIds:
            return tuple(await self._generate([*prompt, *prefix], ANSWER_TOKENS - len(prefix), prefill, decode))

        async def sample(prefix: TokenIds, sampling: Mapping[str, Any]) -> int:
            fields = {"sampling_params": {**sampling, "max_new_tokens": 1, "ignore_eos": True}}
            raw = await self._request([*prompt, *prefix], 1, fields, prefill)
            return (read_cumulative(raw).output_ids or [])[0]

        known_answer = await self._fetch_known_answer(prefill, prompt)
        answer = await generate(())
        if await matches_known(answer, tuple(known_answer), generate, partial(self._score, prefill, prompt), sample):
            return ""
        return f"it answered {list(answer)}, the known answer is {known_answer}"

    async def _score(self, prefill: EndpointRecord, prompt: list[int], prefix: TokenIds) -> TopLogprobs | None:
        """Return the prefill worker's own top log probabilities for the next token, if it gives any."""
        try:
            raw = await self._request([*prompt, *prefix], 1, SCORE_FIELDS, prefill)
        except _BadRequest:
            return None
        return read_top_logprobs(msgspec.json.decode(raw).get("meta_info") or {})

    def _encode_prompt(self, prefill: EndpointRecord) -> list[int]:
        tokenizer = self._table.tokenizer(prefill.tokenizer_digest)
        pool = self._table.pool(prefill.pool)
        ids = tokenizer.encode(pool.canary_prompt, add_special_tokens=False).ids if tokenizer and pool else []
        return [token for token in ids if token < prefill.vocab_size] or [1]

    async def _fetch_known_answer(self, prefill: EndpointRecord, prompt: list[int]) -> list[int]:
        """Return the prefill worker's own first tokens after the prompt."""
        known_answer = self._known_answers[prefill.launch]
        async with known_answer.lock:
            if known_answer.ids[: len(prompt)] != prompt:  # the first use, or the pool has a new prompt
                known_answer.ids = list(prompt)
            while len(known_answer.ids) < len(prompt) + ANSWER_TOKENS:
                known_answer.ids += await self._generate(known_answer.ids, 1, prefill)
            return known_answer.ids[len(prompt) : len(prompt) + ANSWER_TOKENS]

    async def _generate(
        self, ids: list[int], tokens: int, prefill: EndpointRecord, decode: EndpointRecord | None = None
    ) -> list[int]:
        raw = await self._request(ids, tokens, {}, prefill, decode)
        return (read_cumulative(raw).output_ids or [])[:tokens]

    async def _request(
        self,
        ids: list[int],
        tokens: int,
        fields: dict[str, Any],
        prefill: EndpointRecord,
        decode: EndpointRecord | None = None,
    ) -> bytes:
        """Generate greedily on a pair, or on its prefill worker alone, and return the response. Raises _NoAnswer."""
        rid = f"canary-{os.urandom(8).hex()}"
        sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}
        body: dict[str, Any] = {"rid": rid, "input_ids": ids, "sampling_params": sampling, **fields}
        body |= bootstrap_fields(prefill, bind(rid, prefill, decode, len(ids)).room) if decode else NO_TRANSFER
        posts = {worker.launch: asyncio.create_task(self._post(worker, body)) for worker in (prefill, decode) if worker}
        try:
            answers = await asyncio.gather(*posts.values())
        except BaseException:
            for launch, post in posts.items():
                post.cancel()
                self._engines.abort(launch, rid, lambda: None)
            raise
        return answers[-1]

    async def _post(self, worker: EndpointRecord, body: dict[str, Any]) -> bytes:
        headers = {"authorization": f"Bearer {self._table.api_key(worker.launch)}"}
        if worker.cache_salt:
            body = {**body, "cache_salt": worker.cache_salt}
        try:
            async with self._http.post(f"{worker.url}/generate", json=body, headers=headers) as response:
                raw = await response.read()
            if response.status != 200:
                failure = _BadRequest if response.status == 400 else _NoAnswer
                raise failure(f"group/{worker.group} answered {response.status}: {engine_message(raw)}")
            answer = read_cumulative(raw)
        except (aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as error:
            raise_if_own(error)
            raise _NoAnswer(f"group/{worker.group} did not answer: {type(error).__name__}") from None
        reason = (answer.meta_info.finish_reason if answer.meta_info else None) or {}
        if reason.get("type") == "abort" or not answer.output_ids:
            raise _NoAnswer(f"group/{worker.group} aborted it: {first_line(str(reason.get('message', '')))}")
        return raw
