"""What a revision holds."""

from infctl.store.records.cluster import PoolSpec
from infctl.store.records.controller import RevisionSettings


def test_revision_has_every_canary_field():
    canary_fields = {name for name in PoolSpec.__struct_fields__ if name.startswith("canary_")}
    assert canary_fields <= set(RevisionSettings.__struct_fields__)
