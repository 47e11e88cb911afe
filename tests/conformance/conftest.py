"""Fixtures that run each conformance test on the simulator and on SGLang.

Engines are shared by the whole run and restarted only after a test has terminated them. Most tests use one rank,
because two ranks that synchronise on two CPU cores decode many times more slowly.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from infctl_daemon.engine.sim.model import write_model
from tests.conformance.engines import CONTEXT, Engine, start
from tests.conformance.sims import Sim, Start, launch, wait_ready
from tests.support.engines.real_engine import SGLANG_MODEL, need_sglang

_START_LIMIT = 420  # includes the start of the real engine


@pytest.fixture(
    scope="session",
    params=[
        pytest.param("sim"),
        pytest.param("sglang", marks=[pytest.mark.sglang, pytest.mark.timeout(_START_LIMIT)]),
    ],
)
def kind(request: pytest.FixtureRequest) -> str:
    if request.param == "sglang":
        need_sglang()
    return str(request.param)


@pytest.fixture(scope="session")
def launcher(kind: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Engine]]:
    """Provide a function that returns the running engine with so many ranks, starting it if necessary."""
    folder = tmp_path_factory.mktemp(kind)
    model = SGLANG_MODEL
    if kind == "sim":
        model = folder / "model"
        write_model(model, context=CONTEXT)
    running: dict[int, Engine] = {}

    def get(ranks: int) -> Engine:
        if ranks in running and not running[ranks].alive:
            running.pop(ranks).end()
        if ranks not in running:
            running[ranks] = start(kind, model, folder, ranks=ranks, diagnostics=ranks == 1)
        return running[ranks]

    yield get
    for engine in running.values():
        engine.end()


@pytest.fixture
def engine(launcher: Callable[..., Engine]) -> Engine:
    """Provide an engine with one rank and SGLang's default crash diagnostics."""
    return launcher(ranks=1)


@pytest.fixture
def two_ranks(launcher: Callable[..., Engine]) -> Iterator[Engine]:
    """Provide an engine with two ranks and, as under the daemon, no crash diagnostics. Thaw it after the test."""
    running = launcher(ranks=2)
    yield running
    while running.frozen:
        with contextlib.suppress(ProcessLookupError):
            os.kill(running.frozen.pop(), signal.SIGCONT)


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the model of the simulator-only tests."""
    out = tmp_path_factory.mktemp("model")
    write_model(out)
    return out


@pytest.fixture
def start_sim(model: Path, tmp_path: Path) -> Iterator[Start]:
    """Provide a function that starts simulators with custom flags. Kill them after the test."""
    running: list[Sim] = []

    def start_one(*flags: str, ready: bool = True) -> Sim:
        running.append(launch(model, tmp_path, *flags))
        if ready:
            wait_ready(running[-1])
        return running[-1]

    yield start_one
    for sim in running:
        sim.end()
