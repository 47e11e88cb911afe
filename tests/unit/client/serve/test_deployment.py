"""Which SGLang `infctl deploy` names when it runs on a machine without one."""

import dataclasses

import pytest

from infctl.client.local.cluster import specs_of
from infctl.client.serve.arguments import read_arguments
from infctl.client.serve.deployment import Deployment, DeployOptions
from infctl.domain.errors import UsageError
from infctl.store.records.cluster import NodeLease
from infctl.view.state.snapshot import Snapshot
from infctl_daemon.proc import host_checks


def choose_python(python="", *, has_control_hosts):
    options = dict.fromkeys(field.name for field in dataclasses.fields(DeployOptions)) | {"python": python}
    snapshot = Snapshot(node_leases={"gpu-1": NodeLease(node="gpu-1", boot_id="elsewhere", incarnation="1")})
    arguments = read_arguments(["org/model"], spans_hosts=True)
    document = Deployment(arguments, DeployOptions(**options), snapshot, has_control_hosts=has_control_hosts).document
    specs_of([document])
    return document["spec"]["template"]["python"]


def test_a_cluster_from_init_uses_what_its_nodes_have_installed(monkeypatch):
    python = choose_python(has_control_hosts=True)
    assert python == "/opt/infctl/sglang/bin/python"
    assert choose_python("/opt/mine/bin/python", has_control_hosts=True) == "/opt/mine/bin/python"
    monkeypatch.setattr("os.access", lambda *_: False)
    assert "--install-sglang" in host_checks.check_interpreter(python).hint


def test_a_cluster_that_was_set_up_by_hand_must_be_told():
    with pytest.raises(UsageError, match="no pool that shows where SGLang is"):
        choose_python(has_control_hosts=False)
