"""Through each scenario's fault, infctl gets no less done than the control, and gives the same answers."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest

from tests.simulation.agents import Agents
from tests.simulation.fleets import Control, Infctl
from tests.simulation.scenario import (
    find_differences,
    have_same_answers,
    run_scenario,
    simulate_control,
    simulate_scenario,
)
from tests.simulation.scenarios import SCENARIOS

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(2400)]

NOISE = 0.9  # of the control's requests; the end of a run cuts off up to one step of each agent
MAX_HARM = 0.03  # of the throughput
OTHER_FAULTS = ("cut-off", "kill-daemon", "two-kills", "hung-store", "lost-history", "wrong-clocks", "poison")


def mark_long(*names):
    return [pytest.param(name, marks=pytest.mark.long) for name in names]


def compare(name, folder):
    infctl = simulate_scenario(SCENARIOS[name], Infctl, folder)
    control = simulate_control(SCENARIOS[name], folder)
    print(f"infctl:  {infctl}\ncontrol: {control}")
    return infctl, control


@pytest.mark.parametrize("name", ["kill", *mark_long("freeze", *OTHER_FAULTS)])
def test_clients_notice_no_error(tmp_path, name):
    infctl, control = compare(name, tmp_path)
    assert (infctl.problems, infctl.errors) == ([], {})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= NOISE * control.completed > 0
    assert infctl.longest_pause <= control.longest_pause + 1


@pytest.mark.long
def test_clients_of_a_killed_gateway_come_back(tmp_path):
    infctl, control = compare("kill-gateway", tmp_path)
    assert (infctl.problems, set(infctl.errors)) == ([], {"disconnected"})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= NOISE * control.completed > 0


def test_engine_without_a_daemon_keeps_serving(tmp_path):
    outcome = simulate_scenario(SCENARIOS["kill-one-daemon"], Infctl, tmp_path)
    assert (outcome.problems, outcome.errors, min(outcome.ready)) == ([], {}, 2)


def test_restart_stalls_nobody(tmp_path):
    outcome = simulate_scenario(SCENARIOS["restart"], Infctl, tmp_path)
    next_steps = [step for step in outcome.later_steps if not step.is_first]  # a new conversation is cold anywhere
    assert max(later - earlier for step in next_steps for earlier, later in pairwise(step.progress)) <= 2
    assert min(step.cached_share for step in next_steps) >= 0.9


@pytest.mark.long
def test_64_replicas_serve_through_a_kill(tmp_path):
    scenario = replace(
        SCENARIOS["kill"],
        replicas=64,
        agents=Agents(64, context_tokens=400),
        load_seconds=5,
        warm_up_seconds=5,
        seconds=10,
    )
    outcome = simulate_scenario(scenario, Infctl, tmp_path)
    assert (outcome.problems, outcome.errors) == ([], {})
    assert (min(outcome.ready), max(outcome.ready)) == (63, 64)
    assert len(outcome.answers) == 64


@pytest.mark.long
def test_turns_get_twice_as_much_done_as_thrashing(tmp_path):
    infctl, control = compare("too-many-agents", tmp_path)
    assert (infctl.problems, infctl.errors) == ([], {})
    assert have_same_answers(infctl, control)
    assert infctl.completed >= 2 * control.completed > 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "context_tokens", "output_tokens", "tool_seconds"),
    [
        (4, 40_000, 20, 0.2),
        (5, 30_000, 200, 5.0),
        (5, 30_000, 200, 10.0),
        (12, 12_000, 20, 5.0),
        (12, 12_000, 20, 20.0),
        (12, 12_000, 20, 60.0),
        (20, 12_000, 60, 10.0),
        (40, 12_000, 20, 2.0),
        (60, 2_500, 20, 2.0),
        (60, 2_500, 20, 15.0),
    ],
)
def test_no_size_or_tool_time_does_worse_than_the_control(tmp_path, count, context_tokens, output_tokens, tool_seconds):
    """The contexts need from 120 to 400 % of the cache."""
    agents = Agents(count, context_tokens, output_tokens=output_tokens, tool_seconds=tool_seconds, timeout=600)
    seconds = 600 if count < 10 else 240  # or a single step would be 3 % of all
    scenario = replace(SCENARIOS["too-many-agents"], agents=agents, late_agents=0, seconds=seconds)
    infctl, control = (simulate_scenario(scenario, kind, tmp_path) for kind in (Infctl, Control))
    rates = [outcome.measure_rate(0, scenario.seconds) for outcome in (infctl, control)]
    print(f"{agents}: {rates[0]:.3f} steps a second, the control {rates[1]:.3f}; infctl: {infctl}")
    assert not infctl.errors
    assert rates[0] >= (1 - MAX_HARM) * rates[1] > 0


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
