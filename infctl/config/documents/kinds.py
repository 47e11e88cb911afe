"""The document kinds that `infctl apply` accepts (Pool, Group, Policy), and the checks across documents.

Notes are not errors: they point out valid settings with surprising effects.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from infctl.config.documents.group import GroupDocument
from infctl.config.documents.group_rules import group_problems
from infctl.config.documents.policy import PolicyDocument, policy_problems
from infctl.config.documents.pool import PoolDocument, pool_problems
from infctl.config.documents.replica_rules import ROLE_PATHS
from infctl.config.validation.values import PORT_STEP
from infctl.config.validation.yaml_source import Document, Problem
from infctl.domain.engine.flags import value_of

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

type AnyDocument = PoolDocument | GroupDocument | PolicyDocument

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


def problems_between(documents: Sequence[ParsedDocument]) -> list[Problem]:
    """Find groups on one node whose fixed port ranges overlap, and aliases that would name two models."""
    problems: list[Problem] = []
    pools = [(parsed.source, parsed.document.spec) for parsed in documents if isinstance(parsed.document, PoolDocument)]
    models = {pool.model: pool.model for _, pool in pools}
    for source, pool in pools:
        for i, alias in enumerate(pool.aliases):
            if (model := models.setdefault(alias, pool.model)) != pool.model:
                problems.append(source.problem(("spec", "aliases", i), f"{alias!r} already names the model {model}"))
    fixed_ports: list[tuple[str, int, str]] = []
    for parsed in documents:
        if isinstance(parsed.document, GroupDocument) and (port := parsed.document.spec.port):
            node = owner(parsed.document)
            name = parsed.document.metadata.name
            for other_node, other_port, other_name in fixed_ports:
                if node == other_node and abs(port - other_port) < PORT_STEP:
                    message = (
                        f"{port} is less than {PORT_STEP} from {other_port} of group {other_name} on the same node"
                    )
                    problems.append(
                        parsed.source.problem(("spec", "port"), message, "or set port 0 to let the daemon choose")
                    )
            fixed_ports.append((node, port, name))
    return problems


def notes(documents: Sequence[ParsedDocument]) -> list[Problem]:
    """Find settings that are valid but may surprise."""
    groups = [(parsed, parsed.document) for parsed in documents if isinstance(parsed.document, GroupDocument)]
    problems: list[Problem] = []
    gpu_users: dict[tuple[str, str], str] = {}
    for parsed, group in groups:
        if group.spec.role != "unified" and "max_queued" in group.spec.model_fields_set:
            message = f"SGLang ignores the queue cap of a {group.spec.role} worker"
            problems.append(parsed.source.problem(("spec", "maxQueued"), message, "only gateways enforce it"))
        for i, host in enumerate(group.spec.hosts):
            for gpu in host.gpus:
                other = gpu_users.setdefault((host.node, gpu), group.metadata.name)
                if other != group.metadata.name:
                    message = f"GPU {gpu} of {host.node} is used by group {other} too"
                    problems.append(
                        parsed.source.problem(("spec", "hosts", i, "gpus"), message, "both must fit in its memory")
                    )
    for parsed in documents:
        if not isinstance(parsed.document, PoolDocument):
            continue
        members = [group for _, group in groups if group.spec.pool == parsed.document.metadata.name]
        problems += _replica_notes(parsed.document, parsed.source, [group.spec.role for group in members])
        budget = parsed.document.spec.budgets.recovery_tokens
        if not budget:
            continue
        loads = [
            (group.spec.max_running * group.spec.context_length, f"group {group.metadata.name}") for group in members
        ]
        templates = [role.template for role in parsed.document.spec.roles.values() if role.template]
        loads += [(template.max_running * template.context_length, "a replica") for template in templates]
        load, name = max(loads, default=(0, ""))
        if load > budget:
            message = f"{budget} is less than the {load} tokens that {name} may hold (maxRunning x contextLength)"
            hint = "after a fault some of its streams would wait"
            problems.append(parsed.source.problem(("spec", "budgets", "recoveryTokens"), message, hint))
    return problems


def _replica_notes(pool: PoolDocument, source: Document, group_roles: Sequence[str]) -> Iterator[Problem]:
    """`group_roles` has the role of each Group document of this pool."""
    spec = pool.spec
    if spec.roles and not spec.budgets.disruptions:
        message = "0 allows no drain, so rollouts and scaling down will wait"
        yield source.problem(("spec", "budgets", "disruptions"), message)
    for name, role in spec.roles.items():
        path = ROLE_PATHS[name]
        count = role.autoscale.max_replicas if role.autoscale else role.count
        key = ("autoscale", "maxReplicas") if role.autoscale else ("replicas",)
        groups = count + role.spares + group_roles.count(name)
        if groups < spec.min_ready:
            message = f"{count} is less than minReady ({spec.min_ready}), so no ready group can be drained"
            yield source.problem((*path, *key), message, "lower minReady")
        elif count and groups == spec.min_ready and not spec.rollout.max_surge:
            message = f"with maxSurge 0 and minReady {spec.min_ready}, a rollout cannot replace any group"
            yield source.problem((*path, *key), message, "lower minReady, or raise maxSurge")
        if role.template and role.placement.use_gpus and value_of(role.template.engine_args, "--device") == "cpu":
            message = "each rank of this CPU engine reserves a GPU"
            yield source.problem((*path, "placement", "useGpus"), message, "set it to false")
