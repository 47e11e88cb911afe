"""Runs a test once for each release."""

import pytest

from tests.compat.release import RELEASES


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.version)
def release(request):
    return request.param
