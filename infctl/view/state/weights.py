"""The weights that nodes report, by model."""

from typing import Literal

from infctl.store.records.models import ModelCopy
from infctl.view.state.snapshot import Snapshot

CopyState = Literal["Complete", "Downloading", "Partial", "Missing"]


def list_models(snapshot: Snapshot) -> dict[str, dict[str, ModelCopy]]:
    """Return each model's copies by node. An object's name has no slash, so it is spelt as in Hugging Face's cache."""
    models: dict[str, dict[str, ModelCopy]] = {}
    for node, status in sorted(snapshot.node_status.items()):
        for copy in status.models.copies if status.models else ():
            name = "@".join(filter(None, (copy.model.strip("/").replace("/", "--"), copy.commit[:12])))
            models.setdefault(name, {})[node] = copy
    return dict(sorted(models.items()))


def state_of(copy: ModelCopy) -> CopyState:
    if copy.is_complete:
        return "Complete"
    if copy.is_downloading:
        return "Downloading"
    return "Partial" if copy.commit else "Missing"
