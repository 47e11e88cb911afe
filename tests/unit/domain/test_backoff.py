"""Delays double up to their limit, however many tries have failed."""

from itertools import islice

from infctl.domain.backoff import backoff, backoff_delay


def test_delays_double_up_to_the_limit():
    assert list(islice(backoff(0.5, 5.0), 6)) == [0.5, 1.0, 2.0, 4.0, 5.0, 5.0]


def test_long_outage_does_not_overflow():
    assert backoff_delay(10**6, 0.1, 5.0) == 5.0
