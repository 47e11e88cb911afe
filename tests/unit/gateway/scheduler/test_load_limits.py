"""When a load limit takes effect."""

from types import SimpleNamespace
from unittest.mock import Mock

from infctl.store.records.cluster import FaultNotice
from infctl.store.records.poison import LoadLimitRecord
from infctl_daemon.gateway.routing.load import ClusterLoad
from infctl_daemon.gateway.scheduler.load_limits import LoadLimits
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore
from tests.unit.gateway.delivery.test_readers import context


async def test_limit_holds_from_the_third_crash():
    """Replicas that crashed together come back together, so a second later the next one has crashed too."""
    table = Mock(cluster_load=ClusterLoad())
    groups = {name: SimpleNamespace(name=name, pool="p", role="unified", template_hash="") for name in "ab"}
    verdicts = VerdictStore(Mock(), Mock(), Mock(), "", LoadLimitRecord)
    limits = LoadLimits(context(), table, Mock(groups=groups), Mock(find_culprit=lambda _: None), verdicts, Mock())
    for launch in ("a-1", "b-1", "a-2"):
        table.set_crash_limits.assert_not_called()
        notice = FaultNotice(fault_id="f", group=launch[0], launch=launch, generation=1, reason="process-exited")
        limits.on_crash(notice, 12)
    table.set_crash_limits.assert_called_once_with({"a": 6, "b": 6})
