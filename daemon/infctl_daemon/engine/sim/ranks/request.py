"""One request inside rank 0: its prefix, its output and its finish conditions.

These are checked in SGLang's order: abort, stop string, stop token, length. Tokens are held back while the text could
be the start of a stop string. As with the engine plugin, the last `carried` input ids count as its own output.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from infctl_daemon.engine.sim.ipc import ID_BYTES, pack_ids, unpack_ids
from infctl_daemon.engine.sim.sampling.constraint import Constraint
from infctl_daemon.engine.sim.sampling.logits import Distribution, LogitAdjustments, LogprobRequest, best_of
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, fold

Finish = dict[str, Any]
_NO_ROOM = "Out of memory even after retracting all other requests in the decode batch. Aborting the last request."
_REGEX_WINDOW = 256  # tokens in which a `stop_regex` is searched
Decode = Callable[[Sequence[int]], str]


def by_length(length: int, ignored_stop: int | None = None) -> Finish:
    """Return the finish reason `length`. `ignored_stop` is where the output would have ended without `ignore_eos`."""
    return {"type": "length", "length": length, "ignored_stop": ignored_stop and {"position": ignored_stop}}


class Request:
    """A request that waits or runs. `params` is what `intake.Generate.params` made."""

    __slots__ = (
        "__weakref__",
        "_adjust",
        "_banned",
        "_carried",
        "_constraint",
        "_decode",
        "_eos_every",
        "_hold",
        "_ignore_eos",
        "_ignored",
        "_longest_stop",
        "_max_new",
        "_min_new",
        "_missing_bytes",
        "_prompt",
        "_salt",
        "_scripted_ids",
        "_stop_ids",
        "_stop_patterns",
        "_stops",
        "_temperature",
        "_top_k",
        "_vocab",
        "aborted",
        "adapter",
        "cache_salt",
        "cacheable",
        "cached",
        "cached_details",
        "dp_rank",
        "features",
        "ids",
        "input_logs",
        "logprob_request",
        "max_prefill",
        "opened",
        "out",
        "out_of_memory",
        "output_logs",
        "plain",
        "retractions",
        "rid",
        "sent",
        "space",
        "state",
        "store_space",
        "stream_interval",
        "to_prefill",
        "trim",
    )  # fmt: skip

    def __init__(
        self,
        rid: str,
        prompt: bytes,
        params: Mapping[str, Any],
        vocab: Vocabulary,
        decode: Decode,
        eos_every: int,
        scripted_ids: list[int] | None = None,
    ) -> None:
        self.rid = rid
        self._prompt = prompt
        self.ids = ids = unpack_ids(prompt)
        self.out: list[int] = []
        self.sent = 0
        self.cached = 0
        self.cached_details: dict[str, int | str] | None = None
        self.to_prefill = 0
        self.features: list[str] = params["features"]
        self.state = 0
        self.aborted = False
        self.out_of_memory = False
        self.retractions = 0
        self.opened = False
        self.stream_interval: int = params["every"]
        self.adapter: str | None = params["adapter"]
        self.cache_salt: str | None = params.get("cache_salt")
        self.cacheable: bool = params.get("cacheable", True)
        self.dp_rank: int = params.get("dp_rank", 0)
        self.store_space: int = params["space"]
        self.space = self.store_space ^ (self.dp_rank << 32)  # each rank has its own cache, but they share the store
        self.trim = (params["skip_special"], params["no_stop_trim"])
        self._vocab = vocab
        self._decode = decode
        self._eos_every = eos_every
        self._scripted_ids = scripted_ids  # what it is to say, where the prompt says so
        self._missing_bytes = vocab.missing(ids)
        self._max_new: int = params["max_new"]
        self.max_prefill: int | None = params.get("max_prefill")
        self._min_new: int = params["min_new"]
        self._ignore_eos: bool = params["ignore_eos"]
        self._stop_ids = frozenset() if self._ignore_eos else frozenset(params["stop_ids"]) | vocab.eos
        self._ignored = frozenset(params["stop_ids"]) | vocab.eos if self._ignore_eos else frozenset()
        self._banned = frozenset(params["stop_ids"]) | vocab.eos if self._min_new else frozenset()
        self._stops: list[str] = params["stops"]
        self._longest_stop = max((len(s) for s in self._stops), default=0)
        self._salt: int = params["salt"]
        self._top_k: int = params.get("top_k", 0)
        self._temperature: float = params.get("temperature", 0.0)
        self._hold = False
        self._adjust = LogitAdjustments(*params["adjust"])
        self.logprob_request: LogprobRequest | None = (
            LogprobRequest(*params["logs"]) if params["logs"] is not None else None
        )
        self._stop_patterns: list[str] = params.get("stop_patterns", [])
        self._carried = list(ids[len(ids) - params.get("carried", 0) :])
        pattern = params.get("pattern")
        budget = params.get("budget")
        constrained = scripted_ids is None and (pattern or budget is not None)
        self._constraint = Constraint(vocab, pattern, budget) if constrained else None
        self.plain = (
            scripted_ids is None
            and not (
                eos_every
                or self._min_new
                or self._stops
                or self._stop_ids
                or self.logprob_request
                or self._max_new == 0
            )
            and not (constrained or self._stop_patterns or self._top_k)
            and self._adjust.plain
        )
        self.input_logs: list[Any] = []
        self.output_logs: list[Any] = []

    @property
    def held_tokens(self) -> int:
        return len(self.ids) + len(self.out)

    @property
    def tokens_left(self) -> int:
        """How many tokens it may still say."""
        return self._max_new - len(self.out)

    @property
    def max_cached(self) -> int:
        """How many of its tokens may come from a cache: not the last, nor those whose log probabilities it wants."""
        if not self.out and self.logprob_request is not None and self.logprob_request.start >= 0:
            return min(self.held_tokens - 1, self.logprob_request.start)
        return self.held_tokens - 1

    def cut(self, end: int) -> None:
        self._prompt = self._prompt[: end * ID_BYTES]
        self.ids = self.ids[:end]

    def pack(self) -> bytes:
        """Return the packed ids of its prompt and output."""
        return self._prompt + pack_ids(self.out)

    def restore(self) -> bool:
        """Feed the carried ids to the penalties and the grammar; return False if the grammar cannot go on."""
        accepted = all(map(self._accept_token, self._carried))
        return accepted and not (self._constraint and self._constraint.terminated)

    def _accept_token(self, token: int) -> bool:
        if self._adjust.penalises:
            self._adjust.counts[token] = self._adjust.counts.get(token, 0) + 1
        return self._constraint is None or self._constraint.accept(token)

    def retract(self) -> None:
        self.retractions += 1
        self._adjust.counts.clear()

    def step_plain(self) -> Finish | None:
        """`step` for a request that only its length can end."""
        token, self.state, self._missing_bytes = self._vocab.follow(self.state, self._salt, self._missing_bytes)
        self.out.append(token)
        if self.aborted or self.out_of_memory or len(self.out) >= self._max_new:
            return self._finish(token)
        return None

    def step(self, token_fault: TokenFault | None) -> Finish | None:
        """Says one more token; the reason when it was the last one."""
        if self._max_new == 0:
            return by_length(0)
        banned = self._banned if len(self.out) < self._min_new else ()
        fault = token_fault.mode_at(self.dp_rank, len(self.out)) if token_fault else ""
        damage = 0x5EED if fault == "weights" else 0
        salt = self._salt ^ damage
        first = self._forced_token(self.state) if not banned else None
        adjust = self._adjust
        if self._constraint and (allowed := self._constraint.allowed(may_end=not (banned or self._ignore_eos))):
            token = first = best_of(allowed, self.state ^ salt, adjust)
        elif first is not None and adjust.plain:
            token = first
        elif self._top_k and adjust.plain:
            distribution = Distribution(self._vocab, self.state, self._missing_bytes, salt=damage, banned=banned)
            token = distribution.sample(self._top_k, self._temperature, self._salt)
        elif adjust.plain:
            token = self._vocab.choose(self.state, salt, self._missing_bytes, banned)
        else:
            distribution = Distribution(
                self._vocab, self.state, self._missing_bytes, salt=salt, banned=banned, first=first, adjust=adjust
            )
            token = distribution.best()
        if fault in ("nan", "flat"):
            token = 0
            if self.logprob_request is not None:
                logprob = None if fault == "nan" else -math.log(self._vocab.size)
                self.output_logs.append(
                    (logprob, token, [(logprob, top) for top in range(self.logprob_request.top)], None)
                )
        elif fault == "rounding" or self.logprob_request is not None:
            distribution = Distribution(
                self._vocab, self.state, self._missing_bytes, salt=damage, banned=banned, first=first, adjust=adjust
            )
            if fault == "rounding" and not self._salt:
                token = distribution.flip_near_tie(token)
            if self.logprob_request is not None:
                self.output_logs.append(self.logprob_request.entry(distribution, token))
        self._accept_token(token)
        self.out.append(token)
        self._missing_bytes = self._vocab.after(token, self._missing_bytes)
        self.state = fold(self.state, token)
        return self._finish(token)

    def _forced_token(self, state: int) -> int | None:
        """The end-of-text token where this state ends a text, or the word that the prompt asked for."""
        if self._scripted_ids is not None and len(self.out) < len(self._scripted_ids):
            return self._scripted_ids[len(self.out)]
        if self._scripted_ids is not None and not self._ignore_eos:
            return min(self._vocab.eos, default=0)
        if self._eos_every and not self._ignore_eos and state % self._eos_every == 0:
            return min(self._vocab.eos, default=0)
        return None

    def log_input(self, start: int) -> None:
        """Log probabilities of the prompt from `logprob_request.start` on, given the state of the empty prefix."""
        if self.logprob_request is None or self.logprob_request.start < 0:
            return
        logprob_request = self.logprob_request
        self.input_logs = []
        state = start
        missing = 0
        for position, token in enumerate(self.ids):
            if position == logprob_request.start:
                self.input_logs.append((None, token, None, None))
            elif position > logprob_request.start:
                distribution = Distribution(self._vocab, state, missing, first=self._forced_token(state))
                self.input_logs.append(logprob_request.entry(distribution, token))
            missing = self._vocab.after(token, missing)
            state = fold(state, token)

    def _finish(self, token: int) -> Finish | None:
        if self.aborted:
            return {"type": "abort", "message": "Aborted", "status_code": None, "err_type": None}
        if self.out_of_memory:
            return {"type": "abort", "message": _NO_ROOM, "status_code": 500, "err_type": "InternalServerError"}
        if self._stops and len(self.out) >= self._min_new:
            tail = self._decode(self.out[-(self._longest_stop + 4) :])
            for stop in self._stops:
                if stop in tail:
                    return {"type": "stop", "matched": stop}
            self._hold = any(
                tail.endswith(stop[:n]) for stop in self._stops for n in range(1, min(len(stop), len(tail)) + 1)
            )
        if self._stop_patterns and len(self.out) >= self._min_new:
            tail = self._decode((self._carried + self.out)[-_REGEX_WINDOW:])
            if matched := next((pattern for pattern in self._stop_patterns if re.search(pattern, tail)), None):
                return {"type": "stop", "matched": matched}
        terminated = self._constraint is not None and self._constraint.terminated
        if terminated or (token in self._stop_ids and len(self.out) >= self._min_new):
            return {"type": "stop", "matched": token}
        if len(self.out) >= self._max_new:
            stops = (position for position, output_id in enumerate(self.out, 1) if output_id in self._ignored)
            return by_length(self._max_new, next(stops, None))
        return None

    def due(self) -> bool:
        """Whether the tokens said so far are shown after this step."""
        return not self._hold and (self.sent == 0 or len(self.out) - self.sent >= self.stream_interval)
