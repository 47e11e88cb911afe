"""Confirmation prompts with a terminal, without one, and in a protected context."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records import NodeSpec, NodeStatus
from tests.support.processes.command import Run
from tests.support.processes.terminal import Terminal
from tests.support.store.etcd import store_on

K = Keys("careful")


@pytest.fixture
def home(endpoint: str, tmp_path: Path) -> Path:
    """Contexts `open` and `prod`, which is protected, of one cluster with one node."""
    folder = tmp_path / "config" / "infctl"
    folder.mkdir(parents=True)
    place = f'endpoints = ["{endpoint}"]\ncluster = "careful"\n'
    (folder / "config.toml").write_text(f"[contexts.open]\n{place}\n[contexts.prod]\n{place}protected = true\n")

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            await store.put(K.node_status("n1"), encode(NodeStatus(node="n1", cpus=1)))
            await store.put(K.node_spec("n1"), encode(NodeSpec()))

    asyncio.run(prepare())
    return tmp_path


def node(endpoint: str) -> tuple[bool, str]:
    async def read() -> tuple[bool, str]:
        async with store_on(endpoint) as store:
            kv = await store.get(K.node_spec("n1"))
            assert kv is not None
            spec = decode(NodeSpec, kv.value)
            return spec.cordoned, spec.reason

    return asyncio.run(read())


def terminal(home: Path, context: str, *words: str) -> Terminal:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    env = {**clean, "HOME": str(home), "XDG_CONFIG_HOME": str(home / "config")}
    return Terminal([sys.executable, "-m", "infctl.cli.entry", *words, "--context", context], env)


def test_protected_context_requires_flags_without_a_terminal(infctl: Run, home: Path, endpoint: str) -> None:
    for words, said in (
        (("cordon", "node/n1", "-m", "fan"), "reason: NeedsYes\n  hint: pass --yes"),
        (("cordon", "node/n1", "--yes"), "reason: NeedsReason\n  hint: pass -m"),
        (("drain", "node/n1", "-m", "fan"), "hint: pass --confirm node/n1\n"),
        (("drain", "node/n1", "-m", "fan", "--yes"), "pass --confirm node/n1; --yes is not enough"),
        (("drain", "node/n1", "-m", "fan", "--confirm", "n2"), "--confirm n2 does not match node/n1"),
    ):
        done = infctl(*words, "--context", "prod", INFCTL_CLUSTER="")
        assert (done.returncode, done.stdout) == (2, ""), done.stderr
        assert said in done.stderr
        assert node(endpoint) == (False, "")
    done = infctl("cordon", "node/n1", "-m", "fan", "--yes", "--context", "prod", INFCTL_CLUSTER="")
    assert (done.returncode, done.stdout) == (0, "node/n1 cordoned\n"), done.stderr
    words = ("drain", "node/n1", "-m", "fan", "--confirm", "n1", "--no-wait")
    done = infctl(*words, "--context", "prod", INFCTL_CLUSTER="")
    assert (done.returncode, done.stdout[:26]) == (0, "node/n1 drain requested (i"), done.stderr


def test_prompts_on_a_terminal(home: Path, endpoint: str) -> None:
    with terminal(home, "open", "cordon", "node/n1") as there:
        there.answer("Reason for the audit log", "fan noise")
        assert there.end() == (0, "node/n1 cordoned\n")
    assert node(endpoint) == (True, "fan noise")
    with terminal(home, "open", "drain", "node/n1", "-m", "x") as there:
        there.answer("Drain node/n1? [y/N]", "")
        assert there.end() == (1, "")
        assert "aborted" in there.seen
    with terminal(home, "open", "drain", "node/n1", "--no-input") as there:
        assert there.end() == (2, "")
        assert "hint: pass --yes" in there.seen
    with terminal(home, "prod", "drain", "node/n1", "-m", "x", "--yes") as there:
        there.answer("(context prod is protected) Type n1 to confirm:", "n2")
        assert there.end() == (1, "")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signal_interrupts_a_prompt(home: Path, number: signal.Signals, code: int) -> None:
    with terminal(home, "open", "drain", "node/n1") as there:
        there.wait_for("Drain node/n1? [y/N]")
        there.signal(number)
        assert there.end() == (code, "")
