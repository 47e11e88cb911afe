"""The document kinds that `infctl apply` accepts (Pool, Group, Policy), and the checks across documents.

Notes are not errors: they point out valid settings with surprising effects.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from infctl.config.documents.group import GroupDocument
from infctl.config.documents.group_rules import group_problems
from infctl.config.documents.policy import PolicyDocument, policy_problems
from infctl.config.documents.pool import PoolDocument, pool_problems
from infctl.config.validation.values import PORT_STEP
from infctl.config.validation.yaml_source import Document, Problem

__all__ = [
    "DOCUMENTS",
    "RULES",
    "AnyDocument",
    "GroupDocument",
    "ParsedDocument",
    "PolicyDocument",
    "PoolDocument",
    "notes",
    "problems_between",
]

AnyDocument: TypeAlias = PoolDocument | GroupDocument | PolicyDocument

DOCUMENTS: dict[str, type[AnyDocument]] = {"Pool": PoolDocument, "Group": GroupDocument, "Policy": PolicyDocument}
RULES: dict[str, Callable[[Document], list[Problem]]] = {
    "Pool": pool_problems,
    "Group": group_problems,
    "Policy": policy_problems,
}


@dataclass(frozen=True, slots=True)
class ParsedDocument:
    """A valid document and its source."""

    document: AnyDocument
    source: Document


def owner(group: GroupDocument) -> str:
    """Return the node of node-rank 0."""
    return group.spec.node or group.spec.hosts[0].node


def problems_between(read: Sequence[ParsedDocument]) -> list[Problem]:
    """Find groups on one node whose fixed port ranges overlap, and aliases that would name two models."""
    found: list[Problem] = []
    pools = [(one.source, one.document.spec) for one in read if isinstance(one.document, PoolDocument)]
    models = {pool.model: pool.model for _, pool in pools}
    for source, pool in pools:
        for i, alias in enumerate(pool.aliases):
            if (model := models.setdefault(alias, pool.model)) != pool.model:
                found.append(source.problem(("spec", "aliases", i), f"{alias!r} already names the model {model}"))
    fixed: list[tuple[str, int, str]] = []
    for one in read:
        if isinstance(one.document, GroupDocument) and (port := one.document.spec.port):
            node, name = owner(one.document), one.document.metadata.name
            for other_node, other, other_name in fixed:
                if node == other_node and abs(port - other) < PORT_STEP:
                    message = f"{port} is less than {PORT_STEP} from {other} of group {other_name} on the same node"
                    found.append(
                        one.source.problem(("spec", "port"), message, "or set port 0 to let the daemon choose")
                    )
            fixed.append((node, port, name))
    return found


def notes(read: Sequence[ParsedDocument]) -> list[Problem]:
    """Find settings that are valid but may surprise."""
    groups = [(one, one.document) for one in read if isinstance(one.document, GroupDocument)]
    found: list[Problem] = []
    used: dict[tuple[str, str], str] = {}
    for one, group in groups:
        if group.spec.role != "unified":
            message = f"SGLang ignores the queue cap of a {group.spec.role} worker"
            found.append(one.source.problem(("spec", "maxQueued"), message, "only gateways enforce it"))
        for i, host in enumerate(group.spec.hosts):
            for gpu in host.gpus:
                other = used.setdefault((host.node, gpu), group.metadata.name)
                if other != group.metadata.name:
                    message = f"GPU {gpu} of {host.node} is used by group {other} too"
                    found.append(
                        one.source.problem(("spec", "hosts", i, "gpus"), message, "both must fit in its memory")
                    )
    for one in read:
        if not isinstance(one.document, PoolDocument) or not (budget := one.document.spec.budgets.recovery_tokens):
            continue
        loads = [
            (g.spec.max_running * g.spec.context_length, g.metadata.name)
            for _, g in groups
            if g.spec.pool == one.document.metadata.name
        ]
        load, name = max(loads, default=(0, ""))
        if load > budget:
            message = f"{budget} is less than the {load} tokens that group {name} may hold (maxRunning x contextLength)"
            hint = "after a fault some of its streams would wait or fail"
            found.append(one.source.problem(("spec", "budgets", "recoveryTokens"), message, hint))
    return found
