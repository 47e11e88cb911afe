"""Runs a test once for each release."""

import pytest

from tests.compat.release import RELEASES


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.version)
def release(request):
    return request.param


def pytest_itemcollected(item):
    """Running a release's own code is slow, so only the last release does it outside `make test-long`."""
    if "released_code" in item.fixturenames and item.callspec.params["release"] != RELEASES[-1]:
        item.add_marker(pytest.mark.long)
