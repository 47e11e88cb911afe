"""`infctl policy`: reads and writes the cluster policy.

Invariant: a write is conditional on the revision that was shown, and records its actor and reason atomically.
"""

from dataclasses import dataclass
from typing import Any

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.diff import canonical, changes, unified
from infctl.client.ops.specs import THE_POLICY, to_specs
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.config.documents.load import load_documents
from infctl.domain.errors import Conflict, UsageError
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import Stored, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.records.gpus import Policy


@dataclass(frozen=True, slots=True)
class CurrentPolicy:
    """The effective policy. `stored` is None if none was set and the defaults apply."""

    policy: Policy
    stored: Stored[Policy] | None

    @property
    def revision(self) -> int:
        return self.stored.mod_revision if self.stored else 0

    def document(self) -> dict[str, Any]:
        return canonical(self.policy)

    def diff(self, edited: Policy) -> list[str]:
        """Return a unified diff; empty if nothing would change."""
        return unified(self.policy, edited) if edited != self.policy else []


async def read_policy(store: Store, keys: Keys) -> CurrentPolicy:
    """Raises StoreError and BadRecord."""
    kv = await store.get(keys.policy)
    stored = decode_stored(Policy, kv.value, kv.mod_revision) if kv else None
    return CurrentPolicy(stored.record if stored else Policy(), stored)


def parse_policy(text: str, file: str) -> Policy:
    """Parse exactly one policy document. Raises ConfigError with all problems, or UsageError."""
    specs = to_specs(load_documents([(file, text)]))
    if len(specs) != 1 or not isinstance(specs[0], Policy):
        raise UsageError(f"{file} must contain exactly one document of kind Policy")
    return specs[0]


async def write_policy(store: Store, keys: Keys, current: CurrentPolicy, edited: Policy, *, reason: str = "") -> None:
    """Replace the policy that was shown. Raises Conflict if it has changed, or StoreError."""
    changed = ", ".join(change.field for change in changes(current.policy, edited))
    kind = "spec.configured" if current.stored else "spec.created"
    event = operator_event(kind, f"policy/{THE_POLICY}", reason, f"changed: {changed}")
    put = Put(keys.policy, current.stored.encode(edited) if current.stored else encode(edited))
    with uncertain_write("the policy may have been written", "infctl policy get"):
        written = await audited_write(store, keys, [Compare.unchanged(keys.policy, current.revision)], [put], event)
    if not written:
        raise Conflict("the policy was modified concurrently: nothing was written", reason="LostRace",
                       hint="run infctl policy edit again to start from the current version")  # fmt: skip
