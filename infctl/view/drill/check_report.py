"""The report of `infctl drill check`, which users attach to public bug reports.

Invariant: it has only what is listed here, and every text in it has been redacted.
"""

import platform
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Literal, get_args

import msgspec

from infctl import __version__
from infctl.domain.redaction import Redactor
from infctl.store.gateway_workers import merge_workers
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.models.specs import group_spec, pool_spec
from infctl.view.redact import redacted
from infctl.view.state.gpus import gpus_of
from infctl.view.state.snapshot import Snapshot

PREFIXES = ("nodes", "pools", "groups", "endpoints", "gateways")
type Result = Literal["passed", "measured", "warning", "skipped", "failed", "stopped"]


class StepCheckView(View, frozen=True, kw_only=True):
    """One check of a step, and what it observed."""

    name: str
    result: Result
    seen: str
    detail: list[str] = msgspec.field(default_factory=list)


class StepView(View, frozen=True, kw_only=True):
    """One step. `hint` says how to enable it or what to do next. The keys of its `readings` may change.

    `result` is measured for a figure without a limit, and stopped if the step was interrupted or never reached.
    """

    name: str
    result: Result
    message: str
    hint: str | None = None
    checks: list[StepCheckView] = msgspec.field(default_factory=list)
    readings: dict[str, Any] | None = None


class CheckedGroupView(View, frozen=True, kw_only=True):
    """A group with its flags. What only its running engine can tell is null or empty while it is not ready."""

    name: str
    spec: dict[str, Any]
    engine_version: str | None
    revision: str | None
    capabilities: list[str]
    plugin_problem: str | None
    start_seconds: dict[str, float]


class CheckedGpuView(View, frozen=True, kw_only=True):
    """A GPU as its node's daemon reports it."""

    model: str | None
    pci: str
    memory_bytes: int | None
    state: str
    groups: list[str]


class CheckedNodeView(View, frozen=True, kw_only=True):
    """A host of the pool. `version` is that of its daemon."""

    name: str
    version: str | None
    cpus: int | None
    memory_bytes: int | None
    gpu_driver: str | None
    gpus: list[CheckedGpuView]


class SetupView(View, frozen=True, kw_only=True):
    """What was checked, as it was at the start. `infctl`, `python` and `platform` describe the command's own host."""

    infctl: str
    python: str
    platform: str
    gateway_versions: list[str]
    pool: dict[str, Any]
    groups: list[CheckedGroupView]
    nodes: list[CheckedNodeView]


class CheckReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="CheckReport"):
    """One run of `infctl drill check`. Its name is the pool's."""

    api_version: ApiVersion
    metadata: Metadata
    summary: str
    steps: list[StepView]
    setup: SetupView


def list_nodes(snapshot: Snapshot, pool: str) -> list[str]:
    """Return the hosts on which the pool has ranks."""
    specs = [spec for spec in snapshot.groups.values() if spec.pool == pool]
    return sorted({host.node for spec in specs for host in spec.placement})


def describe_setup(snapshot: Snapshot, pool: str) -> SetupView:
    pool_fields = msgspec.to_builtins(pool_spec(snapshot.pools[pool]))
    del pool_fields["canary"]  # a prompt and its answer
    return SetupView(
        infctl=__version__,
        python=platform.python_version(),
        platform=f"{platform.system()} {platform.release()} {platform.machine()}",
        gateway_versions=sorted({gateway.version for gateway in merge_workers(snapshot.gateways).values()}),
        pool=pool_fields,
        groups=[_describe_group(snapshot, name) for name, spec in sorted(snapshot.groups.items()) if spec.pool == pool],
        nodes=[_describe_node(snapshot, name) for name in list_nodes(snapshot, pool)],
    )


def _describe_group(snapshot: Snapshot, name: str) -> CheckedGroupView:
    endpoint = snapshot.endpoints.get(name)
    status = snapshot.group_status.get(name)
    return CheckedGroupView(
        name=name,
        spec=msgspec.to_builtins(group_spec(snapshot.groups[name])),
        engine_version=endpoint.engine_version if endpoint else None,
        revision=endpoint.revision if endpoint else None,
        capabilities=endpoint.capabilities if endpoint else [],
        plugin_problem=(endpoint.plugin_problem or None) if endpoint else None,
        start_seconds=status.start_seconds if status else {},
    )


def _describe_node(snapshot: Snapshot, name: str) -> CheckedNodeView:
    lease = snapshot.node_leases.get(name)
    status = snapshot.node_status.get(name)
    gpus = [
        CheckedGpuView(
            model=gpu.record.model or None,
            pci=gpu.record.pci,
            memory_bytes=gpu.record.memory_total or None,
            state=gpu.state,
            groups=gpu.record.groups,
        )
        for gpu in gpus_of(snapshot, name)
    ]
    return CheckedNodeView(
        name=name,
        version=lease.version if lease else None,
        cpus=status.cpus if status else None,
        memory_bytes=status.memory_bytes if status else None,
        gpu_driver=(status.gpu_driver or None) if status else None,
        gpus=gpus,
    )


def summarize(results: Iterable[Result]) -> str:
    counts = Counter(results)
    return ", ".join(f"{counts[result]} {result}" for result in get_args(Result.__value__) if counts[result])


def build_document(
    metadata: Metadata, setup: SetupView, steps: Sequence[StepView], secrets: Iterable[str]
) -> dict[str, Any]:
    """Return the redacted report. `secrets` are also removed where nothing marks them, as in an error message."""
    summary = summarize(step.result for step in steps)
    view = CheckReportView(api_version=API_VERSION, metadata=metadata, summary=summary, steps=list(steps), setup=setup)
    document: dict[str, Any] = _redact_texts(redacted(as_document(view)), Redactor(secrets))
    return document


def _redact_texts(value: Any, redactor: Redactor) -> Any:
    if isinstance(value, dict):
        return {name: _redact_texts(inner, redactor) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_redact_texts(inner, redactor) for inner in value]
    return redactor.engine_log(value) if isinstance(value, str) else value
