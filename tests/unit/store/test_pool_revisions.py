"""What a revision holds."""

from __future__ import annotations

from infctl.store.controller_records import RevisionSettings
from infctl.store.records import PoolSpec


def test_revision_has_every_canary_field():
    canary_fields = {name for name in PoolSpec.__struct_fields__ if name.startswith("canary_")}
    assert canary_fields <= set(RevisionSettings.__struct_fields__)
