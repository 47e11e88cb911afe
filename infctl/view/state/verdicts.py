"""The gateways' verdicts on crashes that an operator should know of, and their wording in all views."""

from dataclasses import dataclass
from typing import Literal

from infctl.domain.routing.blame.poison import BLAMES_FOR_REFUSAL
from infctl.store.records.poison import LoadLimitRecord, PoisonRecord
from infctl.store.stamp import now_text
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class Verdict:
    type: Literal["Refused", "Isolated", "LoadLimit"]
    record: PoisonRecord | LoadLimitRecord
    message: str
    hint: str


def list_verdicts(snapshot: Snapshot) -> dict[str, Verdict]:
    verdicts = {name: _describe_limit(name, limit) for name, limit in snapshot.load_limits.items()}
    for name, request in snapshot.poison_requests.items():
        if request.is_proven or request.times_blamed >= BLAMES_FOR_REFUSAL:
            verdicts[name] = _describe_request(name, request)
    return dict(sorted(verdicts.items()))


def _describe_request(name: str, request: PoisonRecord) -> Verdict:
    sender = f" from {request.principal}" if request.principal else ""
    subject = f"a request{sender} for {request.model} with {request.prompt_tokens} prompt tokens"
    hint = f"once the engine is fixed, run infctl delete verdict/{name}"
    if request.refusal_end <= now_text():
        return Verdict("Isolated", request, f"{subject} avoids the last ready group, because it may crash it", hint)
    why = "it crashes engines" if request.is_proven else "it is one of several that may crash engines"
    return Verdict("Refused", request, f"{subject} is refused, because {why}", hint)


def _describe_limit(name: str, limit: LoadLimitRecord) -> Verdict:
    group = "group" if limit.role == "unified" else f"{limit.role} group"
    message = (
        f"pool/{limit.pool}: each {group} gets at most {limit.limit} requests, "
        f"because engines crashed at {limit.crash_load}"
    )
    hint = f"lower maxRunning to {limit.limit}, or lower --mem-fraction-static; infctl delete verdict/{name} lifts it"
    return Verdict("LoadLimit", limit, message, hint)
