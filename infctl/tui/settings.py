"""Start-up options of the dashboard, and what they mean for its actions."""

from dataclasses import dataclass

from infctl.client.connect import ClusterTarget


@dataclass(frozen=True, slots=True)
class Settings:
    """`target` is None for a recording."""

    target: ClusterTarget | None = None
    cluster: tuple[str, ...] = ()  # cluster selection flags, passed on to commands
    view: str = "overview"
    locked: bool = False  # actions are disabled until the user unlocks them
    protected: bool = False  # actions are always disabled
    plain: bool = False  # ASCII only
    light: bool = False
    once: bool = False  # exit after the first complete snapshot

    def explain_disabled(self, *, is_locked: bool) -> str:
        if self.target is None:
            return "actions are disabled: this is a recording"
        if self.protected:
            return "actions are disabled: the context is protected; use the command line"
        return f"actions are disabled: {'ctrl+l unlocks them' if is_locked else 'the data is stale'}"
