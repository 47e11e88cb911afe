"""Runs each test that is marked `simulated`, with its fixtures, in a simulation of its own."""

from __future__ import annotations

import tempfile
import warnings
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

TIMEOUT_SHARE = 0.9  # of the test's timeout; the simulation must end first, to show where it hangs


def pytest_addoption(parser):
    parser.addoption("--processes", choices=("real", "simulated"), help="run the tests on these, whatever their marks")
    parser.addoption("--simulation-seed", type=int, default=0, help="decides the races in simulated tests")


def is_simulated(item) -> bool:
    choice = item.config.getoption("processes")
    return choice == "simulated" if choice else item.get_closest_marker("simulated") is not None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: not is_simulated(item))  # first, so that no fork inherits a real cluster


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    if not is_simulated(item):
        return None
    from tests.simulation.system.boot import SimulationFailed, simulate  # it imports the whole product

    config = item.config

    def run() -> list[dict]:
        config.pluginmanager.unregister(name="capturemanager")  # it would replace every process's sys.stdout
        config._tmp_path_factory._basetemp = Path(folder)  # all simulations log the same times
        warnings.simplefilter("ignore")  # as in the programs that now share this interpreter
        reports = runtestprotocol(item, log=False, nextitem=item.session)  # tears down all but the session
        return [config.hook.pytest_report_to_serializable(config=config, report=report) for report in reports]

    folder = tempfile.mkdtemp(prefix="s", dir=config._tmp_path_factory.getbasetemp())
    marker = item.get_closest_marker("timeout")
    timeout = float(marker.args[0] if marker else config.getini("timeout"))
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    try:
        results = simulate(run, config.getoption("simulation_seed"), TIMEOUT_SHARE * timeout)
        reports = [config.hook.pytest_report_from_serializable(config=config, data=data) for data in results]
    except SimulationFailed as error:
        reports = [pytest.TestReport(item.nodeid, item.location, {}, "failed", str(error), "call")]
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True
