"""The `limits` section of node.yaml and gateway.yaml: the cluster's timers and their constraints (R4)."""

from pydantic import Field

from infctl.config.validation.check import Part
from infctl.config.validation.yaml_source import Document, Path_, Problem
from infctl.domain.model import Limits

_DEFAULT = Limits()


class LimitsPart(Part):
    """Timers in seconds, and the migration limit per request."""

    loads_poll_seconds: float = _DEFAULT.loads_poll
    stall_seconds: float = _DEFAULT.stall
    probe_seconds: float = _DEFAULT.probe
    lease_ttl_seconds: float = _DEFAULT.lease_ttl
    hand_over_seconds: float = _DEFAULT.hand_over
    sigterm_seconds: float = _DEFAULT.sigterm
    drain_deadline_seconds: float = _DEFAULT.drain_deadline
    detach_grace_seconds: float = _DEFAULT.detach_grace
    resume_window_seconds: float = _DEFAULT.resume_window
    request_deadline_seconds: float = _DEFAULT.request_deadline
    no_progress_seconds: float = _DEFAULT.no_progress
    relaunch_delay_seconds: float = _DEFAULT.relaunch_delay
    migrations: int = Field(default=_DEFAULT.migrations, ge=0)

    def to_limits(self) -> Limits:
        values = {name.removesuffix("_seconds"): getattr(self, name) for name in type(self).model_fields}
        return Limits(**values)


def timer_problems(document: Document, part: LimitsPart, path: Path_ = ("limits",)) -> list[Problem]:
    """Report each violated timer constraint at the line of its key."""
    limits = part.to_limits()
    problems: list[Problem] = []
    for name, sentence in limits.problems():
        key = _key_of(name)
        for field in sorted(Limits.__slots__, key=len, reverse=True):
            if field != "migrations":
                sentence = _rename(sentence, field)
        problems.append(document.problem((*path, key), sentence))
    return problems


def _key_of(name: str) -> str:
    info = LimitsPart.model_fields.get(f"{name}_seconds") or LimitsPart.model_fields[name]
    return info.alias or name


def _rename(sentence: str, field: str) -> str:
    words = [_key_of(field) if word == field else word for word in sentence.split(" ")]
    return " ".join(words)
