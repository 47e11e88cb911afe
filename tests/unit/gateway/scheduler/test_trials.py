"""A suspect runs alone only where the other gateways have been told to keep away."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from infctl.domain.model import EndpointState
from infctl.domain.request.poison import MARKS_FOR_ISOLATION, Suspect
from infctl_daemon.gateway.scheduler.trials import IDLE_SECONDS, Trials


@pytest.mark.parametrize("group", ["busy", "replaced by a drain"])
def test_the_reservation_moves_before_the_suspect_does(group):
    endpoints = {
        name: SimpleNamespace(launch=name, group=name, model="m", role="unified", state=EndpointState.READY)
        for name in ("busy", "idle")
    }
    peers = SimpleNamespace(gateways=2, load={"busy": 3}, trials={}, reserved_groups=frozenset())
    table = Mock(endpoints=endpoints.values, record=endpoints.get, load={}, is_interrupted=False)
    table.cluster_load.peer_load = peers
    table.endpoints_changed = asyncio.Event()
    context = SimpleNamespace(now=lambda: 0.0)
    trials = Trials(context, table, Mock(groups=endpoints, group_status={}, is_coming=lambda _: False), Mock())
    stream = Mock(id="r", state=Mock(awaiting_since=0.0))
    stream.job.request.model = "m"
    trials.mark(stream, Suspect(MARKS_FOR_ISOLATION, group=group))
    table.endpoints_changed.clear()

    assert trials.find_barred_launches(stream) == ["busy", "idle"]
    assert trials.report_reserved_groups() == ["idle"] and table.endpoints_changed.is_set()
    context.now = lambda: IDLE_SECONDS
    for late_report in (1, 0):
        peers.load["idle"] = late_report
        assert trials.find_barred_launches(stream) == ["busy", "idle"]
    assert trials.must_wait(stream)
    context.now = lambda: 2 * IDLE_SECONDS
    assert trials.find_barred_launches(stream) == ["busy"]
