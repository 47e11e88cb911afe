"""A snapshot of one healthy group, and the pages that `describe` makes of it."""

from datetime import UTC, datetime

from infctl.store.records.cluster import (
    EndpointRecord,
    Generation,
    GroupSpec,
    GroupStatus,
    LaunchRecord,
    NodeLease,
    NodeStatus,
    PoolSpec,
    StreamRecord,
)
from infctl.store.records.gateways import GatewayRecord
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.describe.registry import DESCRIBE
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot

NOW = datetime(2026, 1, 2, 3, 5, 0, tzinfo=UTC)
AT = "2026-01-02T03:04:00.000Z"
LAUNCH = "a-abcdefgh"


def healthy_snapshot() -> Snapshot:
    """One healthy group of a pool that needs one."""
    snapshot = Snapshot(revision=40)
    snapshot.node_leases["n"] = NodeLease(node="n", boot_id="b", incarnation="i", started_at=AT)
    snapshot.node_status["n"] = NodeStatus(node="n", cpus=4, updated_at=AT)
    snapshot.pools["p"] = PoolSpec(name="p", model="m")
    snapshot.groups["a"] = GroupSpec(name="a", pool="p", node="n", model_path="/m", tp=2, max_running=1, max_queued=1)
    snapshot.spec_revisions["a"] = 7
    snapshot.group_status["a"] = GroupStatus(
        group="a", node="n", phase="ready", launch=LAUNCH, updated_at=AT, spec_revision=7
    )
    snapshot.generations["a"] = Generation(generation=2, launch=LAUNCH, owner="n", at=AT)
    snapshot.launches[LAUNCH] = LaunchRecord(launch=LAUNCH, group="a", node="n", started_at=AT)
    snapshot.endpoints["a"] = EndpointRecord(
        group="a", pool="p", node="n", generation=2, launch=LAUNCH, url="u", model="m", revision="r", tokenizer="t",
        tokenizer_digest="d", context_length=1, vocab_size=1, max_running=1, max_queued=1, published_at=AT,
    )  # fmt: skip
    snapshot.gateways["g"] = GatewayRecord(gateway="g", incarnation="i", url="u", updated_at="2026-01-02T03:04:59.000Z")
    snapshot.streams["r"] = StreamRecord(
        stream="r",
        owner="g",
        term=1,
        attempt=1,
        state="DECODING",
        model="m",
        group="a",
        launch=LAUNCH,
        started_at=AT,
        deadline_at="2026-01-02T03:10:00.000Z",
    )
    return snapshot


def page(snapshot: Snapshot, kind: Kind, name: str) -> Page:
    return DESCRIBE[kind](PageContext(snapshot, NOW), name)


def page_text(description: Page) -> str:
    """Everything that a page says, in one text."""
    parts = [
        description.state,
        description.why,
        *(f"{a}: {b}" for a, b in description.facts),
        *(e.text for e in description.events),
    ]
    parts += [" ".join(row) for table in description.tables for row in (table.heads, *table.rows)]
    return "\n".join([*parts, *(f"{step.text} $ {step.command}" for step in description.next)])
