"""Parses and evaluates the conditions of `infctl wait` against a snapshot."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from infctl.domain.errors import UsageError
from infctl.store.gateway_workers import group_workers
from infctl.view.explain.endpoint import signals
from infctl.view.kinds import Kind, nearest
from infctl.view.state.drains import AT_REST, gateway_phase, group_phase, node_phase
from infctl.view.state.gpus import every_gpu
from infctl.view.state.load import count_serving
from infctl.view.state.snapshot import Snapshot

READY = "Ready"
# the other group conditions that daemons report (docs/concepts/health.md)
OF_GROUPS = ("Live", "Progressing", "ModelServed", "AnswersRight")
_DRAINED = (Kind.GROUP, Kind.NODE, Kind.GATEWAY)
_WITHOUT_READY = (Kind.STREAM, Kind.EVENT)


@dataclass(frozen=True, slots=True)
class WaitCondition:
    """`what` is a condition (expected to equal `holds`), "drained" or "deleted". `generation` is a minimum."""

    what: str
    holds: bool = True
    generation: int = 0

    def __str__(self) -> str:
        return self.what if self.holds else f"not {self.what}"


@dataclass(frozen=True, slots=True)
class WaitResult:
    """`never`: the condition will not be met without intervention."""

    met: bool
    why: str = ""
    never: bool = False


def parse(text: str, kind: Kind) -> WaitCondition:
    """Parse `[condition=]NAME[=False]`, `drained` or `deleted` for a kind, in any case. Raises UsageError."""
    name, equals, value = text.lower().removeprefix("condition=").partition("=")
    if not equals and (name in ("delete", "deleted") or (name == "drained" and kind in _DRAINED)):
        return WaitCondition("drained" if name == "drained" else "deleted")
    names = [READY, *OF_GROUPS] if kind is Kind.GROUP else ([] if kind in _WITHOUT_READY else [READY])
    known = {one.lower(): one for one in names}
    if name in known and (not equals or value in ("true", "false")):
        return WaitCondition(known[name], value != "false")
    forms = [f"condition={one}[=False]" for one in names] + ["drained"] * (kind in _DRAINED) + ["deleted"]
    near = nearest(name, list(known)) if name not in known else ""
    raise UsageError(
        f"--for: {text!r} is not a valid condition for a {kind.value}",
        hint=f"did you mean condition={known[near]}?" if near else f"one of: {', '.join(forms)}",
    )


def exists(s: Snapshot, kind: Kind, name: str) -> bool:
    """Return whether the object exists. An endpoint counts as existing if its group does."""
    known: dict[Kind, Callable[[], bool]] = {
        Kind.NODE: lambda: name in s.node_leases or name in s.node_status or name in s.node_specs,
        Kind.GPU: lambda: any(gpu.name == name for gpu in every_gpu(s)),
        Kind.POOL: lambda: name in s.pools,
        Kind.GROUP: lambda: name in s.groups,
        Kind.ENDPOINT: lambda: name in s.groups,
        Kind.STREAM: lambda: name in s.streams,
        Kind.GATEWAY: lambda: name in group_workers(s.gateways),
        Kind.EVENT: lambda: name in s.events,
    }
    return known[kind]()


def standing(s: Snapshot, kind: Kind, name: str, want: WaitCondition) -> WaitResult:
    """Evaluate the condition."""
    if want.what == "deleted":
        return _deleted(s, kind, name)
    if want.what == "drained" and kind is Kind.GATEWAY:
        return WaitResult((phase := gateway_phase(s, name)) == "Drained", f"it is {phase.lower()}")
    if want.what == "drained":
        phase = group_phase(s, name) if kind is Kind.GROUP else (node_phase(s, name) if name in s.node_leases else "")
        return WaitResult(phase.lower() == "drained", f"it is {phase.lower() or 'not responding'}")
    if want.what != READY:
        return _condition(s, name, want)
    found = _ready(s, kind, name, want.generation)
    if want.holds:
        return found
    return WaitResult(not found.met, "" if not found.met else f"it is {want.what}")


def _deleted(s: Snapshot, kind: Kind, name: str) -> WaitResult:
    if kind is Kind.ENDPOINT:
        return WaitResult(name not in s.endpoints, "it still exists")
    if exists(s, kind, name):
        return WaitResult(False, "it still exists")
    if kind is Kind.GROUP and (phase := group_phase(s, name)) and phase not in AT_REST:
        return WaitResult(False, f"its spec is deleted, but it is still {phase}")
    return WaitResult(True)


def _ready(s: Snapshot, kind: Kind, name: str, generation: int) -> WaitResult:
    match kind:
        case Kind.GROUP | Kind.ENDPOINT:
            return _serves(s, name, generation)
        case Kind.POOL:
            pool = s.pools[name]
            ready = count_serving(s, name)
            return WaitResult(ready >= max(1, pool.min_ready), f"{ready} ready, {max(1, pool.min_ready)} needed")
        case Kind.NODE:
            phase = node_phase(s, name) if name in s.node_leases else "NotResponding"
            return WaitResult(phase == READY, f"it is {phase}")
        case Kind.GPU:
            gpu = next(gpu for gpu in every_gpu(s) if gpu.name == name)
            return WaitResult(gpu.state == "ok", f"it is {gpu.state}{f': {gpu.reason}' if gpu.reason else ''}")
        case _:
            return WaitResult((phase := gateway_phase(s, name)) == READY, f"it is {phase}")


def _serves(s: Snapshot, group: str, generation: int) -> WaitResult:
    against = [one for one in signals(s, group) if not one.partial]
    if against:
        failed = group_phase(s, group) == "failed"
        return WaitResult(False, f"{against[0].name}: {against[0].says}", never=failed)
    if (state := s.endpoints[group].state) != "ready":
        return WaitResult(False, f"it is {state}")
    have = s.endpoints[group].generation
    return WaitResult(have >= generation, f"it is at generation {have}")


def _condition(s: Snapshot, group: str, want: WaitCondition) -> WaitResult:
    """Evaluate a reported condition. While the daemon is not responding, it is neither true nor false."""
    status = s.group_status.get(group)
    if status is None or status.node not in s.node_leases:
        return WaitResult(False, "its daemon is not responding")
    one = next((c for c in status.conditions if c.type == want.what), None)
    if one is None:
        return WaitResult(False, f"{want.what} is not reported while it is {status.phase}")
    return WaitResult(one.status == str(want.holds), f"{want.what} is {one.status}: {one.reason}")
