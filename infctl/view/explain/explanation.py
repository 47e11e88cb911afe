"""The result of `infctl explain`: a verdict, the signals behind it and, for a stream, its migrations."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.explain.bystanders import BystandersView
from infctl.view.explain.signal import Signal
from infctl.view.history.requests import RequestStatusView
from infctl.view.humanize import clock
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata, PreparationView


class SignalView(View, frozen=True, kw_only=True):
    """A recorded reason. `partial`: it blocks only some requests, such as those of the gateway that recorded it."""

    name: str
    says: str
    since: str | None
    clears: str | None
    by: str | None
    partial: bool


class MoveView(View, frozen=True, kw_only=True):
    """A migration away from launch `left` at token `atToken`. `to` and the durations are null until the stream resumes.

    `stoodStillSeconds` runs from fault detection to the next token; `prefillSeconds` is the replay's share of it.
    """

    at: str
    left: str | None
    why: str
    fault_id: str | None
    at_token: int | None
    to: str | None
    stood_still_seconds: float | None
    prefill_seconds: float | None


class ExplanationStatusView(View, frozen=True, kw_only=True):
    """`state` is the verdict and `why` explains it. `signals` lists the recorded reasons, most important first.

    `request` is what the history has of a stream's request.
    """

    address: str
    state: str
    why: str | None
    signals: list[SignalView]
    moves: list[MoveView]
    preparation: PreparationView | None
    bystanders: list[BystandersView]
    request: RequestStatusView | None


class ExplanationView(View, frozen=True, kw_only=True, tag_field="kind", tag="Explanation"):
    """`infctl explain -o json`."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: ExplanationStatusView


@dataclass(slots=True)
class Explanation:
    """The page to display, and the data for JSON output."""

    page: Page
    signals: list[Signal] = field(default_factory=list)
    moves: list[MoveView] = field(default_factory=list)
    preparation: PreparationView | None = None
    bystanders: list[BystandersView] = field(default_factory=list)
    request: RequestStatusView | None = None

    def document(self) -> ExplanationView:
        status = ExplanationStatusView(
            address=self.page.address,
            state=self.page.state,
            why=self.page.why or None,
            signals=[
                SignalView(
                    name=signal.name,
                    says=signal.detail,
                    since=signal.since or None,
                    clears=signal.clears or None,
                    by=signal.by or None,
                    partial=signal.partial,
                )
                for signal in self.signals
            ],
            moves=self.moves,
            preparation=self.preparation,
            bystanders=self.bystanders,
            request=self.request,
        )
        name = Metadata(name=self.page.address.partition("/")[2], created_at=None)
        return ExplanationView(api_version=API_VERSION, metadata=name, spec=None, status=status)


def format_time(ctx: PageContext, text: str | None) -> str:
    """Format a time as `12:01:04 (3m12s ago)`."""
    return f"{clock(text, ctx.now).partition('.')[0]} ({ctx.ago(text)})" if text else "not recorded"


def add_signals(ctx: PageContext, page: Page, signals: Sequence[Signal]) -> None:
    """Add the table of signals and one step per distinct suggested command."""
    rows = [
        (signal.name, format_time(ctx, signal.since), signal.by or "-", signal.clears or "-", signal.detail)
        for signal in signals
    ]
    page.table("Blocking signals", ("SIGNAL", "SINCE", "RECORDED BY", "CLEARS WHEN", "DETAIL"), rows)
    for command in dict.fromkeys(signal.command for signal in signals if signal.command):
        names = ", ".join(signal.name for signal in signals if signal.command == command)
        page.step(f"{names}:", command)
