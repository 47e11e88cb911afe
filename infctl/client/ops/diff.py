"""Compares specs: the changed fields, when each takes effect, and a unified diff.

Invariant: the canonical form has all defaults filled in and round-trips through `infctl apply`, so a diff shows changes
in meaning, not in spelling.
"""

import difflib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

import msgspec
import yaml

from infctl.client.ops.specs import Spec, address, kind_of, name_of
from infctl.store.records.cluster import PoolSpec
from infctl.store.records.gpus import Policy
from infctl.view.models.resources import API_VERSION
from infctl.view.models.specs import group_spec, policy_spec, pool_spec

_ABSENT: Any = object()


class TakesEffect(StrEnum):
    NOW = "now"
    NEXT_LAUNCH = "next-launch"
    MOVES = "moves-the-group"
    ROLLOUT = "rollout"


# by top-level key; all other fields need a new launch
_IMMEDIATE = frozenset(
    {"aliases", "minReady", "routing", "budgets", "restart", "drain", "standby", "xids", "gpuReset", "slo", "drills"}
    | {
        "replicas",
        "spares",
        "placement",
        "autoscale",
        "rollout",
        "launchWaitSeconds",
        "cacheWaitSeconds",
        "seedRequests",
    }
)
_MOVES = frozenset({"node", "hosts"})
# what `template_hash` covers
_ROLLS_OUT = re.compile(
    r"model|kvStore.*|prefill|decode"
    r"|((prefill|decode)\.)?(template(\.(?!restart\.|drain\.|standby).*)?|placement\.hostsPerGroup)"
)


@dataclass(frozen=True, slots=True)
class FieldChange:
    """A changed field, named as in a spec file. None means absent."""

    field: str
    before: Any
    after: Any
    takes_effect: TakesEffect


def canonical(spec: Spec) -> dict[str, Any]:
    """Return the spec's canonical document."""
    body: dict[str, Any]
    if isinstance(spec, Policy):
        body = msgspec.to_builtins(policy_spec(spec))
    elif isinstance(spec, PoolSpec):
        body = msgspec.to_builtins(pool_spec(spec))
    else:
        body = msgspec.to_builtins(group_spec(spec))
        del body["hosts" if not spec.hosts else "node"]  # one of the two, as in a file
    return {"apiVersion": API_VERSION, "kind": kind_of(spec), "metadata": {"name": name_of(spec)}, "spec": body}


def changes(before: Spec | None, after: Spec) -> tuple[FieldChange, ...]:
    """Return the changed fields in document order; empty for a new spec."""
    if before is None:
        return ()
    moved = getattr(before, "node", "") != getattr(after, "node", "")
    templated = any(isinstance(spec, PoolSpec) and spec.roles for spec in (before, after))
    old_body = canonical(before)["spec"]
    new_body = canonical(after)["spec"]
    old = dict(_leaves(old_body, new_body))
    new = dict(_leaves(new_body, old_body))
    field_changes = []
    for field in [*new, *(f for f in old if f not in new)]:
        old_value = old.get(field, _ABSENT)
        new_value = new.get(field, _ABSENT)
        if old_value != new_value:
            takes_effect = (
                TakesEffect.ROLLOUT if templated and _ROLLS_OUT.fullmatch(field) else _takes_effect(field, moved)
            )
            field_changes.append(
                FieldChange(field, _none_if_absent(old_value), _none_if_absent(new_value), takes_effect)
            )
    return tuple(field_changes)


def _none_if_absent(value: Any) -> Any:
    return None if value is _ABSENT else value


def _takes_effect(field: str, moved: bool) -> TakesEffect:
    head = re.sub(r"^((prefill|decode)\.)?(template\.)?", "", field).split(".")[0]
    if head in _MOVES and moved:
        return TakesEffect.MOVES
    return TakesEffect.NOW if head in _IMMEDIATE else TakesEffect.NEXT_LAUNCH


def _leaves(value: dict[str, Any], other: dict[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted path, value). A list is one value, and so is a mapping that `other` lacks."""
    for key, inner in value.items():
        field = f"{path}.{key}" if path else key
        if isinstance(inner, dict) and key in other:
            yield from _leaves(inner, other[key], field)
        else:
            yield field, inner


def unified(before: Spec | None, after: Spec) -> list[str]:
    """Return a unified diff of the canonical YAML, without newlines."""
    name = address(after)
    old = _lines(before) if before is not None else []
    new = _lines(after)
    lines = difflib.unified_diff(old, new, f"{name} (in the cluster)", f"{name} (as written)", lineterm="")
    return list(lines)


def _lines(spec: Spec) -> list[str]:
    text = yaml.safe_dump(canonical(spec), sort_keys=False, allow_unicode=True, default_flow_style=False, width=10_000)
    return str(text).splitlines()
