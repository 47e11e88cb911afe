"""Through each scenario's fault, infctl gets no less done than the control, and gives the same answers."""

import asyncio
from dataclasses import replace

import pytest

from tests.simulation.fleets import Control, Infctl
from tests.simulation.scenario import find_differences, have_same_answers, run_scenario, simulate_scenario
from tests.simulation.scenarios import SCENARIOS

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(1200)]

NOISE = 0.9  # of the control's requests; the end of a run cuts off up to one step of each agent


def compare(name, folder):
    infctl, control = (simulate_scenario(SCENARIOS[name], kind, folder) for kind in (Infctl, Control))
    print(f"infctl:  {infctl}\ncontrol: {control}")
    return infctl, control


def fails(reason):
    return pytest.mark.xfail(reason=reason, raises=AssertionError)


@pytest.mark.parametrize(
    "name",
    [
        "kill",
        "freeze",
        "cut-off",
        "kill-daemon",
        "hung-store",
        "lost-history",
        "wrong-clocks",
        pytest.param("two-kills", marks=fails("a suspect of two kills stays away from the last ready group")),
        pytest.param("poison", marks=fails("the request is replayed on the last ready group")),
    ],
)
def test_clients_notice_no_error(tmp_path, name):
    infctl, control = compare(name, tmp_path)
    assert (infctl.problems, infctl.errors) == ([], {})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= NOISE * control.completed > 0
    assert infctl.longest_pause <= control.longest_pause + 1


def test_clients_of_a_killed_gateway_come_back(tmp_path):
    infctl, control = compare("kill-gateway", tmp_path)
    assert (infctl.problems, set(infctl.errors)) == ([], {"disconnected"})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= NOISE * control.completed > 0


@fails("conversations are not handed over, so their next steps arrive cold")
def test_restart_stalls_nobody(tmp_path):
    assert simulate_scenario(SCENARIOS["restart"], Infctl, tmp_path).longest_pause <= 2


@pytest.mark.long
def test_full_caches_serve_more_than_the_control(tmp_path):
    infctl, control = compare("full-caches", tmp_path)
    assert (infctl.problems, infctl.errors) == ([], {})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= control.completed > 0


@pytest.mark.long
def test_real_processes_give_the_same_answers(tmp_path):
    """Only `make simulate ARGS='--scenario kill --real'` compares times, because that needs an idle machine."""
    scenario = replace(SCENARIOS["kill"], load_seconds=30, seconds=25)
    simulated = simulate_scenario(scenario, Infctl, tmp_path)
    real = asyncio.run(run_scenario(scenario, Infctl, tmp_path / "real"))
    assert real.completed
    assert set(find_differences(simulated, real)) <= {"completed requests", "longest pause"}
