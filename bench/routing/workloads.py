"""The workloads of the routing benchmark, and the cached share that one large cache would reach on them."""

import json
import random
from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path

SEGMENT = 32  # tokens; a block of 512 in the trace is scaled down to this
TRACE_SCALE = 512 // SEGMENT
TRACE_RATE = 25.0  # requests per second
MAX_SEGMENTS = 120  # segments
KEY = "bench"
FLOOD_KEY = "flood"


@dataclass(frozen=True)
class Request:
    """Sent `at` seconds into the run. Equal `segments` are equal text. `user` is the chat that it belongs to.

    A `background` request only makes load, and its latency is left out.
    """

    at: float
    user: int
    segments: tuple[str, ...]
    output: int
    background: bool = False
    priority: str = "standard"
    key: str = KEY


@dataclass(frozen=True)
class Workload:
    """`cache` (tokens), `slots` and `queue` are each engine's. With `kill`, one engine dies halfway and stays down."""

    requests: list[Request]
    cache: int = 24_000
    routers: int = 1
    kill: bool = False
    slots: int = 64
    queue: int | None = None  # None: 64 behind infctl, unlimited behind the peers
    slowdown: float = 1.0  # of the first engine's decode steps
    shared_tokens: int = 0  # more tokens before every prompt; prompts are then sent as ids
    engine_args: tuple[str, ...] = ()


def _segments(name: object, tokens: int) -> tuple[str, ...]:
    return tuple(f"{name}.{number}" for number in range(tokens // SEGMENT))


def chats(users: int, turns: int) -> list[Request]:
    """Chats that begin with 640 tokens and add 128 a turn, about every two seconds."""
    rng = random.Random(1)
    requests = []
    for user in range(users):
        at = rng.uniform(0, 2)
        for turn in range(turns):
            requests.append(Request(at, user, _segments(user, 640 + 128 * turn), 16))
            at += rng.uniform(1.3, 2.3)
    return sorted(requests, key=lambda request: request.at)


def hot_prefix(count: int) -> list[Request]:
    """25 requests a second that share 1,024 tokens and add 64."""
    rng = random.Random(2)
    at = 0.0
    return [
        Request(at := at + rng.expovariate(25), user, _segments("hot", 1024) + _segments(user, 64), 16)
        for user in range(count)
    ]


def _short_requests(per_second: float, seconds: float, priority: str = "standard") -> list[Request]:
    """Unrelated prompts of 64 tokens, from the second second on."""
    rng = random.Random(6)
    times = sorted(rng.uniform(1, seconds) for _ in range(round(per_second * (seconds - 1))))
    return [Request(at, user, _segments(user, 64), 40, priority=priority) for user, at in enumerate(times)]


def flood(times: list[float], priority: str = "standard", key: str = KEY) -> list[Request]:
    """Background requests for 40 to 120 tokens, which take a simulated engine two seconds on average."""
    rng = random.Random(7)
    return [
        Request(at, -1, _segments(f"flood{number}", 32), rng.randint(40, 120), True, priority, key)
        for number, at in enumerate(times)
    ]


def batch_flood(seconds: int) -> Workload:
    """Keeps about three batch requests in the pool for each of its 32 slots, and adds interactive ones."""
    times = [0.0] * 96 + [number / 14 for number in range(14 * seconds)]
    return Workload(flood(times, "batch") + _short_requests(2, seconds, "interactive"), slots=8, queue=1024)


def key_flood(seconds: int) -> Workload:
    """One key sends four times what 16 slots can serve. Another needs two of them."""
    times = [number / 32 for number in range(32 * seconds)]
    return Workload(flood(times, key=FLOOD_KEY) + _short_requests(2, seconds), slots=4, queue=4)


def long_prompts(seconds: int) -> Workload:
    """Ten short prompts a second, and one of 30,000 tokens every two, which takes an engine almost four."""
    long = [Request(at, -1, _segments(f"long{at}", 30_016), 16, background=True) for at in range(1, seconds, 2)]
    return Workload(long + _short_requests(10, seconds), cache=200_000)


def shared_prefix(tokens: int, count: int) -> Workload:
    """Eight requests a second add 64 tokens to one long prefix, on engines whose steps slow down with the batch.

    One engine has the prefix before they start. Otherwise the queue behind its first prefill would spread them.
    """
    requests = [Request(0.0, -1, _segments("first", 64), 1, background=True)]
    requests += [Request(4 + user / 8, user, _segments(user, 64), 250) for user in range(count)]
    speed = ("--sim-prefill-rate", "70000", "--sim-decode-seconds-each", "0.002")
    return Workload(requests, cache=1_000_000, slots=256, shared_tokens=tokens, engine_args=speed)


def trace(file: Path, count: int) -> list[Request]:
    """The first requests of a Mooncake trace, in their order, with Poisson arrivals: its timestamps come in ticks."""
    rng = random.Random(3)
    at = 0.0
    requests = []
    try:
        lines = [line for line in file.read_text(encoding="utf-8-sig").splitlines() if line.strip()]
        for user, line in enumerate(map(json.loads, lines[:count])):
            at += rng.expovariate(TRACE_RATE)
            segments = tuple(map(str, line["hash_ids"][:MAX_SEGMENTS]))
            requests.append(Request(at, user, segments, max(1, line["output_length"] // TRACE_SCALE // 2)))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SystemExit(f"--trace {file}: expected JSON lines with hash_ids and output_length: {error!r}") from None
    if not requests:
        raise SystemExit(f"--trace {file}: the file is empty")
    return requests


def text(request: Request, words: list[str]) -> str:
    """Return the prompt. Each of `words` is one token."""
    return "".join(word for name in request.segments for word in random.Random(name).choices(words, k=SEGMENT))


def single_cache_share(requests: list[Request], tokens: int) -> float:
    """Return the share of prompt tokens that one LRU cache of this size would hold."""
    cache: OrderedDict[str, None] = OrderedDict()
    hits = 0
    for request in requests:
        hits += sum(segment in cache for segment in request.segments)
        for segment in reversed(request.segments):
            cache[segment] = None
            cache.move_to_end(segment)
        while len(cache) * SEGMENT > tokens:
            cache.popitem(last=False)
    return hits / sum(len(request.segments) for request in requests)
