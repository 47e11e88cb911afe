"""`infctl controller pause|resume`: writes or deletes the key that stops the controller. No daemon has to run."""

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.ports.store import Compare, Delete, Op, Put, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.controller import CONTROLLER, ControllerPause


async def set_paused(store: Store, keys: Keys, *, paused: bool, reason: str) -> bool:
    """Return whether that changed anything. Raises StoreError."""
    key = keys.controller_pause
    outcome = "paused" if paused else "resumed"
    kv = await store.get(key)
    if (kv is not None) == paused:
        return False
    event = operator_event(f"controller.{outcome}", CONTROLLER, reason)
    op: Op = Put(key, encode(ControllerPause(actor=event.actor, reason=reason, at=event.at))) if paused else Delete(key)
    with uncertain_write(f"the controller may have been {outcome}", "infctl controller status"):
        return await audited_write(store, keys, [Compare.unchanged(key, kv.mod_revision if kv else 0)], [op], event)
