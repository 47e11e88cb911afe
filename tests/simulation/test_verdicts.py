"""Each verdict scenario has a lower bound on infctl's right answers, over those of the control in the same test."""

import pytest

from tests.simulation.fleets import Infctl
from tests.simulation.scenario import simulate_control, simulate_scenario
from tests.simulation.verdicts import VERDICT_SCENARIOS

pytestmark = [pytest.mark.simulation, pytest.mark.long, pytest.mark.timeout(2400)]

# An accepted loss, also without a fault: by chance, infctl spreads these few short conversations less evenly than the
# control, which has cost up to 11 %. A needless load costs a third.
NO_NEEDLESS_LOAD = 0.8
# Where the control gets almost nothing done, infctl is compared with this instead. One engine needs a minute for it.
MIN_CONTROL_ANSWERS = 25

MIN_RATIOS = {
    "no-fault": NO_NEEDLESS_LOAD,
    # The verdict is right.
    "poison-resent": 8.0,
    "late-poison-resent": 2.0,
    "hanging-poison-resent": 1.6,
    "overload": 2.5,
    "wrong-answers": 1.2,
    "wrong-first-vote": 1.5,
    "failing-requests": 1.0,
    "deadlock": 1.6,
    "crash-without-store": 0.9,  # the control needs no store
    "bad-rollout": 1.05,
    "hub-outage": 1.4,
    "bad-host": 1.15,
    "xid-hang": 1.7,
    "bad-gpu": 1.2,
    "broken-model": 1.5,
    "long-answer": 1.3,
    # A verdict would be mistaken, or soon outdated.
    "three-errors": NO_NEEDLESS_LOAD,
    "short-freeze": NO_NEEDLESS_LOAD,
    "long-step": NO_NEEDLESS_LOAD,
    "short-cut": NO_NEEDLESS_LOAD,
    "lost-daemon": NO_NEEDLESS_LOAD,
    "cut-daemon": NO_NEEDLESS_LOAD,
    "store-outage": NO_NEEDLESS_LOAD,
    "foreign-xids": NO_NEEDLESS_LOAD,
    "software-xids": 0.95,
    "failing-starts": 0.9,
    # Accepted losses.
    # In its first crash the request looks like every other stream, so it moves and ends a second engine (ADR 37).
    "late-poison-once": 0.65,
    # The same, but each engine is also held until the hang deadline (ADR 43).
    "late-hanging-poison-once": 0.3,
    # One of six agents waits for the load, because its request might have ended the last engine too (ADR 37).
    "innocent-suspect": 0.75,
    # The warm-up costs a load. No client sends such a request here; if one did, the engine would crash while it serves.
    "crashing-warm-up": 0.8,
    # The rank is killed 20 s before it would have gone on. Any deadline has such a case (ADR 38).
    "late-thaw": 0.75,
}


@pytest.mark.parametrize("name", VERDICT_SCENARIOS)
def test_verdict_keeps_its_bound(tmp_path, name):
    min_ratio = MIN_RATIOS[name]
    infctl = simulate_scenario(VERDICT_SCENARIOS[name], Infctl, tmp_path)
    control = simulate_control(VERDICT_SCENARIOS[name], tmp_path)
    print(f"infctl:  {infctl}\ncontrol: {control}")
    assert infctl.completed / max(control.completed, MIN_CONTROL_ANSWERS) >= min_ratio
