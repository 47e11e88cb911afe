"""Generate the tables of docs/reference/metrics.md from the metric definitions, and check that they are current."""

import os
from pathlib import Path

from infctl.domain.causes import Cause
from infctl_daemon.controller.metrics import CONTROLLER_METRICS
from infctl_daemon.gateway.metrics import GATEWAY
from infctl_daemon.node.metrics import NODE
from infctl_daemon.runtime.engine_metrics import ENGINE_METRICS
from infctl_daemon.runtime.exposition import EXPOSITION_METRICS
from infctl_daemon.runtime.metrics import Catalogue
from infctl_daemon.runtime.process_metrics import PROCESS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "metrics.md"
MARK = "<!-- written from the source: INFCTL_UPDATE_GOLDEN=1 pytest tests/hygiene/test_metrics_page.py -->\n"
PARTS: dict[str, list[Catalogue]] = {
    "The gateway": [GATEWAY],
    "The node daemon": [NODE],
    "The controller": [CONTROLLER_METRICS],
    "With the engines' series": [ENGINE_METRICS],
    "Every process": [PROCESS, EXPOSITION_METRICS],
}


def describe_label(label: str, words: tuple[str, ...]) -> str:
    """Format a label, with its values if they are a fixed set."""
    if words == tuple(Cause):
        return f"`{label}`: a [cause](../concepts/health.md#causes)"
    return f"`{label}`: {', '.join(words)}" if words else f"`{label}`"


def tables() -> str:
    lines = []
    for title, catalogues in PARTS.items():
        lines += ["", f"## {title}", "", "| metric | type | labels | unit | meaning |", "|---|---|---|---|---|"]
        for metric in (metric for catalogue in catalogues for metric in catalogue):
            labels = "; ".join(map(describe_label, metric.labels, metric.label_values, strict=True))
            lines.append(f"| `{metric.exported_name}` | {metric.kind} | {labels} | {metric.unit} | {metric.meaning} |")
    return "\n".join(lines) + "\n"


def test_metrics_page_is_current() -> None:
    """INFCTL_UPDATE_GOLDEN=1 regenerates the tables."""
    head, mark, _ = PAGE.read_text().partition(MARK)
    assert mark
    text = head + mark + tables()
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        PAGE.write_text(text)
    assert PAGE.read_text() == text, f"INFCTL_UPDATE_GOLDEN=1 pytest {__file__}"
