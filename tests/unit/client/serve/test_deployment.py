"""The pool that `infctl deploy` makes of its command line."""

import argparse
import dataclasses

import pytest

from infctl.cli.commands import deploy as deploy_command
from infctl.cli.commands import serve as serve_command
from infctl.client.local.cluster import specs_of
from infctl.client.ops.change_note import list_changed_values
from infctl.client.serve.arguments import read_arguments
from infctl.client.serve.deployment import Deployment, DeployOptions
from infctl.domain.errors import UsageError
from infctl.store.records.cluster import NodeLease
from infctl.view.state.snapshot import Snapshot
from infctl_daemon.gateway import cli as gateway_cli
from infctl_daemon.node import options as node_options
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


OPTIONS = dict.fromkeys(field.name for field in dataclasses.fields(DeployOptions)) | {"python": "/bin/python"}
FLAGS = "--tp 2 --nnodes 2 --max-running-requests 8 --enable-metrics --page-size=16 --cuda-graph-bs 1 2 --no-dllm-fdfo"


def deploy(line, before=None, **options):
    leases = {"gpu-1": NodeLease(node="gpu-1", boot_id="elsewhere", incarnation="1")}
    snapshot = Snapshot(node_leases=leases, pools={before.name: before} if before else {})
    arguments = read_arguments(line.split(), spans_hosts=True)
    deployment = Deployment(arguments, DeployOptions(**OPTIONS | options), snapshot, has_control_hosts=True)
    return specs_of([deployment.document])[0], deployment.notes


@pytest.mark.parametrize(
    ("line", "unset", "expected"),
    [
        ("", [], []),
        ("--page_size 16 --tp-size 2", [], []),
        ("--page-size 32", [], ["--page-size: 16 -> 32"]),
        ("--cuda-graph-bs 4", [], ["--cuda-graph-bs: 1 2 -> 4"]),
        ("--enable-metrics-for-all-schedulers", [], ["--enable-metrics-for-all-schedulers: unset -> set"]),
        ("--dllm-fdfo", [], ["--no-dllm-fdfo: set -> unset", "--dllm-fdfo: unset -> set"]),
        ("--tp 4", [], ["template.tensorParallel: 2 -> 4"]),
        ("", ["--page-size", "enable_metrics"], ["--enable-metrics: set -> unset", "--page-size: 16 -> unset"]),
        ("", ["max-running-requests"], ["template.maxRunning: 8 -> 0"]),
    ],
)
def test_one_flag_changes_and_the_others_stay(line, unset, expected, monkeypatch):
    before, _ = deploy(f"org/model {FLAGS}")
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    after, notes = deploy(line, before, pool="model", unset=unset, python="")
    assert ([str(value) for value in list_changed_values(before, after)], notes) == (expected, [])
    assert (after == before) == (not expected)


def test_flags_that_would_go_unnoticed_get_a_note():
    before, _ = deploy("org/model --page-size 16")
    _, notes = deploy("", before, pool="model", unset=["page-sise"])
    assert notes == ["the pool has no flag --page-sise; did you mean --page-size?"]
    _, notes = deploy("org/model", before)
    assert "this removes --page-size; infctl deploy pool/model FLAGS keeps other flags" in notes


def test_no_flag_of_our_programs_reaches_sglang():
    """Add a new flag to `own_flags.py`, unless SGLang has it too."""
    flags = {"-m", "-y"}
    for add_options in (gateway_cli.add_options, node_options.add_options):
        parser = argparse.ArgumentParser(add_help=False)
        add_options(parser)
        flags.update(parser._option_string_actions)
    of_serve, of_deploy = (
        {flag for option in module.command().params for flag in (*option.opts, *option.secondary_opts)}
        for module in (serve_command, deploy_command)
    )
    flags |= {flag for flag in of_serve ^ of_deploy if flag.startswith("-")}
    for flag in flags - {"--log-level", "--config", "--port", "--context"}:
        with pytest.raises(UsageError, match=r"is a flag of|has the flag"):
            read_arguments(["org/model", flag, "a.log"])
    assert read_arguments(["org/model", "--chunked-prefill-size", "-1"]).rest == ("--chunked-prefill-size", "-1")
