"""Reads drill documents, including the built-in ones in `data/drills`.

Each fault's act must fit its target, and a lasting fault must have a duration.
"""

from functools import lru_cache
from importlib.resources import files
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from infctl.config.validation.check import Part, check, check_choice, nearest
from infctl.config.validation.values import Metadata, PlainText, Seconds, SomeSeconds
from infctl.config.validation.yaml_source import Document, Problem, fail, parse
from infctl.domain.drill import model as domain
from infctl.domain.drill.model import WIRED, Act, Drill
from infctl.domain.drill.model import Part as Target
from infctl.domain.errors import NotFound

_FOLDER = files("infctl.config").joinpath("data", "drills")

TARGETS_BY_ACT: dict[Act, frozenset[Target]] = {
    Act.KILL: frozenset(
        {Target.RANK, Target.WORKER, Target.GATEWAY, Target.DAEMON, Target.ETCD, Target.HOST, Target.KV_STORE}
        | {Target.PREFILL, Target.DECODE, Target.REQUEST_STORE}
    ),
    Act.FREEZE: frozenset(
        {Target.RANK, Target.WORKER, Target.GATEWAY, Target.ETCD, Target.KV_INDEX, Target.CONTROLLER}
    ),
    Act.CUT: WIRED | {Target.KV_TRANSFER},
    Act.LEAVE: frozenset({Target.CLIENTS}),
    Act.BURST: frozenset({Target.CLIENTS, Target.CONVERSATIONS}),
    Act.RESTART: frozenset({Target.GROUPS, Target.REPLICAS}),
    Act.FULL_DISK: frozenset({Target.DAEMON}),
    Act.XID_79: frozenset({Target.GPU}),
    Act.MIGRATE: frozenset({Target.OWN_STREAM}),
}
_LASTING_ACTS = (Act.FREEZE, Act.CUT, Act.FULL_DISK, Act.XID_79)
Errors = Literal["overloaded", "unavailable", "deadline", "cancelled", "not_recoverable"]


def _check_act(text: str) -> str:
    return check_choice(text, [str(act) for act in Act])


def _check_target(text: str) -> str:
    return check_choice(text, [str(part) for part in Target])


class FaultPart(Part):
    """The fault, its target, its start (seconds after traffic starts) and its duration."""

    act: Annotated[str, AfterValidator(_check_act)]
    part: Annotated[str, AfterValidator(_check_target)]
    which: Literal["busy", "idle", "only"] = "busy"
    after_seconds: Seconds = 0.0
    lasts_seconds: Seconds = 0.0
    count: int = Field(default=1, ge=1, le=10_000)


class TrafficPart(Part):
    """New streams per second, tokens per stream, maximum concurrency, whether all go to one group, and extra words
    in each prompt. With `conversationPercent`, the traffic is conversations that fill so much of the caches."""

    per_second: SomeSeconds = 2.0
    tokens: int = Field(default=60, ge=2, le=4096)
    most: int = Field(default=16, ge=1, le=1000)
    one_group: bool = False
    prompt_words: int = Field(default=0, ge=0, le=100_000)
    conversation_percent: int = Field(default=0, ge=0, le=400)


class LimitsPart(Part):
    """How many groups may be down at once, and the drill's timeout."""

    groups: int = Field(default=1, ge=0)
    seconds: SomeSeconds = 120.0


class PromisePart(Part):
    """What the verdict asserts: the longest pause, TTFT and time until all groups are ready, the allowed error types,
    how many streams may migrate, whether the engines' KV usage must return to that of idle ones, and the share of its
    prompt that each later step of a conversation, or their mean, finds cached."""

    pause_seconds: SomeSeconds = 10.0
    first_token_seconds: SomeSeconds = 10.0
    ready_seconds: SomeSeconds = 60.0
    errors: list[Errors] = Field(default_factory=list)
    moved: int | None = Field(default=None, ge=0)
    kv_released: bool = False
    cached_each: float = Field(default=0.0, ge=0, le=1)
    cached_mean: float = Field(default=0.0, ge=0, le=1)


class DrillPart(Part):
    """`draw` faults are chosen by the seed; 0: all of them."""

    title: Annotated[PlainText, Field(min_length=1, max_length=80)]
    about: Annotated[PlainText, Field(min_length=1)]
    faults: list[FaultPart] = Field(min_length=1, max_length=16)
    draw: int = Field(default=0, ge=0)
    traffic: TrafficPart = Field(default_factory=TrafficPart)
    limits: LimitsPart = Field(default_factory=LimitsPart)
    promise: PromisePart = Field(default_factory=PromisePart)


class DrillDocument(Part):
    """A drill."""

    api_version: Literal["infctl/v1"]
    kind: Literal["Drill"]
    metadata: Metadata
    spec: DrillPart


def drill_problems(document: Document) -> list[Problem]:
    """Find acts that do not fit their target, and lasting faults without a duration."""
    spec = document.data.get("spec") if isinstance(document.data, dict) else None
    faults = spec.get("faults") if isinstance(spec, dict) else None
    problems = []
    for i, fault in enumerate(faults if isinstance(faults, list) else []):
        if not isinstance(fault, dict):
            continue
        act = fault.get("act")
        part = fault.get("part")
        if act not in set(Act) or part not in set(Target):
            continue
        if part not in TARGETS_BY_ACT[Act(act)]:
            targets = ", ".join(sorted(TARGETS_BY_ACT[Act(act)]))
            problems.append(document.problem(("spec", "faults", i, "part"), f"{act} applies to {targets}, not {part}"))
        elif act in _LASTING_ACTS and not fault.get("lastsSeconds"):
            problems.append(document.problem(("spec", "faults", i, "act"), f"{act} needs a duration: set lastsSeconds"))
    return problems


def read_drills(text: str, file: str) -> list[Drill]:
    """Parse all drills in a text. Raises ConfigError listing every problem."""
    drills: list[Drill] = []
    problems: list[Problem] = []
    for document in parse(text, file):
        valid, field_problems = check(DrillDocument, document)
        problems += [*field_problems, *drill_problems(document)]
        if valid is not None:
            drills.append(_to_drill(valid))
    fail(problems)
    return drills


@lru_cache(maxsize=1)
def shipped() -> dict[str, Drill]:
    """Return the built-in drills by name, in file order."""
    drills: dict[str, Drill] = {}
    for path in sorted(_FOLDER.iterdir(), key=lambda path: path.name):
        for drill in read_drills(path.read_text(encoding="utf-8"), path.name):
            drills[drill.name] = drill
    return drills


def find(name: str) -> Drill:
    """Return a built-in drill. Raises NotFound."""
    drills = shipped()
    if name not in drills:
        suggestion = nearest(name, list(drills))
        raise NotFound(f"no drill {name!r}", hint=f"did you mean {suggestion}?" if suggestion else "infctl drill ls")
    return drills[name]


def _to_drill(document: DrillDocument) -> Drill:
    spec = document.spec

    def values(part: Part) -> dict[str, Any]:
        return {name.removesuffix("_seconds"): value for name, value in part.model_dump().items()}

    faults = tuple(
        domain.Fault(
            Act(fault.act),
            Target(fault.part),
            domain.Which(fault.which),
            fault.after_seconds,
            fault.lasts_seconds,
            fault.count,
        )
        for fault in spec.faults
    )
    promise = values(spec.promise)
    promise["errors"] = frozenset(spec.promise.errors)
    return Drill(
        document.metadata.name,
        spec.title,
        " ".join(spec.about.split()),
        faults,
        spec.draw,
        domain.Traffic(**spec.traffic.model_dump()),
        domain.Limits(**spec.limits.model_dump()),
        domain.Expectations(**promise),
    )
