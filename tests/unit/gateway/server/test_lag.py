"""Only lag that lasts sheds requests."""

import pytest

from infctl_daemon.gateway.server.shedding import Lag

ON_TIME = [(0.01, 0.26)]  # a probe's delay, and the CPU seconds since the one before
LATE = [(0.25, 0.5)]
CASES = {
    "all the CPU, but on time": (ON_TIME * 1000, False),
    "the host paused for a minute": ([(60.0, 0.0), *LATE], False),
    "the host paused in the middle of work": ([(60.0, 0.3), *LATE], False),
    "little work on a busy host": ([(0.6, 0.02)] * 1000, False),
    "a burst on a busy host": ([(4.0, 1.0)] * 8, False),
    "bursts of eight seconds": ((ON_TIME * 40 + LATE * 16) * 10, False),
    "late for eleven seconds": (LATE * 22, True),
    "one turn that nears the watchdog": ([(11.0, 3.0)], True),
    "under a CPU quota": ([(0.25, 0.1)] * 110, True),
    "caught up": (LATE * 1000 + ON_TIME, False),
    "late again at once": (LATE * 1000 + ON_TIME * 3 + LATE, True),
}


@pytest.mark.parametrize(("probes", "is_overloaded"), CASES.values(), ids=CASES)
def test_overload_needs_lasting_lag(probes, is_overloaded):
    lag = Lag()
    for probe in probes:
        lag = lag.add_probe(*probe)
    assert lag.is_overloaded == is_overloaded
