"""`infctl gpu`: fetches live samples and requests that findings be cleared.

Invariant: only a node's daemon clears findings; the CLI writes an intent with the actor and the reason.
"""

from collections.abc import Sequence

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget, actor
from infctl.client.ops.intents import WrittenIntent
from infctl.domain.errors import NodeUnreachable, NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.notifications import put_intents
from infctl.store.records.intents import Intent
from infctl.store.stamp import intent_id, now_text
from infctl.view.gpu.sample import LiveGpu, LiveGpus
from infctl.view.state.gpus import Gpu
from infctl.view.state.snapshot import Snapshot


async def live_sample(snapshot: Snapshot, gpu: Gpu, cluster_target: ClusterTarget) -> tuple[LiveGpus, LiveGpu]:
    """Fetch the GPU's latest sample. Raises NodeUnreachable, PermissionDenied, ConfigError or NotFound."""
    lease = snapshot.node_leases.get(gpu.node)
    if lease is None:
        raise NodeUnreachable(f"the daemon on node/{gpu.node} is not responding")
    async with open_daemon(lease, cluster_target) as api:
        live = await api.gpus()
    sample = live.of(gpu.record.pci, gpu.record.uuid)
    if sample is None:
        raise NotFound(f"the daemon on node/{gpu.node} has no sample of gpu/{gpu.name}")
    return live, sample


async def write_clear(
    store: Store, keys: Keys, gpu: Gpu, finding: str, reason: str, node_findings: Sequence[str] = ()
) -> WrittenIntent:
    """Request that one finding be cleared, or all if `finding` is empty. Raises NotFound or StoreError.

    `node_findings` holds the ids of node-wide findings, which `finding` may also name.
    """
    gpu_findings = [gpu_finding.id for gpu_finding in gpu.record.findings]
    open_findings = [*gpu_findings, *node_findings]
    if finding and finding not in open_findings:
        raise NotFound(
            f"gpu/{gpu.name} has no open finding {finding}",
            hint=f"open findings: {', '.join(open_findings)}" if open_findings else "none is open",
        )
    if not finding and not gpu_findings and not gpu.record.check_due:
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
    return WrittenIntent(intent, (gpu.node,), await put_intents(store, keys, [intent], [gpu.node]))
