"""The schema of the Policy document, named `default`: GPU fault handling, objectives and drills.

Each Xid has at most one rule, and each rule needs a reason.
"""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from infctl.config.documents.slo import SloPart
from infctl.config.validation.check import Part, check_choice
from infctl.config.validation.values import Metadata, PlainText
from infctl.config.validation.yaml_source import Document, Problem
from infctl.domain.gpu.types import FaultClass

POLICY_NAME = "default"


def _check_fault_class(text: str) -> str:
    return check_choice(text, [str(fault_class) for fault_class in FaultClass], "class")


class XidPart(Part):
    """Overrides the class of one Xid, or of one SXid if `switch` is set."""

    number: int = Field(ge=1, le=65535)
    fault_class: Annotated[str, AfterValidator(_check_fault_class)] = Field(alias="class")
    reason: Annotated[PlainText, Field(min_length=1, max_length=256)]
    switch: bool = False


class GpuResetPart(Part):
    """Whether daemons may reset GPUs automatically, and how often per GPU and day."""

    enabled: bool = False
    per_day: int = Field(default=1, ge=1, le=24)


class DrillsPart(Part):
    """Whether daemons inject the faults that `infctl drill` requests."""

    enabled: bool = False


class PolicyPart(Part):
    xids: list[XidPart] = Field(default_factory=list, max_length=1024)
    gpu_reset: GpuResetPart = Field(default_factory=GpuResetPart)
    slo: SloPart = Field(default_factory=SloPart)
    drills: DrillsPart = Field(default_factory=DrillsPart)


class PolicyDocument(Part):
    api_version: Literal["infctl/v1"]
    kind: Literal["Policy"]
    metadata: Metadata
    spec: PolicyPart


def policy_problems(document: Document) -> list[Problem]:
    """Find a wrong name and duplicate Xid rules, even if other keys are invalid."""
    problems = []
    name = _get_key(_get_key(document.data, "metadata"), "name")
    if isinstance(name, str) and name != POLICY_NAME:
        message = f"a cluster has one policy, which must be named {POLICY_NAME}, not {name}"
        problems.append(document.problem(("metadata", "name"), message))
    rules = _get_key(_get_key(document.data, "spec"), "xids")
    first_indexes: dict[tuple[int, bool], int] = {}
    for i, rule in enumerate(rules if isinstance(rules, list) else []):
        number = _get_key(rule, "number")
        switch = _get_key(rule, "switch") is True
        if not isinstance(number, int) or isinstance(number, bool):
            continue
        if (first := first_indexes.setdefault((number, switch), i)) != i:
            label = "SXid" if switch else "Xid"
            message = f"{label} {number} already has a rule: spec.xids[{first}]"
            problems.append(document.problem(("spec", "xids", i, "number"), message, "keep one of them"))
    return problems


def _get_key(data: Any, key: str) -> Any:
    return data.get(key) if isinstance(data, dict) else None
