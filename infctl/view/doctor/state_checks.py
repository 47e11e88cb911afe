"""`infctl doctor` checks on the records that daemons and gateways write. No I/O.

Work that may merely be late, such as an intent whose deadline has not passed, is not reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from infctl.domain.engine.embedding import task_of
from infctl.domain.model import CHAT, FRAMES, Limits
from infctl.domain.operations.drain import DrainSchedule
from infctl.domain.operations.intents import FOR_DAEMONS
from infctl.domain.request.phases import TERMINAL
from infctl.store.gateway_workers import merge_workers
from infctl.store.records import EndpointRecord
from infctl.store.stamp import ms_of
from infctl.view.doctor.cluster_report import Check
from infctl.view.humanize import MAX_NAMES, some_of
from infctl.view.state.kv_use import judge_kv_use
from infctl.view.state.pool_problems import all_problems, uses_controller
from infctl.view.state.snapshot import Snapshot

SKEW, TOO_SKEWED = 2.0, 60.0  # seconds
_PUBLISHED = 15.0  # assumed maximum age of a gateway's record, which is written every 2 s


@dataclass(frozen=True, slots=True)
class ClockSample:
    """A remote clock, `skew` ± `unsure` seconds ahead of the local one."""

    whose: str
    skew: float
    unsure: float


@dataclass(frozen=True, slots=True)
class LeaseSample:
    """A lease's remaining and granted TTL in seconds."""

    whose: str
    left: float
    granted: float


def check_clocks(samples: Iterable[ClockSample], asked: int) -> Iterator[Check]:
    """Check for clock skew. `asked` is the number of clocks, including unreachable ones."""
    heard = 0
    off = False
    for sample in samples:
        heard += 1
        least = abs(sample.skew) - sample.unsure
        if least > SKEW:
            off = True
            way = "ahead of" if sample.skew > 0 else "behind"
            hint = "run NTP on both machines; ages, certificates and the deadlines of resumed streams depend on it"
            message = f"{sample.whose} is {abs(sample.skew):.0f} s {way} this machine"
            yield Check("clocks", "bad" if least > TOO_SKEWED else "warn", message, hint)
    if not off and asked:
        yield Check("clocks", "ok", f"{heard} of {asked} compared, all within {SKEW:g} s")


def gateway_clocks(s: Snapshot, now_ms: float) -> Iterator[ClockSample]:
    """Estimate each gateway's skew from the timestamp of its record, which should be seconds old."""
    for name, gateway in sorted(merge_workers(s.gateways).items()):
        try:
            age = (now_ms - ms_of(gateway.updated_at)) / 1000.0
        except ValueError:
            continue
        yield ClockSample(f"gateway/{name}", _PUBLISHED / 2 - age, _PUBLISHED / 2)


def check_leases(samples: Sequence[LeaseSample]) -> Iterator[Check]:
    """Check lease TTLs. Timely renewals leave at least a quarter of the TTL."""
    stall = Limits().stall
    bad = False
    for sample in samples:
        if sample.granted <= stall:
            bad = True
            message = (
                f"{sample.whose} has a lease TTL of {sample.granted:g} s, too short to detect a stall ({stall:g} s)"
            )
            yield Check("leases", "bad", message, "set limits.leaseTtlSeconds to 10 or more, and restart it")
        elif sample.left < sample.granted / 4:
            bad = True
            message = f"{sample.whose} is renewing late: {sample.left:g} of {sample.granted:g} s left"
            yield Check("leases", "warn", message, "check for overload on its host or its network path to etcd")
    if samples and not bad:
        least = min(sample.left / sample.granted for sample in samples)
        yield Check("leases", "ok", f"{len(samples)} renewed in time, at least {least:.0%} left")


def check_timers(s: Snapshot) -> Iterator[Check]:
    """Check that each group's drain migrates streams before SIGTERM, and sends SIGTERM before SIGKILL."""
    wrong = []
    for name, group in sorted(s.groups.items()):
        drain = group.drain
        wanted = DrainSchedule(drain.hand_over, drain.deadline - drain.kill_grace, drain.deadline)
        if not 0 <= wanted.hand_over < wanted.stop < wanted.kill:
            wrong.append(f"group/{name}")
    if wrong:
        hint = "set drain.handOverSeconds < deadlineSeconds - killGraceSeconds, then run infctl apply"
        yield Check("timers", "warn", f"draining {some_of(wrong)} would send SIGTERM before the handover", hint)
    elif s.groups:
        yield Check("timers", "ok", "consistent for every group")


def check_versions(s: Snapshot, ours: str) -> Check:
    versions: dict[str, list[str]] = {ours: ["this CLI"]}
    told = [(f"node/{name}", lease.version) for name, lease in sorted(s.node_leases.items())]
    told += [(f"gateway/{name}", gateway.version) for name, gateway in sorted(merge_workers(s.gateways).items())]
    for who, version in told:
        versions.setdefault(version or "unknown", []).append(who)
    if len(versions) == 1:
        return Check("versions", "ok", f"all components run {ours}")
    message = "; ".join(f"{version}: {some_of(who)}" for version, who in sorted(versions.items()))
    return Check(
        "versions",
        "warn",
        message,
        "finish the upgrade: gateways first, then node daemons (docs/operate/runbooks/upgrade.md)",
    )


def check_plugin(s: Snapshot) -> Iterator[Check]:
    """Report what serving groups lack without the engine plugin or a part of it, and why."""
    lacking: dict[str, list[str]] = {}
    for name, endpoint in sorted(s.endpoints.items()):
        if problem := _plugin_problem(endpoint):
            lacking.setdefault(problem, []).append(name)
    for problem, groups in lacking.items():
        chosen = all(name in s.groups and not s.groups[name].engine_plugin for name in groups)
        message = f"{some_of([f'group/{name}' for name in groups])} {problem}"
        hint = f"remove the cause and run infctl restart group/{groups[0]} (docs/operate/engine-plugin.md)"
        yield Check("plugin", "ok", message) if chosen else Check("plugin", "warn", message, hint)
    if s.endpoints and not lacking:
        yield Check("plugin", "ok", "every serving group has the engine plugin")


def _plugin_problem(endpoint: EndpointRecord) -> str:
    if task_of(endpoint.role):
        return ""
    limits = []
    if endpoint.plugin_problem or not endpoint.capabilities:
        limits.append("continue every request after a fault")
    if CHAT not in endpoint.capabilities:
        limits.append("stream every model's reasoning and tool calls")
    if FRAMES not in endpoint.capabilities:
        limits.append("send long answers at a constant cost per token")
    why = endpoint.plugin_problem or "launched by an older infctl-noded"
    return f"cannot {', or '.join(limits)}: {why}" if limits else ""


def check_kv_stores(s: Snapshot) -> Iterator[Check]:
    """Report the KV stores that their pools gain nothing from."""
    for pool in sorted(s.pools):
        use = judge_kv_use(s, pool)
        if use.warning:
            yield Check("kv store", "warn", f"pool/{pool}: {use.warning}", use.hint)
        elif use.reused is not None:
            yield Check("kv store", "ok", f"pool/{pool} has reused {'blocks' if use.reused else 'nothing yet'}")


def check_pools(s: Snapshot) -> Iterator[Check]:
    """Check the controller, placement and rollouts, and that every group runs its latest spec."""
    passed = {"outdated": "none"} if s.groups else {}
    if uses_controller(s) and s.leader is not None:
        passed["controller"] = f"led by node/{s.leader.node}"
    if s.pool_status:
        passed |= {"placement": "every group is placed", "rollouts": "none needs an operator"}
    for one in all_problems(s):
        passed.pop(one.check, None)
        message = one.text if one.subject == one.check else f"{one.subject}: {one.text}"
        yield Check(one.check, "bad" if one.bad else "warn", message, "; ".join(filter(None, (one.hint, one.command))))
    yield from (Check(check, "ok", message) for check, message in passed.items())


def check_stale(s: Snapshot, unleased: Sequence[str], now_ms: float) -> Iterator[Check]:
    """Check for stale keys. `unleased` are keys that should have a lease but do not."""
    found = False
    for key in (*unleased[:MAX_NAMES], *s.unreadable[:MAX_NAMES]):
        found = True
        why = "cannot be decoded by this version" if key in s.unreadable else "has no lease and will never expire"
        yield Check("stale keys", "warn", f"{key} {why}", "inspect it, then remove it with etcdctl del")
    for name, endpoint in sorted(s.endpoints.items()):
        registered = s.generations.get(name)
        if registered is not None and endpoint.generation < registered.generation:
            found = True
            message = f"endpoint/{name} has generation {endpoint.generation}, superseded by {registered.generation}"
            yield Check("stale keys", "warn", message, "gateways ignore it; it expires with its owner's lease")
    for intent in s.intents.values():
        said = [status for (of, _), status in s.intent_status.items() if of == intent.intent]
        if intent.kind in FOR_DAEMONS and not said and intent.not_after_ms and now_ms > intent.not_after_ms:
            found = True
            message = f"the {intent.kind} of {intent.target} requested by {intent.actor or 'unknown'} never started"
            yield Check(
                "stale keys", "warn", message, f"check infctl describe {intent.target}, then repeat the command"
            )
    if not found:
        yield Check("stale keys", "ok", "none")


def check_orphans(s: Snapshot) -> Iterator[Check]:
    """Check for objects whose node, pool, group or gateway is missing."""
    homeless = [f"group/{n}" for n, group in sorted(s.groups.items()) if group.node not in s.node_leases]
    if homeless:
        message = f"no daemon supervises {some_of(homeless)}: the node is not responding"
        by_hand = any(not group.template_hash and group.node not in s.node_leases for group in s.groups.values())
        otherwise = "apply with another node" if by_hand else "let the controller replace the groups"
        yield Check("orphans", "bad", message, f"infctl get nodes; start infctl-noded there, or {otherwise}")
    # the controller removes its own groups of a deleted pool
    if poolless := [f"group/{n}" for n, g in sorted(s.groups.items()) if g.pool not in s.pools and not g.template_hash]:
        yield Check(
            "orphans", "bad", f"the pool of {some_of(poolless)} does not exist", "create the pool with infctl apply"
        )
    if held := [f"group/{n}" for n in sorted(s.holds) if n not in s.groups]:
        message = f"a drain is still recorded for deleted {some_of(held)}"
        yield Check("orphans", "warn", message, "any running daemon removes it; check infctl get nodes")
    gone = {stream.owner for stream in s.streams.values() if stream.state not in TERMINAL} - set(s.gateways)
    left = [f"stream/{n}" for n, r in sorted(s.streams.items()) if r.owner in gone and r.state not in TERMINAL]
    if left:
        message = f"the gateway of {some_of(left)} is gone"
        hint = (
            "another gateway takes over when the client reconnects; otherwise the stream ends after the resume window"
        )
        yield Check("orphans", "warn", message, hint)
    if not (homeless or poolless or held or left):
        yield Check("orphans", "ok", "none")
