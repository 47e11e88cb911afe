"""Confirmation prompts with a terminal, without one, and in a protected context."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeSpec, NodeStatus
from tests.support.processes.command import Run
from tests.support.processes.terminal import Terminal
from tests.support.store.etcd import store_on

KEYS = Keys("careful")


@pytest.fixture
def home(endpoint: str, tmp_path: Path) -> Path:
    """Contexts `open` and `prod`, which is protected, of one cluster with one node."""
    folder = tmp_path / "config" / "infctl"
    folder.mkdir(parents=True)
    settings = f'endpoints = ["{endpoint}"]\ncluster = "careful"\n'
    (folder / "config.toml").write_text(f"[contexts.open]\n{settings}\n[contexts.prod]\n{settings}protected = true\n")

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            await store.put(KEYS.node_status("n1"), encode(NodeStatus(node="n1", cpus=1)))
            await store.put(KEYS.node_spec("n1"), encode(NodeSpec()))

    asyncio.run(prepare())
    return tmp_path


def read_cordon(endpoint: str) -> tuple[bool, str]:
    async def read() -> tuple[bool, str]:
        async with store_on(endpoint) as store:
            kv = await store.get(KEYS.node_spec("n1"))
            assert kv is not None
            spec = decode(NodeSpec, kv.value)
            return spec.cordoned, spec.reason

    return asyncio.run(read())


def terminal(home: Path, context: str, *words: str) -> Terminal:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    env = {**clean, "HOME": str(home), "XDG_CONFIG_HOME": str(home / "config")}
    return Terminal([sys.executable, "-m", "infctl.cli.entry", *words, "--context", context], env)


def test_protected_context_requires_flags_without_a_terminal(infctl: Run, home: Path, endpoint: str) -> None:
    for words, message in (
        (("cordon", "node/n1", "-m", "fan"), "reason: NeedsYes\n  hint: pass --yes"),
        (("cordon", "node/n1", "--yes"), "reason: NeedsReason\n  hint: pass -m"),
        (("drain", "node/n1", "-m", "fan"), "hint: pass --confirm node/n1\n"),
        (("drain", "node/n1", "-m", "fan", "--yes"), "pass --confirm node/n1; --yes is not enough"),
        (("drain", "node/n1", "-m", "fan", "--confirm", "n2"), "--confirm n2 does not match node/n1"),
    ):
        process = infctl(*words, "--context", "prod", INFCTL_CLUSTER="")
        assert (process.returncode, process.stdout) == (2, ""), process.stderr
        assert message in process.stderr
        assert read_cordon(endpoint) == (False, "")
    process = infctl("cordon", "node/n1", "-m", "fan", "--yes", "--context", "prod", INFCTL_CLUSTER="")
    assert (process.returncode, process.stdout) == (0, "node/n1 cordoned\n"), process.stderr
    words = ("drain", "node/n1", "-m", "fan", "--confirm", "n1", "--no-wait")
    process = infctl(*words, "--context", "prod", INFCTL_CLUSTER="")
    assert (process.returncode, process.stdout[:26]) == (0, "node/n1 drain requested (i"), process.stderr


def test_prompts_on_a_terminal(home: Path, endpoint: str) -> None:
    with terminal(home, "open", "cordon", "node/n1") as session:
        session.answer("Reason for the audit log", "fan noise")
        assert session.end() == (0, "node/n1 cordoned\n")
    assert read_cordon(endpoint) == (True, "fan noise")
    with terminal(home, "open", "drain", "node/n1", "-m", "x") as session:
        session.answer("Drain node/n1? [y/N]", "")
        assert session.end() == (1, "")
        assert "aborted" in session.seen
    with terminal(home, "open", "drain", "node/n1", "--no-input") as session:
        assert session.end() == (2, "")
        assert "hint: pass --yes" in session.seen
    with terminal(home, "prod", "drain", "node/n1", "-m", "x", "--yes") as session:
        session.answer("(context prod is protected) Type n1 to confirm:", "n2")
        assert session.end() == (1, "")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signal_interrupts_a_prompt(home: Path, number: signal.Signals, code: int) -> None:
    with terminal(home, "open", "drain", "node/n1") as session:
        session.wait_for("Drain node/n1? [y/N]")
        session.signal(number)
        assert session.end() == (code, "")
