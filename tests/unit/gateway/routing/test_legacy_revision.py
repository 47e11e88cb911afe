"""A stream that 0.1.0 stored continues on the same weights, and never on a fine-tune that shares their digest."""

from types import SimpleNamespace

import pytest

from infctl_daemon.gateway.routing.variants import resolve_legacy


@pytest.mark.parametrize(
    ("stored", "served", "expected"),
    [
        ("sizes", [("base", "sizes"), ("other", "other-sizes")], "base"),
        ("sizes", [("base", "sizes"), ("tuned", "sizes")], "sizes"),
        ("base", [("base", "sizes"), ("tuned", "sizes")], "base"),
        ("", [("base", "")], ""),
    ],
)
def test_a_legacy_revision_must_name_one_model(stored, served, expected):
    records = [SimpleNamespace(revision=revision, legacy_revision=legacy) for revision, legacy in served]
    assert resolve_legacy(stored, records) == expected
