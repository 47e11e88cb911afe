"""Only lag that lasts sheds requests."""

import pytest

from infctl_daemon.gateway.server.shedding import Lag

ON_TIME = [(0.01, 0.26)]  # a probe's delay, and the CPU seconds since the one before
LATE = [(0.25, 0.5)]
CASES = {
    "all the CPU, but on time": (ON_TIME * 1000, False),
    "the host paused for a minute": ([(60.0, 0.0), *LATE], False),
    "bursts of four seconds": ((ON_TIME * 20 + LATE * 8) * 10, False),
    "late for six seconds": (LATE * 12, True),
    "one turn of six seconds": ([(6.0, 6.0)], True),
    "under a CPU quota": ([(0.25, 0.05)] * 12, True),
    "caught up": (LATE * 1000 + ON_TIME, False),
    "late again at once": (LATE * 1000 + ON_TIME * 3 + LATE, True),
}


@pytest.mark.parametrize(("probes", "is_overloaded"), CASES.values(), ids=CASES)
def test_overload_needs_lasting_lag(probes, is_overloaded):
    lag = Lag()
    for probe in probes:
        lag = lag.add_probe(*probe)
    assert lag.is_overloaded == is_overloaded
