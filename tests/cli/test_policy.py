"""`infctl policy`: showing, editing and confirming changes, and concurrent edits."""

import asyncio
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.gpus import GpuResetPolicy, Policy, XidRule
from tests.support.processes.command import Run
from tests.support.processes.terminal import Terminal
from tests.support.store.etcd import store_on

RULE = XidRule(number=94, fault_class="app", reason="ours")
Edit = Callable[..., Terminal]


def put(endpoint: str, cluster: str, policy: Policy) -> None:
    async def write() -> None:
        async with store_on(endpoint) as store:
            await store.put(Keys(cluster).policy, encode(policy))

    asyncio.run(write())


@pytest.fixture
def edit(endpoint: str, tmp_path: Path) -> Edit:
    """`edit(cluster, script)`: the command on a terminal; its editor is a shell script with the file as `$1`.

    Without a cluster the current context counts.
    """

    def start(cluster: str, script: str) -> Terminal:
        editor = tmp_path / "editor"
        editor.write_text(f"#!/bin/sh\n{script}\n")
        editor.chmod(0o755)
        (tmp_path / "texts").mkdir(exist_ok=True)
        env = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_") and k != "VISUAL"}
        env |= {"INFCTL_ENDPOINTS": endpoint, "INFCTL_CLUSTER": cluster} if cluster else {}
        env |= {"EDITOR": str(editor), "HOME": str(tmp_path),
                "XDG_CONFIG_HOME": str(tmp_path), "TMPDIR": str(tmp_path / "texts")}  # fmt: skip
        return Terminal([sys.executable, "-m", "infctl.cli.entry", "policy", "edit", "-m", "drill"], env)

    return start


def test_get_output_can_be_applied(infctl: Run, endpoint: str) -> None:
    env = {"INFCTL_CLUSTER": "policy1"}
    fresh = infctl("policy", "get", **env)
    assert (fresh.returncode, fresh.stderr) == (0, "no policy is set; showing the defaults\n")
    put(endpoint, "policy1", Policy(xids=[RULE], gpu_reset=GpuResetPolicy(enabled=True)))
    process = infctl("policy", "get", **env)
    assert (process.returncode, process.stderr) == (0, "")
    assert yaml.safe_load(process.stdout)["spec"]["xids"][0]["number"] == 94
    assert infctl("apply", "-f", "-", stdin=process.stdout, **env).stdout == "policy/default unchanged\n"
    assert infctl("policy", "edit", **env).returncode == 2  # no terminal


def test_edit_shows_a_diff_prompts_and_is_audited(infctl: Run, edit: Edit, tmp_path: Path) -> None:
    env = {"INFCTL_CLUSTER": "policy2"}
    # an interrupt in the editor, as C-g of emacs is one, ends nothing
    with edit("policy2", "kill -INT $PPID; sed -i 's/enabled: false/enabled: true/' \"$1\"") as terminal:
        terminal.answer("Save these changes?", "y")
        code, out = terminal.end()
    assert code == 0, terminal.seen
    assert "+    enabled: true" in out
    assert out.endswith("policy/default configured\n")
    assert "enabled: true" in infctl("policy", "get", **env).stdout
    assert list((tmp_path / "texts").iterdir()) == []
    audit_log = infctl("events", "--audit", "--no-headers", **env).stdout
    assert "policy/default" in audit_log
    assert "drill: changed: gpuReset.enabled" in audit_log
    with edit("policy2", "true") as terminal:
        assert terminal.end() == (0, "policy/default unchanged\n")


def test_invalid_or_conflicting_edit_is_rejected_and_saved(edit: Edit, endpoint: str, tmp_path: Path) -> None:
    with edit("policy3", "sed -i 's/perDay: 1/perDay: 99/' \"$1\"") as terminal:
        assert terminal.end() == (2, "")
    assert "spec.gpuReset.perDay" in terminal.seen
    assert "your edits are saved in" in terminal.seen
    (saved_file,) = (tmp_path / "texts").iterdir()
    assert "perDay: 99" in saved_file.read_text()

    with edit("policy3", "sed -i 's/enabled: false/enabled: true/' \"$1\"") as terminal:
        terminal.wait_for("Save these changes?")
        put(endpoint, "policy3", Policy(xids=[RULE]))
        terminal.answer("Save these changes?", "y")
        assert terminal.end()[0] == 6
    assert "reason: LostRace" in terminal.seen
    assert len(list((tmp_path / "texts").iterdir())) == 2


def test_edit_writes_to_the_context_it_read_from(infctl: Run, edit: Edit, endpoint: str, tmp_path: Path) -> None:
    contexts = tmp_path / "infctl" / "config.toml"
    contexts.parent.mkdir()
    sections = "".join(
        f'[contexts.{name}]\nendpoints = ["{endpoint}"]\ncluster = "{name}"\n' for name in ("here", "there")
    )
    contexts.write_text(f'current = "here"\n{sections}')
    script = f"sed -i 's/enabled: false/enabled: true/' \"$1\"; sed -i 's/current = .*/current = \"there\"/' {contexts}"
    with edit("", script) as terminal:
        terminal.answer("Save these changes?", "y")
        assert terminal.end()[0] == 0, terminal.seen
    assert 'current = "there"' in contexts.read_text()
    assert infctl("policy", "get", INFCTL_CLUSTER="here").stderr == ""
    assert "no policy is set" in infctl("policy", "get", INFCTL_CLUSTER="there").stderr
