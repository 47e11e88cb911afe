"""A legacy revision maps to a content revision only if the model cannot be a fine-tune."""

import pytest

from infctl.domain.routing.revisions import Revisions

OLD = ("sizes", "", "/base")
BASE = ("base", "sizes", "/base")
TUNED = ("tuned", "sizes", "/tuned")


@pytest.mark.parametrize(
    ("endpoints", "running", "stored"),
    [
        ([OLD, BASE, TUNED], "base", "base"),
        ([OLD, TUNED], "sizes", "sizes"),
        ([BASE], "base", "base"),
        ([BASE, TUNED], "base", "sizes"),
        ([OLD, BASE, ("overwritten", "sizes", "/base")], "sizes", "sizes"),
    ],
)
def test_legacy_revision_resolution(endpoints, running, stored):
    revisions = Revisions()
    for endpoint in endpoints:
        revisions.learn(*endpoint)
    assert (revisions.resolve("sizes", "/base"), revisions.resolve_stored("sizes")) == (running, stored)
    assert revisions.resolve_stored("base") == "base"
