"""Skip a test when the machine lacks something that it needs. In CI, fail it instead."""

import os

import pytest


def need(reason: str) -> None:
    """Go on where `reason` is empty; CI=1 says that this machine must be able to."""
    if reason and os.environ.get("CI"):
        pytest.fail(reason)
    if reason:
        pytest.skip(reason)
