"""`infctl gpu`: fetches live samples and requests that findings be cleared.

Invariant: only a node's daemon clears findings; the CLI writes an intent with the actor and the reason.
"""

from __future__ import annotations

from collections.abc import Sequence

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget, actor
from infctl.client.ops.intents import WrittenIntent
from infctl.domain.errors import NodeUnreachable, NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.intent_records import Intent
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.notifications import put_intent
from infctl.store.stamp import intent_id, now_text
from infctl.view.gpu.sample import LiveGpu, LiveGpus
from infctl.view.state.gpus import Gpu
from infctl.view.state.snapshot import Snapshot


async def live_sample(s: Snapshot, gpu: Gpu, place: ClusterTarget) -> tuple[LiveGpus, LiveGpu]:
    """Fetch the GPU's latest sample. Raises NodeUnreachable, PermissionDenied, ConfigError or NotFound."""
    lease = s.node_leases.get(gpu.node)
    if lease is None:
        raise NodeUnreachable(f"the daemon on node/{gpu.node} is not responding")
    async with open_daemon(lease, place) as api:
        live = await api.gpus()
    found = live.of(gpu.record.pci, gpu.record.uuid)
    if found is None:
        raise NotFound(f"the daemon on node/{gpu.node} has no sample of gpu/{gpu.name}")
    return live, found


async def write_clear(
    store: Store, keys: Keys, gpu: Gpu, finding: str, reason: str, whole: Sequence[str] = ()
) -> WrittenIntent:
    """Request that one finding be cleared, or all if `finding` is empty. Raises NotFound or StoreError.

    `whole` holds the ids of node-wide findings, which `finding` may also name.
    """
    own = [found.id for found in gpu.record.findings]
    open_ = [*own, *whole]
    if finding and finding not in open_:
        raise NotFound(f"gpu/{gpu.name} has no open finding {finding}",
                       hint=f"open findings: {', '.join(open_)}" if open_ else "none is open")  # fmt: skip
    if not finding and not own and not gpu.record.check_due:
        raise NotFound(f"gpu/{gpu.name} has no open finding", hint=f"infctl gpu show {gpu.name}")
    intent = Intent(
        intent=intent_id(),
        kind=str(IntentKind.CLEAR),
        target=f"gpu/{gpu.name}",
        actor=actor(),
        reason=reason,
        at=now_text(),
        executors=[gpu.node],
        parameters={"pci": gpu.record.pci, "finding": finding},
    )
    intent = await with_timer(store, intent)
    return WrittenIntent(intent, (gpu.node,), await put_intent(store, keys, intent, [gpu.node]))
