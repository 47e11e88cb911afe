"""Constraints between a pool's replicas, templates, placement and rollout. A template gets every rule of a group.

As in `group_rules`, all violations are found in one pass, and a rule skips unreadable values.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Any

from infctl.config.documents.group_rules import RawGroup, RawSection, Violation, rank_count, worker_violations
from infctl.config.documents.replicas import MAX_REPLICAS, RolePart, RolloutPart
from infctl.config.validation.values import PORT_STEP
from infctl.config.validation.yaml_source import Document, Path_, Problem

ROLE_PATHS: dict[str, Path_] = {"unified": ("spec",), "prefill": ("spec", "prefill"), "decode": ("spec", "decode")}
_MAX_NAME = 63


def replica_problems(document: Document) -> list[Problem]:
    spec = RawSection(document.data, RolePart).inner("spec", RolePart)
    roles = {"unified": spec} if any(key in spec.spec for key in RolePart.model_fields) else {}
    roles |= {role: spec.inner(role, RolePart) for role in ("prefill", "decode") if role in spec.spec}
    violations = {ROLE_PATHS[name]: _check_role(name, role) for name, role in roles.items()}
    violations["spec", "rollout"] = _check_rollout(spec.inner("rollout", RolloutPart), roles)
    violations[()] = chain(_check_pairs(roles), _check_sleep(roles), _check_ports(roles), _check_name(document, roles))
    return [document.problem((*path, *key), text, hint) for path in violations for key, text, hint in violations[path]]


def _check_role(name: str, role: RawSection) -> Iterator[Violation]:
    if role("template") is None:
        yield ("template",), "required, but missing", "the spec of each replica: a group's, without pool, node or hosts"
    elif role("replicas") is None and role("autoscale") is None:
        yield ("replicas",), "required with a template", "or autoscale, with minReplicas and maxReplicas"
    if isinstance(role("template"), dict):
        yield from _check_template(name, role)
    minimum = role.number("autoscale", "minReplicas")
    maximum = role.number("autoscale", "maxReplicas")
    if minimum is None or maximum is None:
        return
    if minimum > maximum:
        yield ("autoscale", "minReplicas"), f"minReplicas ({minimum:g}) must not exceed maxReplicas ({maximum:g})", ""
    elif (replicas := role.number("replicas")) is not None and not minimum <= replicas <= maximum:
        yield (
            ("replicas",),
            f"replicas ({replicas:g}) is outside autoscale's range of {minimum:g} to {maximum:g}",
            "omit it to start with minReplicas",
        )


def _check_template(name: str, role: RawSection) -> Iterator[Violation]:
    template = role("template")
    hosts = min(role.size("placement", "hostsPerGroup") or 1, 64)
    if template.get("role") in [other for other in ROLE_PATHS if other != name]:
        yield ("template", "role"), f"this template is for the role {name}", "use spec.prefill and spec.decode"
    group = RawGroup({**template, "role": name, "hosts": [{}] * hosts})
    for key, text, hint in worker_violations(group):
        yield ("placement", "hostsPerGroup") if key == ("hosts",) else ("template", *key), text, hint
    if group.size("port") and role("placement", "maxPerNode") != 1:
        yield (
            ("template", "port"),
            "several groups on a node cannot share a fixed port",
            "set placement.maxPerNode to 1, or remove port to let the daemon choose",
        )
    for name in ("gpuModel", "minGpuMemory"):
        if role("placement", name) and role("placement", "useGpus") is False:
            yield ("placement", name), "has no effect with useGpus: false", "remove one of the two"
    gpus = [str(gpu) for gpu in role.entries("placement", "gpus")]
    ranks = rank_count(group)
    if gpus and role("placement", "useGpus") is False:
        yield ("placement", "gpus"), "has no effect with useGpus: false", "remove one of the two"
    elif len(set(gpus)) < len(gpus):
        yield ("placement", "gpus"), "a GPU is given twice", ""
    elif gpus and ranks and len(gpus) < ranks // hosts:
        yield ("placement", "gpus"), f"GPUs: {len(gpus)}, ranks on each host: {ranks // hosts}", "one GPU for each rank"


def _check_rollout(rollout: RawSection, roles: dict[str, RawSection]) -> Iterator[Violation]:
    if rollout.spec and not roles:
        yield (), "has no effect without a template", "add spec.replicas and spec.template"
    if rollout.number("maxSurge") == 0 and rollout.number("maxUnavailable") == 0:
        yield (
            ("maxUnavailable",),
            "maxSurge and maxUnavailable cannot both be 0",
            "a rollout must either add a group or stop one first",
        )
    if rollout("autoPromote") is False and rollout.number("canary") == 0:
        yield ("autoPromote",), "has no effect without canary groups", "set rollout.canary to 1 or more"
    min_healthy = rollout.number("minHealthySeconds")
    deadline = rollout.number("progressDeadlineSeconds")
    if min_healthy is not None and deadline is not None and 0 < deadline <= min_healthy:
        yield (
            ("minHealthySeconds",),
            f"minHealthySeconds ({min_healthy:g}) must be shorter than progressDeadlineSeconds ({deadline:g})",
            "otherwise every rollout misses its deadline",
        )


def _check_pairs(roles: dict[str, RawSection]) -> Iterator[Violation]:
    for role, other in (("prefill", "decode"), ("decode", "prefill")):
        if role in roles and other not in roles:
            yield ROLE_PATHS[role], f"{role} groups cannot serve without {other} groups", f"add spec.{other}"


def _check_sleep(roles: dict[str, RawSection]) -> Iterator[Violation]:
    sleeping = [name for name, role in roles.items() if role.number("autoscale", "minReplicas") == 0]
    for name in sleeping:
        if len(sleeping) < len(roles):
            key = (*ROLE_PATHS[name], "autoscale", "minReplicas")
            yield key, "a pool sleeps as a whole", "give every role a minReplicas of 0, or none"
        if roles[name].number("spares"):
            yield (*ROLE_PATHS[name], "spares"), "a pool that scales to zero cannot keep spares", "raise minReplicas"


def _check_ports(roles: dict[str, RawSection]) -> Iterator[Violation]:
    """Find roles whose fixed port ranges overlap and whose selectors allow the same node."""
    fixed_ports: list[tuple[str, int, dict[str, Any]]] = []
    for name, role in roles.items():
        port = role.size("template", "port")
        selector = role("placement", "nodeSelector")
        if not port or not isinstance(selector, dict):
            continue
        for other, other_port, labels in fixed_ports:
            if abs(port - other_port) < PORT_STEP and all(labels.get(k, v) == v for k, v in selector.items()):
                yield (
                    (*ROLE_PATHS[name], "template", "port"),
                    f"{port} is less than {PORT_STEP} from {other_port} of the {other} groups, which may share a node",
                    "or remove port to let the daemon choose",
                )
        fixed_ports.append((name, port, selector))


def _check_name(document: Document, roles: dict[str, RawSection]) -> Iterator[Violation]:
    name = RawSection(document.data, RolePart)("metadata", "name")
    suffix = max(("-" if role == "unified" else f"-{role}-" for role in roles), key=len, default="")
    max_length = _MAX_NAME - len(f"{suffix}{MAX_REPLICAS}")
    if roles and isinstance(name, str) and max_length < len(name) <= _MAX_NAME:
        yield (
            ("metadata", "name"),
            f"has {len(name)} characters, but at most {max_length} fit into the names of its groups",
            f"groups are named POOL{suffix}NUMBER",
        )
