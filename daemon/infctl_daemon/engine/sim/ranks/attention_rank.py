"""One attention rank's queue, batch and KV memory. An engine without `--attn-dp-size` has one.

As in SGLang, the ranks divide `--max-running-requests` and `--chunked-prefill-size`, while each has the whole of
`--max-total-tokens` and `--max-queued-requests`. A request holds memory exactly while it is running or chunked.
"""

import math
import time
from collections import deque
from typing import NamedTuple

from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ranks.kv import Memory
from infctl_daemon.engine.sim.ranks.load_snapshot import Loads
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_engine.cost_curve import CostCurve
from infctl_engine.prefill_cost import MIN_STEP_TOKENS

_HIT_RATE_SECONDS = 15.0  # SGLang's window
_RESERVED_SHARE = 0.1
"""Share of what a request may still say that must have room when it is taken in."""


class Prefill(NamedTuple):
    """One step: the requests whose prefill it completes, the tokens that it computes, and how long it takes."""

    batch: list[Request]
    tokens: int
    seconds: float


class AttentionRank:
    """It measures `prefill_cost` as the plugin does for the KV store."""

    def __init__(self, options: Options, memory: Memory, prefill_cost: CostCurve) -> None:
        self._prefill_cost = prefill_cost
        self._options = options
        self.memory = memory
        self.waiting: deque[Request] = deque()
        self.running: list[Request] = []
        self.received = 0
        self._chunked: Request | None = None  # between two chunks of its prefill: neither waiting nor running
        self._decode_moments: tuple[float, ...] = (0.0,) * 6
        self._prefill_steps = 0
        self._prefilled = 0
        self._prefill_seconds = 0.0
        self._hits = 0
        self._totals = deque([(0.0, 0, 0)])  # time, `_hits` and `_prefilled` after each recent prefill step, and before
        self._miss_rate = 1.0  # by default SGLang matches no waiting request, but assumes its recent rate

    @property
    def busy(self) -> bool:
        return bool(self.waiting or self.running or self._chunked)

    def publish(self, steps: int) -> Loads:
        """Evict what the last step displaced, send the KV events, and return the load."""
        unfilled = self._chunked.to_prefill if self._chunked else 0
        used = self.memory.used - unfilled
        self.memory.trim(used)
        self.memory.protect()
        self.memory.events.publish()
        waiting_tokens = sum(request.held_tokens for request in self.waiting)
        return Loads(
            timestamp=time.time(),
            running=len(self.running),
            waiting=len(self.waiting),
            used_tokens=used,
            pending_tokens=unfilled + waiting_tokens,
            uncached_tokens=unfilled + int(waiting_tokens * self._miss_rate),
            steps=steps,
            prefill_steps=self._prefill_steps,
            prefilled=self._prefilled,
            prefill_busy_us=int(self._prefill_seconds * 1e6),
            received=self.received,
            decode_moments=self._decode_moments,
        )

    def abort(self, prefix: str) -> list[Request]:
        """Abort the requests whose ids start so. Return those that were not running; the others end with a step."""
        dropped = [request for request in self.waiting if request.rid.startswith(prefix)]
        self.waiting = deque(request for request in self.waiting if not request.rid.startswith(prefix))
        if self._chunked is not None and self._chunked.rid.startswith(prefix):
            self.memory.release(self._chunked)
            dropped.append(self._chunked)
            self._chunked = None
        for request in self.running:
            if request.rid.startswith(prefix):
                request.aborted = True
        return dropped

    def begin_prefill(self) -> Prefill | None:
        """Return the next step; None without work."""
        size = self._options.chunk_per_rank
        copied_before = self.memory.copied
        batch = self._admit(size if size > 0 else math.inf)
        if not batch:
            return None
        new_tokens = sum(request.to_prefill for request in batch)
        excess = max(0, new_tokens - size) if size > 0 else 0
        seconds = self._time_prefill(batch, excess, self.memory.copied - copied_before)
        self._chunked = batch.pop() if excess else None
        if self._chunked is not None:
            self._chunked.to_prefill = excess
        self.running += batch
        return Prefill(batch, new_tokens - excess, seconds)

    def _time_prefill(self, batch: list[Request], excess: int, copied: int) -> float:
        """Return the seconds for all but the last `excess` tokens. SGLang copies from the host while it computes."""
        options = self._options
        computing = depths = 0.0
        tokens = 0
        for request in batch:
            start = request.held_tokens - request.to_prefill
            end = request.held_tokens - (excess if request is batch[-1] else 0)
            computing += options.prefill_seconds(start, end)
            tokens += end - start
            depths += (end - start) * (start + end) / 2
        copying = copied * options.token_bytes_per_gpu / options.host_read_rate
        seconds = options.first_token_seconds + max(computing, copying)
        if tokens >= MIN_STEP_TOKENS:
            self._prefill_cost.add(tokens, depths / tokens, seconds)
        return seconds

    def end_prefill(self, batch: list[Request], new_tokens: int, seconds: float) -> None:
        self._prefill_seconds += seconds
        self._prefill_steps += 1
        self._prefilled += new_tokens
        self._update_miss_rate()
        for request in batch:
            request.to_prefill = 0
            self.memory.remember(request)
        if self._chunked is not None:
            self.memory.remember(self._chunked)

    def _update_miss_rate(self) -> None:
        now = time.monotonic()
        self._totals.append((now, self._hits, self._prefilled))
        while self._totals[1][0] <= now - _HIT_RATE_SECONDS:
            self._totals.popleft()
        _, hits_before, prefilled_before = self._totals[0]
        misses = self._prefilled - prefilled_before
        self._miss_rate = misses / max(1, misses + self._hits - hits_before)

    def _admit(self, budget: float) -> list[Request]:
        """Return the requests of the next prefill step. Only the last one may exceed `budget` tokens."""
        batch = [self._chunked] if self._chunked else []
        budget -= sum(request.to_prefill for request in batch)
        reserved = 0
        for request in list(self.waiting):
            if budget <= 0 or len(batch) + len(self.running) >= self._options.running_per_rank:
                break
            if self.memory.is_loading(request):
                continue
            if request.max_prefill and not request.out:  # as the engine plugin does
                request.cut(self.memory.count_cached(request) + request.max_prefill)
            self._check(request)
            reserved += int(_RESERVED_SHARE * request.tokens_left)
            if (batch or self.running) and not self.memory.fits(reserved + self.memory.count_needed(request)):
                break
            uncached = self.memory.enter(request)
            self._hits += request.held_tokens - uncached
            request.to_prefill = 0 if self._options.mode == "decode" else uncached  # its partner has computed it
            budget -= request.to_prefill
            request.log_input(self.memory.start(request))
            self.waiting.remove(request)
            batch.append(request)
        if 0 < self._options.crash_above_running < len(batch) + len(self.running):
            raise RuntimeError("too many running requests")
        return batch

    def _check(self, request: Request) -> None:
        """What ends the real engine ends this one."""
        if not request.ids:
            raise RuntimeError("a prompt without tokens")
        self._check_poison(request)

    def _check_poison(self, request: Request) -> None:
        token = self._options.poison_token
        if token is not None and len(request.out) >= self._options.poison_after and token in request.ids:
            raise RuntimeError("a poisonous prompt")

    def make_room(self, new_tokens: int) -> None:
        """Retract the shortest outputs until `new_tokens` more of each request fit. The last one is ended instead."""
        retracted = 0
        while self.running and not self.memory.fits(new_tokens * len(self.running)):
            if len(self.running) == 1:
                self.running[0].out_of_memory = True
                return
            self.retract(min(reversed(self.running), key=lambda r: (len(r.out), -len(r.ids))), retracted)
            retracted += 1

    def retract(self, request: Request, position: int) -> None:
        """Put a running request back into the queue. Penalties forget what was said, as in SGLang."""
        request.retract()
        self.memory.release(request)
        self.running.remove(request)
        self.waiting.insert(position, request)

    def count_decode_step(self, size: int, seconds: float, tokens: int) -> None:
        if self._options.poison_after:
            for request in self.running:
                self._check_poison(request)
        step_us = seconds * 1e6
        moments = (1, size, step_us, size * size, size * step_us, tokens)
        self._decode_moments = tuple(total + more for total, more in zip(self._decode_moments, moments, strict=True))

    def finish(self, request: Request) -> None:
        self.running.remove(request)
        self.memory.remember(request)
        self.memory.release(request)
