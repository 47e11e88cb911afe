"""Constraints between the keys of a group: timers (R4), and errors that the engine reports only after loading.

All violations are found in one pass, even if other keys are invalid: a rule skips unreadable values, and omitted keys
take their defaults.
"""

from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel

from infctl.config.documents.group import GroupPart, HostPart
from infctl.config.validation.values import is_index
from infctl.config.validation.yaml_source import Document, Path_, Problem
from infctl.domain.engine import env as engine_env
from infctl.domain.engine.flags import value_of
from infctl.domain.group.standby import find_conflict

# (key below spec, message, hint)
Violation = tuple[Path_, str, str]


class RawSection:
    """The unvalidated values of a section: as written, else the default of `model`, else None."""

    def __init__(self, values: Any, model: type[BaseModel]) -> None:
        self.spec: dict[str, Any] = values if isinstance(values, dict) else {}
        self._model = model

    def inner(self, key: str, model: type[BaseModel]) -> RawSection:
        return RawSection(self.spec.get(key), model)

    def __call__(self, *path: str) -> Any:
        value: Any = self.spec
        for key in path:
            if not isinstance(value, dict):
                return None
            if key not in value:
                return _find_default(self._model, path)
            value = value[key]
        return value

    def number(self, *path: str) -> float | None:
        value = self(*path)
        return value if isinstance(value, (int, float)) and not isinstance(value, bool) else None

    def size(self, *path: str) -> int | None:
        value = self(*path)
        return value if isinstance(value, int) and not isinstance(value, bool) and value > 0 else None

    def entries(self, *path: str) -> list[Any]:
        value = self(*path)
        return value if isinstance(value, list) else []

    def strings(self, *path: str) -> list[str]:
        return [v for v in self.entries(*path) if isinstance(v, str)]


class RawGroup(RawSection):
    def __init__(self, values: Any) -> None:
        super().__init__(values, GroupPart)

    def hosts(self) -> list[tuple[Any, list[str]]]:
        """Return (node, GPUs) for each host; unreadable values are None and empty."""
        hosts = [RawSection(host, HostPart) for host in self.entries("hosts")]
        return [(host("node"), [str(gpu) for gpu in host.entries("gpus")]) for host in hosts]


def _find_default(model: type[BaseModel], path: tuple[str, ...]) -> Any:
    for name, info in model.model_fields.items():
        if (info.alias or name) != path[0]:
            continue
        if len(path) > 1:
            inner = info.annotation
            return _find_default(inner, path[1:]) if isinstance(inner, type) and issubclass(inner, BaseModel) else None
        return None if info.is_required() else info.get_default(call_default_factory=True)
    return None


def group_problems(document: Document) -> list[Problem]:
    group = RawGroup(document.data.get("spec") if isinstance(document.data, dict) else None)
    violations = [*_check_hosts(group), *worker_violations(group)]
    return [document.problem(("spec", *key), text, hint) for key, text, hint in violations]


def worker_violations(group: RawGroup) -> Iterator[Violation]:
    """Check the rules that also apply to a pool's template."""
    for rule in (
        _check_engine,
        _check_standby,
        _check_ranks,
        _check_gpus,
        _check_restart,
        _check_drain,
        _check_environment,
    ):
        yield from rule(group)


def _check_hosts(group: RawGroup) -> Iterator[Violation]:
    if "node" in group.spec and "hosts" in group.spec:
        yield (
            ("node",),
            "cannot be combined with hosts",
            "node is shorthand for a single host: keep only one of the two",
        )
    elif not group("node") and not group("hosts"):
        yield ("node",), "required, but missing", "or hosts, a list of nodes with their GPUs"
    names = [node for node, _ in group.hosts()]
    for i, name in enumerate(names):
        if isinstance(name, str) and name in names[:i]:
            yield ("hosts", i, "node"), f"node {name} is given twice", "one entry for each host, with all its GPUs"


def _check_engine(group: RawGroup) -> Iterator[Violation]:
    engine = group("engine")
    if group("mounts") and not group("image"):
        yield ("mounts",), "needs image", "an engine without an image sees all of the host's files"
    if engine == "sglang" and not group("python") and not group("image"):
        yield ("python",), "required with engine sglang", "the interpreter of SGLang's own environment, or set image"
    if group("role") in ("prefill", "decode"):
        if (group.size("dataParallel") or 1) > 1:
            yield (
                ("dataParallel",),
                "a prefill or decode group must have one replica",
                "make each replica a group of its own",
            )
    elif engine == "sim" and (group.size("dataParallel") or 1) > 1:
        yield ("dataParallel",), "the simulated engine has one replica only", ""
    if group("deterministic") is True and value_of(group.strings("engineArgs"), "--speculative-algorithm") is not None:
        # draft boundaries move when a stream is replayed, and seeded noise is keyed by them (SGLang 0.5.23)
        yield (
            ("deterministic",),
            "speculative decoding in engineArgs makes a replayed stream sample differently",
            "remove one of the two: exact continuation is not possible with both",
        )


def _check_standby(group: RawGroup) -> Iterator[Violation]:
    conflict = find_conflict(hosts=len(group.hosts()), dp=group.size("dataParallel") or 1, port=group("port"))
    if group("standby") is True and conflict:
        yield ("standby",), conflict, "remove standby, or change that setting"


def _check_ranks(group: RawGroup) -> Iterator[Violation]:
    tp = group.size("tensorParallel")
    ep = group.size("expertParallel")
    if tp and ep and tp % ep:
        yield ("expertParallel",), f"expertParallel ({ep}) must divide tensorParallel ({tp})", ""
    hosts = len(group.hosts())
    dp = group.size("dataParallel")
    for key in ("maxRunning", "maxQueued"):
        cap = group.number(key)
        if key in group.spec and cap is not None and dp and cap % dp:
            yield (key,), f"{key} ({cap:g}) must be a multiple of dataParallel ({dp})", "each replica gets its share"
    if hosts > 1 and dp and dp > 1:
        yield (
            ("dataParallel",),
            "the engine cannot spread replicas over several hosts",
            "make each replica a group of its own, or use --attn-dp-size in engineArgs",
        )
    ranks = rank_count(group)
    if hosts > 1 and ranks and ranks % hosts:
        yield ("hosts",), f"{ranks} ranks do not spread evenly over {hosts} hosts", ""


def rank_count(group: RawGroup) -> int | None:
    sizes = [group.size(key) for key in ("tensorParallel", "pipelineParallel", "dataParallel")]
    return None if None in sizes else (sizes[0] or 1) * (sizes[1] or 1) * (sizes[2] or 1)


def _check_gpus(group: RawGroup) -> Iterator[Violation]:
    hosts = group.hosts()
    ranks = rank_count(group)
    has_gpus = [bool(gpus) for _, gpus in hosts]
    for i, (_, gpus) in enumerate(hosts):
        key = ("hosts", i, "gpus")
        if not gpus:
            if any(has_gpus):
                yield key, "no GPUs are named here, but on another host they are", "name them on every host or on none"
            continue
        if len(set(gpus)) < len(gpus):
            yield key, "a GPU is given twice", ""
        if len({is_index(gpu) for gpu in gpus}) > 1:
            yield key, "indexes and UUIDs are mixed", "prefer UUIDs: indexes shift when a GPU drops out"
        if ranks and ranks % len(hosts) == 0 and len(gpus) != ranks // len(hosts):
            yield key, f"GPUs: {len(gpus)}, ranks here: {ranks // len(hosts)}", "one GPU for each rank"


def _check_restart(group: RawGroup) -> Iterator[Violation]:
    first_delay = group.number("restart", "firstDelaySeconds")
    max_delay = group.number("restart", "maxDelaySeconds")
    interval = group.number("restart", "intervalSeconds")
    if first_delay is not None and max_delay is not None and first_delay > max_delay:
        yield (
            ("restart", "firstDelaySeconds"),
            f"firstDelaySeconds ({first_delay:g}) must not exceed maxDelaySeconds ({max_delay:g})",
            "",
        )
    if max_delay is not None and interval is not None and max_delay >= interval:
        yield (
            ("restart", "maxDelaySeconds"),
            f"maxDelaySeconds ({max_delay:g}) must be shorter than intervalSeconds ({interval:g})",
            "otherwise failures expire during the backoff, and a crash loop never stops",
        )


def _check_drain(group: RawGroup) -> Iterator[Violation]:
    hand_over = group.number("drain", "handOverSeconds")
    deadline = group.number("drain", "deadlineSeconds")
    grace = group.number("drain", "killGraceSeconds")
    if grace is not None and deadline is not None and grace >= deadline:
        yield (
            ("drain", "killGraceSeconds"),
            f"killGraceSeconds ({grace:g}) must be shorter than deadlineSeconds ({deadline:g})",
            "SIGTERM comes that long before the deadline, SIGKILL at it",
        )
    elif hand_over is not None and deadline is not None and grace is not None and hand_over >= deadline - grace:
        yield (
            ("drain", "handOverSeconds"),
            f"handOverSeconds ({hand_over:g}) must come before SIGTERM at {deadline - grace:g} s",
            "that is deadlineSeconds - killGraceSeconds",
        )


def _check_environment(group: RawGroup) -> Iterator[Violation]:
    env = group("env")
    for name in env if isinstance(env, dict) else ():
        if reason := engine_env.refusal(str(name)):
            yield ("env", str(name)), reason, ""
