"""A callback that nobody sets does nothing, so a missing connection would fail silently."""

from tests.support.clusters.in_process import in_process


async def test_lower_layers_call_the_objects_above_them():
    async with in_process() as gateway:
        assert gateway.table.on_capacity == gateway.migrator.wake
        assert gateway.prefill_queue.on_failure == gateway.detector.slice_failed
        assert gateway.last_seen.on_wake == gateway.ownership.on_pause
        assert gateway.engines.on_abort == gateway.status.aborts.aborted
        assert gateway.admission.slot_queue.on_shorter == gateway.admission.wake
