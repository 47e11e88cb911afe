"""Converts validated documents to stored specs, pools first so that no group precedes its pool."""

from collections.abc import Iterable
from dataclasses import is_dataclass
from typing import Any, cast

from msgspec import Struct
from msgspec.structs import replace

from infctl.domain.operations.planner.spec import SLEEPING_LAUNCH_WAIT, Autoscale
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, Host, PoolSpec, RoleSpec
from infctl.store.records.gpus import Policy, XidRule
from infctl.store.records.images import ImageSpec
from infctl.store.records.kv_store import KvStore
from infctl.store.records.slo import ObjectiveRecord, SloPolicy
from infctl.view.models.specs import spec_fields
lazy from infctl.config.documents.group import WorkerPart
lazy from infctl.config.documents.kinds import GroupDocument, PolicyDocument, PoolDocument
lazy from infctl.config.documents.load import Located
lazy from infctl.config.documents.replicas import RolePart
lazy from infctl.config.validation.check import Part

Spec = PoolSpec | GroupSpec | Policy
THE_POLICY = "default"  # a cluster has one


def kind_of(spec: Spec) -> str:
    """Return the kind as documents spell it."""
    return "Policy" if isinstance(spec, Policy) else ("Pool" if isinstance(spec, PoolSpec) else "Group")


def name_of(spec: Spec) -> str:
    return THE_POLICY if isinstance(spec, Policy) else spec.name


def address(spec: Spec) -> str:
    return f"{kind_of(spec).lower()}/{name_of(spec)}"


def key_of(keys: Keys, spec: Spec) -> str:
    if isinstance(spec, Policy):
        return keys.policy
    return keys.pool_spec(spec.name) if isinstance(spec, PoolSpec) else keys.group_spec(spec.name)


def to_specs(documents: Iterable[Located]) -> list[Spec]:
    specs: list[Spec] = []
    for located in documents:
        document = located.document
        if document.kind == "Policy":
            specs.append(policy(document))
        else:
            specs.append(pool_spec(document) if document.kind == "Pool" else group_spec(document))
    return sorted(specs, key=lambda spec: isinstance(spec, GroupSpec))


def _to_record[R](record_type: type[R], part: Part, /, **values: Any) -> R:
    """Build a record from `values` and the part's other keys. A key that is None leaves the record's default."""
    for field in spec_fields(cast("type", record_type)):
        if field.name in values:
            continue
        section = getattr(part, field.section) if field.section else part
        value = getattr(section, field.key)
        if _is_record_type(field.type):
            values[field.name] = _to_record(field.type, value)
        elif value is not None:
            values[field.name] = value
    return record_type(**values)


def _is_record_type(field_type: object) -> bool:
    return isinstance(field_type, type) and (issubclass(field_type, Struct) or is_dataclass(field_type))


def policy(document: PolicyDocument) -> Policy:
    """Convert a policy, sorting its rules into a canonical order."""
    spec = document.spec
    rules = sorted(spec.xids, key=lambda rule: (rule.switch, rule.number))
    slo = _to_record(
        SloPolicy,
        spec.slo,
        token_rpo=_to_record(ObjectiveRecord, spec.slo.token_rpo, within=None),
        recovery_goodput=_to_record(ObjectiveRecord, spec.slo.recovery_goodput, within=None),
    )
    return _to_record(Policy, spec, xids=[_to_record(XidRule, rule) for rule in rules], slo=slo)


def pool_spec(document: PoolDocument) -> PoolSpec:
    spec = document.spec
    pool = _to_record(
        PoolSpec,
        spec,
        name=document.metadata.name,
        kv_store=_to_record(KvStore, spec.kv_store) if spec.kv_store else None,
        canary_tokens=spec.canary.token_count,
        roles={name: _role_spec(name, role) for name, role in spec.roles.items()},
    )
    if pool.may_sleep and "min_ready" not in spec.model_fields_set:
        pool = replace(pool, min_ready=0)
    return with_launch_wait(pool)


def with_launch_wait(pool: PoolSpec) -> PoolSpec:
    """Only a request that waits can wake a pool."""
    return replace(pool, launch_wait=SLEEPING_LAUNCH_WAIT) if pool.may_sleep and not pool.launch_wait else pool


def _role_spec(name: str, role: RolePart) -> RoleSpec:
    assert role.template is not None
    autoscale = _to_record(Autoscale, role.autoscale) if role.autoscale else None
    return _to_record(
        RoleSpec, role, replicas=role.count, template=_template_spec(role.template, name), autoscale=autoscale
    )


def group_spec(document: GroupDocument) -> GroupSpec:
    spec = document.spec
    hosts = [_to_record(Host, host) for host in spec.hosts] or [Host(node=spec.node or "")]
    return replace(
        _template_spec(spec, spec.role),
        name=document.metadata.name,
        pool=spec.pool,
        node=hosts[0].node,
        # normalise a single host without GPUs
        hosts=hosts if len(hosts) > 1 or hosts[0].gpus else [],
    )


def _template_spec(spec: WorkerPart, role: str) -> GroupSpec:
    image = ImageSpec(name=spec.image, python=spec.python, mounts=spec.mounts) if spec.image else None
    python = None if image else spec.python
    return _to_record(GroupSpec, spec, name="", pool="", node="", hosts=[], role=role, python=python, image=image)
