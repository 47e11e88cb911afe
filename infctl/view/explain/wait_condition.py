"""Parses and evaluates the conditions of `infctl wait` against a snapshot."""

from collections.abc import Callable
from dataclasses import dataclass

from infctl.domain.errors import UsageError
from infctl.store.gateway_workers import group_workers
from infctl.view.explain.endpoint import signals
from infctl.view.kinds import Kind, nearest
from infctl.view.state.gateways import gateway_phase
from infctl.view.state.gpus import every_gpu
from infctl.view.state.groups import AT_REST, group_phase
from infctl.view.state.load import count_serving
from infctl.view.state.nodes import node_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.state.verdicts import list_verdicts
from infctl.view.state.weights import list_models

READY = "Ready"
# the other group conditions that daemons report (docs/concepts/health.md)
OF_GROUPS = ("Live", "Progressing", "ModelServed", "AnswersRight")
_DRAINABLE = (Kind.GROUP, Kind.NODE, Kind.GATEWAY)
_WITHOUT_READY = (Kind.STREAM, Kind.EVENT, Kind.VERDICT, Kind.MODEL)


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
    if not equals and (name in ("delete", "deleted") or (name == "drained" and kind in _DRAINABLE)):
        return WaitCondition("drained" if name == "drained" else "deleted")
    names = [] if kind in _WITHOUT_READY else [READY]
    if kind is Kind.GROUP:
        names += OF_GROUPS
    known = {condition.lower(): condition for condition in names}
    if name in known and (not equals or value in ("true", "false")):
        return WaitCondition(known[name], value != "false")
    forms = [f"condition={condition}[=False]" for condition in names]
    forms += ["drained", "deleted"] if kind in _DRAINABLE else ["deleted"]
    suggestion = nearest(name, list(known)) if name not in known else ""
    raise UsageError(
        f"--for: {text!r} is not a valid condition for a {kind.value}",
        hint=f"did you mean condition={known[suggestion]}?" if suggestion else f"one of: {', '.join(forms)}",
    )


def exists(snapshot: Snapshot, kind: Kind, name: str) -> bool:
    """Return whether the object exists. An endpoint counts as existing if its group does."""
    checks: dict[Kind, Callable[[], bool]] = {
        Kind.NODE: lambda: name in snapshot.node_leases or name in snapshot.node_status or name in snapshot.node_specs,
        Kind.GPU: lambda: any(gpu.name == name for gpu in every_gpu(snapshot)),
        Kind.POOL: lambda: name in snapshot.pools,
        Kind.GROUP: lambda: name in snapshot.groups,
        Kind.ENDPOINT: lambda: name in snapshot.groups,
        Kind.STREAM: lambda: name in snapshot.streams,
        Kind.GATEWAY: lambda: name in group_workers(snapshot.gateways),
        Kind.EVENT: lambda: name in snapshot.events,
        Kind.VERDICT: lambda: name in list_verdicts(snapshot),
        Kind.MODEL: lambda: name in list_models(snapshot),
    }
    return checks[kind]()


def evaluate(snapshot: Snapshot, kind: Kind, name: str, condition: WaitCondition) -> WaitResult:
    """Evaluate the condition."""
    if condition.what == "deleted":
        return _check_deleted(snapshot, kind, name)
    if condition.what == "drained" and kind is Kind.GATEWAY:
        phase = gateway_phase(snapshot, name)
        return WaitResult(phase == "Drained", f"it is {phase.lower()}")
    if condition.what == "drained":
        if kind is Kind.GROUP:
            phase = group_phase(snapshot, name)
        else:
            phase = node_phase(snapshot, name) if name in snapshot.node_leases else ""
        return WaitResult(phase.lower() == "drained", f"it is {phase.lower() or 'not responding'}")
    if condition.what != READY:
        return _check_reported(snapshot, name, condition)
    result = _check_ready(snapshot, kind, name, condition.generation)
    if condition.holds:
        return result
    return WaitResult(not result.met, "" if not result.met else f"it is {condition.what}")


def _check_deleted(snapshot: Snapshot, kind: Kind, name: str) -> WaitResult:
    if kind is Kind.ENDPOINT:
        return WaitResult(name not in snapshot.endpoints, "it still exists")
    if exists(snapshot, kind, name):
        return WaitResult(False, "it still exists")
    if kind is Kind.GROUP and (phase := group_phase(snapshot, name)) and phase not in AT_REST:
        return WaitResult(False, f"its spec is deleted, but it is still {phase}")
    return WaitResult(True)


def _check_ready(snapshot: Snapshot, kind: Kind, name: str, generation: int) -> WaitResult:
    match kind:
        case Kind.GROUP | Kind.ENDPOINT:
            return _check_serving(snapshot, name, generation)
        case Kind.POOL:
            pool = snapshot.pools[name]
            ready = count_serving(snapshot, name)
            return WaitResult(ready >= max(1, pool.min_ready), f"{ready} ready, {max(1, pool.min_ready)} needed")
        case Kind.NODE:
            phase = node_phase(snapshot, name) if name in snapshot.node_leases else "NotResponding"
            return WaitResult(phase == READY, f"it is {phase}")
        case Kind.GPU:
            gpu = next(gpu for gpu in every_gpu(snapshot) if gpu.name == name)
            return WaitResult(gpu.state == "ok", f"it is {gpu.state}{f': {gpu.reason}' if gpu.reason else ''}")
        case _:
            phase = gateway_phase(snapshot, name)
            return WaitResult(phase == READY, f"it is {phase}")


def _check_serving(snapshot: Snapshot, group: str, generation: int) -> WaitResult:
    blocking = [signal for signal in signals(snapshot, group) if not signal.partial]
    if blocking:
        failed = group_phase(snapshot, group) == "failed"
        return WaitResult(False, blocking[0].summary, never=failed)
    if (state := snapshot.endpoints[group].state) != "ready":
        return WaitResult(False, f"it is {state}")
    current = snapshot.endpoints[group].generation
    return WaitResult(current >= generation, f"it is at generation {current}")


def _check_reported(snapshot: Snapshot, group: str, condition: WaitCondition) -> WaitResult:
    """Evaluate a reported condition. While the daemon is not responding, it is neither true nor false."""
    status = snapshot.group_status.get(group)
    if status is None or status.node not in snapshot.node_leases:
        return WaitResult(False, "its daemon is not responding")
    reported = next((c for c in status.conditions if c.type == condition.what), None)
    if reported is None:
        return WaitResult(False, f"{condition.what} is not reported while it is {status.phase}")
    return WaitResult(
        reported.status == str(condition.holds), f"{condition.what} is {reported.status}: {reported.reason}"
    )
