"""Stream filter options shared by `streams ls`, `migrate` and `cancel`."""

from dataclasses import dataclass
from typing import Annotated

import typer

from infctl.domain.errors import UsageError
lazy from infctl.cli.progress import parse_duration
lazy from infctl.view.history.merge import RequestFilter
lazy from infctl.view.streams.filter import StreamFilter, contracts_of, outcomes_of, states_of

Addresses = Annotated[list[str] | None, typer.Argument(metavar="stream/ID...|group/NAME|node/NAME", show_default=False)]
MaxConcurrent = Annotated[
    int, typer.Option("--max-concurrent", metavar="N", help="Maximum number of streams in progress.")
]
TextOrJson = Annotated[str, typer.Option("-o", "--output", metavar="text|json", help="Output format.")]
MAX_CONCURRENT = 100  # a batch of intents is written in one etcd transaction


@dataclass(frozen=True)
class StreamFlags:
    """The options that select streams. `tree.leaf` adds them to each command that takes `stream_flags`."""

    group: Annotated[str, typer.Option("--group", metavar="GROUP,...", help="Only streams on these groups.")] = ""
    node: Annotated[str, typer.Option("--node", metavar="NODE", help="Only streams on groups of this node.")] = ""
    state: Annotated[
        str,
        typer.Option(
            "--state", metavar="STATE,...", help="running (default), ended, all, or a state such as decoding."
        ),
    ] = ""
    contract: Annotated[
        str,
        typer.Option("--contract", metavar="exact|continuable|none", help="Only streams with this recovery contract."),
    ] = ""
    client: Annotated[str, typer.Option("--client", metavar="KEY,...", help="Only streams of these API key names.")] = (
        ""
    )
    older: Annotated[str, typer.Option("--older", metavar="TIME", help="Only streams older than this, e.g. 5m.")] = ""
    younger: Annotated[str, typer.Option("--younger", metavar="TIME", help="Only streams younger than this.")] = ""

    def to_filter(self) -> StreamFilter:
        """Raises UsageError."""
        return StreamFilter(
            groups=_parse_names(self.group, "--group"),
            nodes=_parse_names(self.node, "--node"),
            states=states_of(_parse_names(self.state or "running", "--state")),
            contracts=contracts_of(_parse_names(self.contract, "--contract")),
            clients=_parse_names(self.client, "--client"),
            older=parse_duration(self.older, "--older") if self.older else 0.0,
            younger=parse_duration(self.younger, "--younger") if self.younger else 0.0,
        )

    def to_request_filter(self, since_ms: int, until_ms: int) -> RequestFilter:
        """Select from the history instead. Raises UsageError."""
        for flag in ("node", "contract", "older", "younger"):
            if getattr(self, flag):
                raise UsageError(f"--{flag} does not apply to past requests", hint="use --group, --client or --state")
        return RequestFilter(
            since_ms,
            until_ms,
            keys=_parse_names(self.client, "--client"),
            groups=_parse_names(self.group, "--group"),
            outcomes=outcomes_of(_parse_names(self.state, "--state")),
        )


def _parse_names(text: str, flag: str) -> frozenset[str]:
    """Parse a list such as `a,group/b` into bare names. Raises UsageError."""
    names = frozenset(word.strip().rpartition("/")[2] for word in text.split(",")) if text else frozenset()
    if "" in names:
        raise UsageError(f"{flag}: {text!r} contains an empty name")
    return names


def check_max_concurrent(number: int) -> int:
    """Validate `--max-concurrent`. Raises UsageError."""
    if not 1 <= number <= MAX_CONCURRENT:
        raise UsageError(f"--max-concurrent must be between 1 and {MAX_CONCURRENT}, not {number}")
    return number
