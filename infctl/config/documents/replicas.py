"""The part of a Pool document that the controller acts on: replicas, templates, placement, autoscaling and rollouts.

The keys of the role `unified` are directly below `spec`; `spec.prefill` and `spec.decode` hold the same keys.
`replica_rules` checks the constraints between keys.
"""

import re
from typing import Annotated, Literal, NoReturn

from pydantic import BeforeValidator, Field

from infctl.config.documents.group import WorkerPart
from infctl.config.validation.check import Name, Part
from infctl.config.validation.values import Gpu, Seconds, SomeSeconds

MAX_REPLICAS = 10_000
Count = Annotated[int, Field(ge=0, le=MAX_REPLICAS)]


def _refuse(_: object) -> NoReturn:
    raise ValueError("not allowed in a template: the controller sets it; use placement to choose nodes and GPUs")


_SetByController = Annotated[None, BeforeValidator(_refuse)]


class TemplatePart(WorkerPart):
    """A group's spec without its pool and hosts. The role follows from where the template is."""

    role: Literal["unified", "prefill", "decode"] | None = None
    pool: _SetByController = None
    node: _SetByController = None
    hosts: _SetByController = None


_UNITS = {"Mi": 2**20, "Gi": 2**30, "M": 10**6, "G": 10**9}


def _parse_memory(value: object) -> int:
    match = re.fullmatch(r"([0-9]{1,7}(?:\.[0-9]{1,3})?) ?([MG]i?)B?", str(value))
    if match is None:
        raise ValueError(f"must be a size with its unit, such as 80GB or 79GiB, not {value!r}")
    unit = _UNITS[match[2]]
    step = _UNITS[match[2].replace("G", "M")]  # so that it can be written again without a fraction
    return round(float(match[1]) * unit / step) * step


class PlacementPart(Part):
    node_selector: dict[Name, Name] = Field(default_factory=dict)
    hosts_per_group: int = Field(default=1, ge=1, le=64)
    spread_by: Name | None = None
    use_gpus: bool = True
    gpus: list[Gpu] = Field(default_factory=list)
    max_per_node: Count = 0
    gpu_model: Annotated[str, Field(max_length=96, pattern=r"\w")] | None = None
    min_gpu_memory: Annotated[int, BeforeValidator(_parse_memory)] | None = None


class AutoscalePart(Part):
    """With a minimum of 0, an idle pool sleeps."""

    min_replicas: int = Field(ge=0, le=MAX_REPLICAS)
    max_replicas: int = Field(ge=1, le=MAX_REPLICAS)
    queue: float = Field(default=1.0, gt=0)
    kv_usage: float = Field(default=0.8, gt=0, le=1)
    scale_up_seconds: Seconds = 15.0
    scale_down_seconds: Seconds = 300.0
    min_stay_seconds: Seconds | None = None


class RolloutPart(Part):
    max_surge: Count = 1
    max_unavailable: Count = 1
    canary: Count = 0
    auto_promote: bool = True
    auto_revert: bool = True
    min_healthy_seconds: Seconds = 10.0
    progress_deadline_seconds: SomeSeconds = 1200.0


class RolePart(Part):
    replicas: Count | None = None
    spares: Count = 0
    template: TemplatePart | None = None
    placement: PlacementPart = Field(default_factory=PlacementPart)
    autoscale: AutoscalePart | None = None

    @property
    def count(self) -> int:
        """The number of replicas to start with."""
        if self.replicas is None and self.autoscale:
            return max(1, self.autoscale.min_replicas)
        return self.replicas or 0
