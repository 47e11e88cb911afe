"""Hypothesis settings under which every run of a test draws the same examples, however slow the machine is."""

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

FIXED = settings(
    derandomize=True,
    deadline=None,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much, HealthCheck.data_too_large],
)


def ignore_source_constants() -> None:
    """Stop Hypothesis from drawing the literals of imported modules, for which it has no setting.

    Which modules are imported depends on the tests that a worker ran before, so `derandomize` alone is not enough.
    """
    providers._get_local_constants = lambda: providers._local_constants
