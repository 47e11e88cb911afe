"""Shell completion: candidates, real shells, and an etcd that is down or returns garbage."""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from infctl.cli.commands.completion import SCRIPTS
from infctl.cli.complete import WORDS, offers
from infctl.client import names
from tests.cli.conftest import UUIDS
from tests.support.processes.command import Run
from tests.support.processes.keyboard import Keyboard

ROOT = Path(__file__).parents[2]
TREE = json.loads(Path(WORDS).read_text())
FILES = {"bash": "infctl.bash", "zsh": "_infctl", "fish": "infctl.fish"}


def fake_names(kind: str, cluster_flags: dict[str, str]) -> list[str]:
    return (
        {"group": ["a", "new"], "node": ["n1"], "gpu": ["gpu-8a3f"]}.get(kind, [])
        if not cluster_flags
        else list(cluster_flags.values())
    )


def offered(*words: str, bash: bool = False) -> list[str]:
    return [word for word, _ in offers(TREE, list(words), fake_names, bash=bash)]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["di"], ["diff"]),
        (["dev", ""], ["up", "status", "down"]),
        (["nothing", ""], []),
        (["get", "g"], ["gpus", "groups", "gateways"]),
        (["get", "nodes,g"], ["nodes,gpus", "nodes,groups", "nodes,gateways"]),
        (["get", "nodes,groups,n"], []),
        (["get", "groups", ""], ["a", "new"]),
        (["get", "g", "a", ""], ["new"]),
        (["get", "-o", "wide", "groups", "n"], ["new"]),
        (["get", "--output=wide", "groups", "n"], ["new"]),
        (["get", "group/"], ["group/a", "group/new"]),
        (
            ["get", "group/a", ""],
            ["node/", "gpu/", "pool/", "group/", "endpoint/", "stream/", "gateway/", "verdict/", "model/"],
        ),
        (["describe", "group/a", "group/"], ["group/new"]),
        (["describe", "grop/"], []),
        (["get", "events", ""], []),
        (["get", "events", "--for", "group/n"], ["group/new"]),
        (["get", "events", "--for", "no"], ["node/"]),
        (["get", "-o", "j"], ["json", "jsonl"]),
        (["get", "--output=y"], ["--output=yaml"]),
        (["get", "--no"], ["--no-headers"]),
        (["get", "--no-headers", "no"], ["nodes"]),
        (["get", "--context", "x", "groups", ""], ["x"]),
        (["get", "--endpoints=h:1", "groups", ""], ["h:1"]),
        (["apply", "-f", ""], [":files"]),
        (["diff", "-f", ""], [":files"]),
        (["diff", "-o", ""], ["diff", "json", "yaml"]),
        (["demo", "--fault", "kill"], ["kill-rank", "kill-group"]),
        (["demo", "--tokens", ""], []),
        (["version", "-o", ""], ["text", "json", "yaml"]),
        (["config", "use"], ["use-context"]),
        (["completion", ""], ["bash", "zsh", "fish"]),
        (["drain", "group/"], ["group/a", "group/new"]),
        (["logs", "group/a", "--host", ""], ["n1"]),
        (["drain", ""], ["node/", "group/", "gateway/"]),
        (["cordon", "n"], ["node/"]),
        (["cordon", "group/"], []),
        (["restart", "--deadline", "5m", "g"], ["group/a", "group/new"]),
        (["help", "ex"], ["exit-codes", "explain"]),
        (["get", "--", "-"], []),
        (["logs", ""], ["group/a", "group/new"]),
        (["logs", "group/n"], ["group/new"]),
        (["logs", "--launch", ""], []),
        (["gpu", ""], ["ls", "show", "events", "clear"]),
        (["gpu", "show", ""], ["gpu-8a3f"]),
        (["incident", "show", "--node", ""], ["n1"]),
        ([], list(TREE["commands"])),
    ],
)
def test_candidates(words: list[str], expected: list[str]) -> None:
    assert offered(*words) == expected


def test_bash_gets_the_part_behind_the_equals_sign() -> None:
    assert offered("get", "--output=y", bash=True) == ["yaml"]


def test_every_command_and_option_is_known() -> None:
    options = {word for word, _ in offers(TREE, ["get", "-"], fake_names)}
    assert {"-o", "--output", "--context", "--for", "-h"} <= options
    assert all(text for _, text in offers(TREE, ["get", "-"], fake_names))


# names from a store


def complete(infctl: Run, *words: str, **env: str) -> list[str]:
    process = infctl("__complete", "zsh", "--", *words, **env)
    assert (process.returncode, process.stderr) == (0, "")
    return process.stdout.splitlines()


def wait_for_names(infctl: Run, *words: str, **env: str) -> list[str]:
    """What is offered once the store has answered in time: on a busy machine a quarter of a second is over soon."""
    deadline = time.monotonic() + 60
    while not (names := complete(infctl, *words, **env)):
        assert time.monotonic() < deadline, words
    return names


def test_names_come_from_the_store(infctl: Run, tmp_path: Path) -> None:
    cache = {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    assert wait_for_names(infctl, "get", "groups", "", **cache) == ["a", "new"]
    assert wait_for_names(infctl, "get", "nodes", "", **cache) == ["n1", "n2"]
    assert wait_for_names(infctl, "gpu", "show", "", **cache) == [uuid.lower() for uuid in UUIDS]
    assert wait_for_names(infctl, "describe", "stream/", **cache) == ["stream/r2"]
    assert complete(infctl, "get", "groups", "", INFCTL_CLUSTER="empty", **cache) == []


def test_cached_names_are_used_while_etcd_is_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    prefixes: list[str] = []

    def read_ok(endpoint: str, prefix: str, deadline: float, tls: object) -> list[str]:
        prefixes.append(prefix)
        return ["a", "new"]

    def read_fails(endpoint: str, prefix: str, deadline: float, tls: object) -> list[str]:
        prefixes.append(prefix)
        raise OSError

    monkeypatch.setattr(names, "read_names", read_fails)
    assert names.known_names("group", "h:1,h:2") == []
    monkeypatch.setattr(names, "read_names", read_ok)
    assert names.known_names("group", "h:1,h:2") == ["a", "new"]
    monkeypatch.setattr(names, "read_names", read_fails)
    (cache_file,) = (tmp_path / "infctl" / "complete").iterdir()
    prefixes.clear()
    os.utime(cache_file, (time.time() - 1, time.time() - 1))
    assert (names.known_names("group", "h:1,h:2"), prefixes) == (["a", "new"], [])
    os.utime(cache_file, (time.time() - 300, time.time() - 300))
    assert names.known_names("group", "h:1,h:2") == ["a", "new"]
    assert prefixes == ["/infctl/v1/default/groups/"] * 2
    assert names.known_names("group", "h:1", cluster="other") == []
    assert names.known_names("pool", "h:1,h:2") == []
    os.utime(cache_file, (time.time() - 700, time.time() - 700))
    assert names.known_names("group", "h:1,h:2") == []


def test_failures_produce_no_output(infctl: Run, tmp_path: Path) -> None:
    assert complete(infctl, "get", "groups", "", INFCTL_ENDPOINTS="") == []
    assert complete(infctl, "get", "groups", "", INFCTL_ENDPOINTS="not an endpoint") == []
    assert complete(infctl, "get", "groups", "", INFCTL_ENDPOINTS="https://127.0.0.1:1") == []
    (tmp_path / "config" / "infctl").mkdir(parents=True)
    (tmp_path / "config" / "infctl" / "config.toml").write_text("[[[")
    assert complete(infctl, "get", "groups", "", INFCTL_ENDPOINTS="") == []
    assert complete(infctl, "config", "use-context", "") == []
    for words in ([], ["zsh"], ["zsh", "--"], ["csh", "--", "'"], ["bash", "get"]):
        process = infctl("__complete", *words)
        assert (process.returncode, process.stderr) == (0, "")


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening


def serve(listening: socket.socket, answer: bytes, pause: float = 0.0) -> str:
    """Answer one connection, byte after byte if there is a pause; returns the endpoint."""

    def run() -> None:
        connection, _ = listening.accept()
        with connection:
            connection.recv(65536)
            try:
                for part in [answer[i : i + 1] for i in range(len(answer))] if pause else [answer]:
                    connection.sendall(part)
                    time.sleep(pause)
            except OSError:
                return

    threading.Thread(target=run, daemon=True).start()
    return f"127.0.0.1:{listening.getsockname()[1]}"


OK = b"HTTP/1.0 200 OK\r\n\r\n"


@pytest.mark.parametrize("pause", [0.0, 0.02])
def test_slow_etcd_times_out(server: socket.socket, pause: float) -> None:
    """Neither one that accepts and is silent, nor one that dribbles; the bound leaves room for a busy machine."""
    endpoint = serve(server, OK + b" " * 10000, pause) if pause else f"127.0.0.1:{server.getsockname()[1]}"
    began = time.monotonic()
    with pytest.raises(OSError):
        names.read_names(endpoint, "/infctl/v1/default/groups/", began + names.LOOKUP_TIMEOUT_S)
    assert time.monotonic() - began < 20


@pytest.mark.parametrize("answer", [b"", b"garbage", OK, OK + b"[1]", b"HTTP/1.0 503 no\r\n\r\n{}", OK + b'{"kvs": 3}'])
def test_invalid_response_is_rejected(server: socket.socket, answer: bytes) -> None:
    endpoint = serve(server, answer)
    with pytest.raises((ValueError, TypeError, AttributeError)):
        names.read_names(endpoint, "/infctl/v1/default/groups/", time.monotonic() + 30)


def test_only_legal_names_are_offered(server: socket.socket) -> None:
    from binascii import b2a_base64

    prefix = "/infctl/v1/default/groups/"
    written = [
        "a/spec",
        "a/status",
        "b.c-1/spec",
        "$(reboot)/spec",
        "it's/spec",
        "x y/spec",
        "Ü/spec",
        "/spec",
        "new\n/spec",
    ]
    keys = [{"key": b2a_base64(f"{prefix}{name}".encode(), newline=False).decode()} for name in written]
    endpoint = serve(server, OK + json.dumps({"kvs": keys}).encode())
    assert names.read_names(endpoint, prefix, time.monotonic() + 30) == ["a", "b.c-1"]


def test_a_tab_press_loads_little() -> None:
    code = (
        "import sys\nfrom infctl.cli.entry import run\nrun(['__complete', 'zsh', '--', 'get', 'groups', ''])\n"
        "print(' '.join(sys.modules), file=sys.stderr)"
    )
    env = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "INFCTL_ENDPOINTS": "127.0.0.1:1"}
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, env=env)
    loaded = set(process.stderr.split())
    assert "infctl.client.names" in loaded
    assert loaded & {"typer", "rich", "grpc", "msgspec", "pydantic", "yaml", "asyncio", "ssl", "http.client"} == set()


# the shells themselves


@pytest.mark.parametrize("shell", SCRIPTS)
def test_shipped_scripts_are_current(infctl: Run, shell: str) -> None:
    process = infctl("completion", shell)
    assert (process.returncode, process.stderr) == (0, "")
    path = ROOT / "completions" / FILES[shell]
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(process.stdout)
    assert process.stdout == path.read_text()


CASES = (
    ("infctl des", "infctl describe "),
    ("infctl dev st", "infctl dev status "),
    ("infctl get gr", "infctl get groups "),
    ("infctl get groups n", "infctl get groups new "),
    ("infctl describe group/n", "infctl describe group/new "),
    ("infctl get events --for str", "infctl get events --for stream/"),
    ("infctl get -o ya", "infctl get -o yaml "),
    ("infctl get --output=ya", "infctl get --output=yaml "),
    ("infctl apply -f clu", "infctl apply -f cluster.yaml "),
    ("infctl get groups zzz", "infctl get groups zzz"),
    ("infctl get zzz ", "infctl get zzz "),
)


@pytest.fixture
def home(endpoint: str, tmp_path: Path, infctl: Run) -> dict[str, str]:
    """An environment with `infctl` on the path, the golden cluster, and one file in the folder `here`. The names of the
    groups were asked for before: a store that answers a TAB press too late is another test."""
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin" / "infctl"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m infctl.cli.entry "$@"\n')
    program.chmod(0o755)
    (tmp_path / "here").mkdir()
    (tmp_path / "here" / "cluster.yaml").touch()
    env = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    overrides = {
        "PATH": f"{tmp_path / 'bin'}:{env['PATH']}",
        "HOME": str(tmp_path),
        "XDG_CACHE_HOME": str(tmp_path / "k"),
        "XDG_CONFIG_HOME": str(tmp_path / "c"),
        "TERM": "dumb",
        "INFCTL_ENDPOINTS": endpoint,
        "INFCTL_CLUSTER": "golden",
    }
    assert wait_for_names(infctl, "get", "groups", "", XDG_CACHE_HOME=overrides["XDG_CACHE_HOME"])
    return {**env, **overrides}


def installed(shell: str) -> str:
    return shutil.which(shell) or pytest.skip(f"{shell} is not installed")


def script(shell: str) -> Path:
    return ROOT / "completions" / FILES[shell]


@pytest.mark.timeout(240)
def test_tab_in_bash(home: dict[str, str], tmp_path: Path) -> None:
    argv = [installed("bash"), "--norc", "--noprofile", "-i"]
    setup = f"cd {tmp_path / 'here'}; PS1='> '; bind 'set enable-bracketed-paste off'; source {script('bash')}"
    with Keyboard(argv, home, setup) as keyboard:
        for typed, completed in CASES:
            assert keyboard.complete(typed) == completed


@pytest.mark.timeout(240)
def test_tab_in_zsh(home: dict[str, str], tmp_path: Path) -> None:
    """Zsh takes its own space back when the line goes on, so the spaces at the end do not count."""
    argv = [installed("zsh"), "-f", "-i"]
    setup = f"cd {tmp_path / 'here'}; PROMPT='> '; autoload -U compinit; compinit -u -D; source {script('zsh')}"
    with Keyboard(argv, home, setup) as keyboard:
        for typed, completed in CASES:
            assert keyboard.complete(typed).rstrip() == completed.rstrip()


@pytest.mark.timeout(240)
def test_completions_of_fish(home: dict[str, str], tmp_path: Path) -> None:
    """Fish says itself what it would offer for a line."""
    program = installed("fish")
    for typed, completed in CASES:
        code = f"source {script('fish')}; complete -C '{typed}'"
        process = subprocess.run([program, "--no-config", "-c", code], capture_output=True, text=True, timeout=60,
                              env=home, cwd=tmp_path / "here")  # fmt: skip
        word = completed.split()[-1] if completed.strip() != typed.strip() else ""
        assert (process.stderr, [line.split("\t")[0] for line in process.stdout.splitlines()]) == (
            "",
            [word] if word else [],
        )
