"""Polling with a deadline, for tests that have no event loop."""

import time


def wait_for(condition):
    """Return the first true result of `condition()`, or fail after 200 seconds."""
    deadline = time.monotonic() + 200
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.5)
    return result
