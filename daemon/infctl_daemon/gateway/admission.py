"""Lets new requests in: at once where there is room, else in their turn, else not at all and told so at once.

Kept true: whoever is let in finds room when it dispatches in the same breath; a client that goes, or whose time is
over, leaves no place behind. What is decided is in `domain.admission`; here are the futures and the clock.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from infctl.domain.admission import Bounds, Busy, Line, Priority, Refused, Waiter, free, lasted, may_wait
from infctl.domain.bucket import Bucket
from infctl.domain.model import Endpoint, Role, Variant
from infctl.domain.pairs import by_variant
from infctl.domain.request_events import ErrorType
from infctl.domain.retries import OF_ADMITTED, allowed
from infctl.domain.routing import NoRoute, why_not
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.fleet import Fleet

TAKEN = 1.0  # seconds


class Place(NamedTuple):
    """What is asked for: `pin` is the group that a client is tied to, `adapter` one that only some groups have.

    `unfit` are launches that cannot take this request: their context is too short, or their variant refused it.
    """

    model: str
    pin: str = ""
    adapter: str = ""
    unfit: frozenset[str] = frozenset()


class Admission:
    """`streams()` counts those that run at this gateway."""

    def __init__(
        self,
        fleet: Fleet,
        bounds: Bounds,
        counters: dict[str, int],
        streams: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        self.bounds = bounds
        self._fleet = fleet
        self._counters = counters
        self._streams = streams
        self._now = now
        self._lines: dict[Place, Line] = {}
        self._called: dict[Waiter, asyncio.Future[None]] = {}
        self._entering: dict[str, int] = defaultdict(int)
        self._lives: dict[str, float] = {}
        self._retries = Bucket.full(*allowed(0), now())
        self._earned = 0.0  # retries, since anybody looked

    async def enter(self, place: Place, priority: Priority, count: int, tokens: int, patience: float) -> None:
        """Return when `count` streams with `tokens` of prompts may begin; they must be dispatched before any wait.

        Raises ClientError where nobody serves the model, or there is no room and none is to be expected in time.
        """
        if self._streams() + count > self.bounds.streams:
            raise self._refuse(Refused(f"this gateway carries at most {self.bounds.streams} streams", 1))
        found, line = self._able(place), self._lines.get(place)
        if isinstance(found, NoRoute):
            raise ClientError(*why_not(found, place.model, known=self._fleet.serves(place.model)))
        if self.at_once(place, found, priority, count):
            self._let_in(count)
            return
        waiter = Waiter(priority, count, tokens)
        if count > max(free(some, {}, priority, self.bounds) for some in self._variants(found)):
            raise self._refuse(
                Refused(f"{count} answers are more than the groups of {place.model} can give at once", 1)
            )
        busy = self._busy(place.model, found, priority)
        if (refused := may_wait(line or Line(), waiter, busy, self.bounds)) is not None:
            raise self._refuse(refused)
        await self._wait(place, waiter, min(patience, self.bounds.wait))
        self._let_in(count)

    def at_once(self, place: Place, able: list[Endpoint], priority: Priority, count: int) -> bool:
        """Whether `enter` would let them in without a wait; `able` are those that serve the place."""
        line = self._lines.get(place)
        if self._streams() + count > self.bounds.streams or (line is not None and line.ahead(priority)):
            return False
        return self._room(place.model, able, priority, count) >= count

    def look(self) -> None:
        """There may be room: whose turn it is is called."""
        for place, line in list(self._lines.items()):
            found = self._able(place)
            while not isinstance(found, NoRoute) and (first := line.head()) is not None:
                called = self._called[first]
                if not called.done():  # else its client went in this same turn of the loop
                    if self._room(place.model, found, first.priority, first.count) < first.count:
                        break  # nobody overtakes it, or one with many answers would never begin
                    self._entering[place.model] += first.count
                    called.set_result(None)
                line.leave(first)
            if not line.queued:
                del self._lines[place]

    def ended(self, model: str, seconds: float) -> None:
        """A stream went well from its beginning to its end."""
        self._lives[model] = lasted(self._lives.get(model, 0.0), seconds)

    def heard(self, gateways: int) -> None:
        """So many gateways share what the cluster may try again (0: nobody knows), and may have made room."""
        rate, burst = allowed(gateways)
        if (rate, burst) != (self._retries.rate, self._retries.burst):
            self._retries = self._left().resized(rate, burst, self._now())
        self.look()

    def may_retry(self) -> bool:
        """Spend one try of a request that a living worker refused (R8)."""
        self._retries, wait = self._left().take(1.0, self._now())
        self._counters["retries" if not wait else "retries_refused"] += 1
        return not wait

    def refused_by(self, launch: str) -> None:
        """Its queue had no place where we counted one. That stays taken for a while: else all who wait are called to
        it, and refused, one after the other.
        """

        def free_again() -> None:
            self._fleet.strangers(launch, -1)
            self.look()

        self._fleet.strangers(launch, 1)
        asyncio.get_running_loop().call_later(TAKEN, free_again)

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": sum(line.queued for line in self._lines.values()),
            "waiting_tokens": sum(line.tokens for line in self._lines.values()),
            "retries_left": round(self._left().held(self._now()), 2),
        }

    def _left(self) -> Bucket:
        if earned := self._earned:
            self._retries, self._earned = self._retries.give(earned, self._now()), 0.0
        return self._retries

    async def _wait(self, place: Place, waiter: Waiter, seconds: float) -> None:
        self._counters["queued"] += 1
        self._lines.setdefault(place, Line()).join(waiter)
        loop = asyncio.get_running_loop()
        called = self._called[waiter] = loop.create_future()
        try:
            async with asyncio.timeout(seconds):
                await called
        except TimeoutError:
            if not called.done() or called.cancelled():
                raise self._refuse(Refused(f"every ready group was full for {seconds:g} s", 1)) from None
        finally:
            del self._called[waiter]
            if called.cancelled():
                if (line := self._lines.get(place)) is not None:
                    line.leave(waiter)
            else:
                self._entering[place.model] -= waiter.count
            # the place is taken in this same breath, or free again where the client had gone
            loop.call_soon(self.look)

    def _able(self, place: Place) -> list[Endpoint] | NoRoute:
        model, pin, adapter, unfit = place
        return self._fleet.roster().serving(model, adapter, pin, unfit)

    def _variants(self, endpoints: list[Endpoint]) -> Iterable[list[Endpoint]]:
        """Split endpoints by variant: all answers of one request need room in the same one."""
        return by_variant(endpoints).values() if self._fleet.roster().mixed else (endpoints,)

    def has_room(self, place: Place, variant: Variant, priority: Priority, count: int) -> bool:
        """Return whether the variant could take `count` answers now, regardless of who is waiting."""
        found = self._able(place)
        able = [] if isinstance(found, NoRoute) else [e for e in found if e.variant == variant]
        return self._free(able, priority, count, count) >= count

    def _free(self, endpoints: list[Endpoint], priority: Priority, count: int, enough: int) -> int:
        fleet = self._fleet
        return free(endpoints, fleet.crowd.load, priority, self.bounds, fleet.silent, count, fleet.crowd.mine, enough)

    def _room(self, model: str, endpoints: list[Endpoint], priority: Priority, count: int) -> int:
        """For how many more; where it is `count`, there may be more."""
        entering = self._entering.get(model, 0)
        return max(self._free(some, priority, count, count + entering) for some in self._variants(endpoints)) - entering

    def _busy(self, model: str, endpoints: list[Endpoint], priority: Priority) -> Busy:
        speakers = [e for e in endpoints if e.role is not Role.PREFILL]
        return Busy(
            queued=sum(line.queued for line in self._lines.values()),
            tokens=sum(line.tokens for line in self._lines.values()),
            groups=len(speakers),
            running=sum(self._fleet.load.get(e.launch, 0) for e in speakers),
            life=self._lives.get(model, 0.0),
            room=free(endpoints, self._fleet.crowd.load, priority, self.bounds, ours=self._fleet.crowd.mine),
        )

    def _let_in(self, count: int) -> None:
        self._counters["admitted"] += count
        self._earned += count * OF_ADMITTED

    def _refuse(self, refused: Refused) -> ClientError:
        self._counters["refused"] += 1
        return ClientError(ErrorType.OVERLOADED, refused.why, retry_after=refused.after)
