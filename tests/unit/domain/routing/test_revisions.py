"""A legacy revision maps to a content revision only if the model cannot be a fine-tune."""

import pytest

from infctl.domain.routing.revisions import Revisions

OLD = ("sizes", "", "/base")
BASE = ("base", "sizes", "/base")
TUNED = ("tuned", "sizes", "/tuned")


@pytest.mark.parametrize(
    ("seen", "running", "stored"),
    [
        ([OLD, BASE, TUNED], "base", "base"),
        ([OLD, TUNED], "sizes", "sizes"),
        ([BASE], "base", "base"),
        ([BASE, TUNED], "base", "sizes"),
        ([OLD, BASE, ("overwritten", "sizes", "/base")], "sizes", "sizes"),
    ],
)
def test_what_a_stream_of_the_old_base_model_may_continue_on(seen, running, stored):
    revisions = Revisions()
    for endpoint in seen:
        revisions.learn(*endpoint)
    assert (revisions.resolve("sizes", "/base"), revisions.resolve_stored("sizes")) == (running, stored)
    assert revisions.resolve_stored("base") == "base"
