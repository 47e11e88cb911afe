"""A dev cluster's gateway is restarted on another port if its port is taken during start-up."""

from __future__ import annotations

from pathlib import Path

import pytest

from infctl.client.local.cluster import LocalCluster
from infctl.client.local.plan import Layout
from infctl.domain.errors import StartFailed

TAKEN = "error: --listen 127.0.0.1:8080: address already in use\n  reason: PortTaken\n"


class Book:
    """Only the daemon lives; `spawned` are the arguments of what was started."""

    def __init__(self) -> None:
        self.spawned: list[list[str]] = []

    def alive(self, name: str) -> object | None:
        return self if name == "noded" else None

    def spawn(self, name: str, argv: list[str], log: Path, cwd: Path | None) -> None:
        self.spawned.append(argv)


def cluster(folder: Path, said: str) -> tuple[LocalCluster, Book]:
    made = LocalCluster(Layout(folder), lambda _: None, listen="127.0.0.1:8080")
    book = Book()
    made.book = book  # type: ignore[assignment]
    made.layout.logs.mkdir(parents=True)
    (made.layout.logs / "gateway.log").write_text(said)
    return made, book


def test_it_starts_again_on_any_port_and_once(tmp_path: Path) -> None:
    made, book = cluster(tmp_path, TAKEN)
    made._check_alive(("127.0.0.1:1",))
    (argv,) = book.spawned
    assert argv[argv.index("--listen") + 1] == "127.0.0.1:0"
    with pytest.raises(StartFailed):
        made._check_alive(("127.0.0.1:1",))


def test_whatever_else_ended_it_is_told(tmp_path: Path) -> None:
    made, book = cluster(tmp_path, "error: no such model\n")
    with pytest.raises(StartFailed, match="no such model"):
        made._check_alive(("127.0.0.1:1",))
    assert book.spawned == []
