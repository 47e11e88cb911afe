"""Runs each test that is marked `simulated` in a simulation of its own, unless it shares a fixture with others."""

import tempfile
import time
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

TIMEOUT_SECONDS = 2400  # in real time; CI gives simulations only the CPU that other tests leave
_REPORTS = pytest.StashKey[list[pytest.TestReport]]()


def pytest_addoption(parser):
    parser.addoption("--processes", choices=("real", "simulated"), help="run the tests on these, whatever their marks")
    parser.addoption("--simulation-seed", type=int, default=0, help="decides the races in simulated tests")


def is_simulated(item) -> bool:
    choice = item.config.getoption("processes")
    return choice == "simulated" if choice else item.get_closest_marker("simulated") is not None


def _uses_module_fixture(item) -> bool:
    return any(versions[-1].scope == "module" for versions in item._fixtureinfo.name2fixturedefs.values())


def _list_companions(item) -> list:
    """Return the tests that run in this one's simulation, itself included."""
    if not _uses_module_fixture(item):
        return [item]
    neighbours = [other for other in item.session.items if other.path == item.path]
    return [other for other in neighbours if is_simulated(other) and _uses_module_fixture(other)]


def _simulate(items: list) -> list[list[pytest.TestReport]]:
    """Return the reports of each test."""
    from tests.simulation.system.boot import SimulationFailed, simulate  # it imports the whole product

    first = items[0]
    config = first.config
    folder = tempfile.mkdtemp(prefix="s", dir=config._tmp_path_factory.getbasetemp())

    def run_test(item, next_item) -> list[dict]:
        reports = runtestprotocol(item, log=False, nextitem=next_item)
        return [config.hook.pytest_report_to_serializable(config=config, report=report) for report in reports]

    def run() -> list[list[dict]]:
        config.pluginmanager.unregister(name="capturemanager")  # it would replace every process's sys.stdout
        config._tmp_path_factory._basetemp = Path(folder)  # all simulations log the same times
        return list(map(run_test, items, [*items[1:], first.session], strict=True))  # the session's fixtures stay

    def restore(data: dict) -> pytest.TestReport:
        return config.hook.pytest_report_from_serializable(config=config, data=data)

    try:
        results = simulate(run, config.getoption("simulation_seed"))
    except (SimulationFailed, pytest.fail.Exception) as error:  # the second is the test's timeout
        return [[pytest.TestReport(item.nodeid, item.location, {}, "failed", str(error), "call")] for item in items]
    return [list(map(restore, reports)) for reports in results]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Run simulations first, so that no fork inherits a real cluster."""
    items.sort(key=lambda item: not (is_simulated(item) or item.get_closest_marker("simulation")))
    for item in filter(is_simulated, items):
        item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS), append=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    if not is_simulated(item):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    if _REPORTS not in item.stash:
        companions = _list_companions(item)
        began = time.monotonic()
        results = _simulate(companions)
        for companion, reports in zip(companions, results, strict=True):
            companion.stash[_REPORTS] = reports
            for report in reports:  # its own duration is virtual
                report.duration = (time.monotonic() - began) / len(companions) / len(reports)
    for report in item.stash[_REPORTS]:
        item.ihook.pytest_runtest_logreport(report=report)
    item.session._setupstate.teardown_exact(nextitem)  # what an earlier test has left for this one
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True
