"""Works out from the keys under `groups/` and `intents/` which nodes each group and intent concerns."""

from infctl.domain.operations.intents import CLOSED, FOR_DAEMONS
from infctl.store.codec import BadRecord, decode, try_decode
from infctl.store.records.cluster import GroupSpec, LaunchPlan, LaunchRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus

Parts = tuple[str, ...]


def spec_in(parts: Parts, value: bytes | None) -> GroupSpec | None:
    """Return the specification in a group's spec key or launch plan; None for any other or unreadable key."""
    try:
        match parts:
            case ("groups", _, "spec") if value is not None:
                return decode(GroupSpec, value)
            case ("groups", _, "launches", _, "plan") if value is not None:
                return decode(LaunchPlan, value).spec
    except BadRecord:
        pass
    return None


class Assignments:
    """Give `changed` every written and deleted key. `intents` holds those that daemons execute."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[Parts, bytes]] = {}
        self.intents: dict[str, Intent] = {}
        self._closed_by: dict[str, set[str]] = {}

    def changed(self, parts: Parts, value: bytes | None) -> None:
        match parts:
            case ("groups", group, "spec" | "hold" | "launches", *_) if value is not None:
                self.groups.setdefault(group, {})[parts] = value
            case ("groups", group, *_) if value is None and group in self.groups:
                self.groups[group].pop(parts, None)
                if not self.groups[group]:
                    del self.groups[group]
            case ("intents", name) if value is None:
                self.intents.pop(name, None)
                self._closed_by.pop(name, None)
            case ("intents", name) if (intent := try_decode(Intent, value)) and intent.kind in FOR_DAEMONS:
                self.intents[name] = intent
            case ("intents", name, "status", node):
                status = try_decode(IntentStatus, value)
                if status and status.state in CLOSED and name in self.intents:
                    self._closed_by.setdefault(name, set()).add(node)

    def hosts(self, group: str) -> set[str]:
        """Return the nodes in the group's specification or in a launch that has not ended, and one that holds it."""
        values = self.groups.get(group, {})
        nodes = set[str]()
        for parts, value in values.items():
            launch = try_decode(LaunchRecord, values.get(parts[:-1]))
            has_ended = launch is not None and bool(launch.ended_at)
            spec = spec_in(parts, value)
            if spec is not None and not has_ended:
                nodes.update(host.node for host in spec.placement)
        if (hold := try_decode(Hold, values.get(("groups", group, "hold")))) and hold.by.startswith("node/"):
            nodes.add(hold.by.removeprefix("node/"))
        return nodes

    def list_draining(self) -> list[str]:
        """Return the groups that an unfinished drain holds."""
        holds = (try_decode(Hold, values.get(("groups", group, "hold"))) for group, values in self.groups.items())
        return [hold.group for hold in holds if hold and hold.state == "draining"]

    def concerns(self, group: str, node: str) -> bool:
        """Check that the node is one of the group's hosts, or that it is unknown whose group or hold this is (R5)."""
        values = self.groups.get(group, {})
        has_spec_or_hold = ("groups", group, "spec") in values or ("groups", group, "hold") in values
        is_unknown = self._spec_of(group) is None and has_spec_or_hold
        return is_unknown or node in self.hosts(group)

    def executors(self, name: str) -> set[str]:
        """Return the nodes that have yet to finish the intent."""
        if (intent := self.intents.get(name)) is None:
            return set()
        kind, _, target = intent.target.partition("/")
        if kind == "gateway":  # its executors are gateway processes
            return set()
        nodes = set(intent.executors)
        if kind == "node":
            nodes.add(target)
        elif kind == "group" and (spec := self._spec_of(target)):
            nodes.add(spec.node)
        return {node for node in nodes if node and self.is_open(name, node)}

    def is_open(self, name: str, node: str) -> bool:
        """Check that the intent exists and is not over for this node. One without `executors` is run only once."""
        if name not in self.intents:
            return False
        closed_by = self._closed_by.get(name, set())
        return node not in closed_by if self.intents[name].executors else not closed_by

    def _spec_of(self, group: str) -> GroupSpec | None:
        return try_decode(GroupSpec, self.groups.get(group, {}).get(("groups", group, "spec")))
