"""`infctl demo`: show a stream surviving the loss of its worker."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.dev import Engine, Model, parse_engine, parse_model
from infctl.cli.output.data import print_json
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.demo.driver import Demo, Options
from infctl.client.demo.fault import Fault
from infctl.client.demo.report import DemoOutcome
from infctl.domain.errors import UsageError

HELP = """Kill a rank mid-stream and watch the stream recover.

Starts etcd, a node daemon, a gateway and two groups of two ranks in a temporary directory, streams a completion and
injects the fault. A separate client process compares its output with an uninterrupted run. Everything is cleaned up
afterwards. With --model, it streams a chat from that model on the CPU in float32, with one rank per group.

\b
Examples:
  infctl demo
  infctl demo --fault freeze-rank
  infctl demo --engine sglang --json
  infctl demo --engine sglang --model HuggingFaceTB/SmolLM2-135M-Instruct
  infctl demo --streams 20 --fault kill-group
"""

_DOTS = 64  # for a whole stream, so that it fits on a line


def command() -> Any:
    return leaf("demo", demo, HELP)


def demo(
    engine: Engine = "sim",
    model: Model = "",
    fault: Annotated[
        str, typer.Option("--fault", metavar="kill-rank|freeze-rank|kill-group|none", help="Fault to inject.")
    ] = "kill-rank",
    tokens: Annotated[int, typer.Option("--tokens", help="Tokens per stream.")] = 256,
    at: Annotated[int, typer.Option("--at", help="Inject the fault at this token.")] = 127,
    streams: Annotated[int, typer.Option("--streams", help="Concurrent streams; the first is shown.")] = 1,
    as_json: Annotated[bool, typer.Option("--json", help="Print only a JSON report.")] = False,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the directory with logs and data.")] = False,
) -> None:
    try:
        chosen_fault = Fault(fault)
    except ValueError:
        raise UsageError(f"unknown fault {fault!r}", hint=f"one of: {', '.join(Fault)}") from None
    kind = parse_engine(engine)
    options = Options(kind, chosen_fault, tokens, at, streams, keep, parse_model(model, kind))
    if options.engine.value == "sim":
        io.err("engine: simulated, no GPU and no model needed (--engine sglang runs the real one)")

    display = _Display(options, as_json=as_json)

    async def run_demo() -> DemoOutcome:
        return await Demo(options, display.show_progress, display.show_tokens).run()

    outcome = run_async(run_demo())
    if as_json:
        print_json(outcome.report.to_dict())
        for problem in outcome.problems:
            io.err(f"problem: {problem}")
    else:
        show(outcome)
    if not outcome.passed:
        raise typer.Exit(1)


class _Display:
    """Shows progress, and between it the stream: a real engine's text, or dots for the simulator's random words."""

    def __init__(self, options: Options, *, as_json: bool) -> None:
        self._as_json = as_json
        self._tokens = options.tokens
        self._has_text = options.engine.value != "sim"
        self._write = io.out if self._has_text else io.err
        self._dots = 0
        self._is_line_open = False

    def show_progress(self, line: str) -> None:
        if self._is_line_open:
            self._write()
            io.flush()
            self._is_line_open = False
        io.err(io.paint(f"· {line}", "dim", io.stderr()))

    def show_tokens(self, total: int, text: str) -> None:
        if not self._has_text:
            text = "." * (total * _DOTS // self._tokens - self._dots)
            self._dots += len(text)
        if text and not self._as_json:
            self._write(io.printable(text), end="")
            io.flush()
            self._is_line_open = True


def show(outcome: DemoOutcome) -> None:
    """Print the timeline and the verdict."""
    report = outcome.report
    if outcome.timeline:
        io.out("\ntimeline (relative to the fault)")
        for line in outcome.timeline:
            io.out(f"  {io.printable(line)}")
    io.out("\nclient verdict")
    io.out(
        f"  tokens {report.tokens}, lost {report.lost}, repeated {report.repeated}, "
        f"equal to an uninterrupted run: {'yes' if report.exact else 'NO'}"
    )
    if report.gap_ms is not None:
        io.out(
            f"  gap {_format_ms(report.gap_ms)} (replay prefill {_format_ms(report.prefill_ms)}, "
            f"net {_format_ms(report.net_gap_ms)}), "
            f"detected after {_format_ms(report.detect_ms)}"
        )
        io.out(f"  requests sent to the dead launch after the fault notice: {report.requests_after_notice}")
    for problem in outcome.problems:
        io.out(io.paint(f"  problem: {problem}", "red"))
    if outcome.passed:
        io.out(io.paint("  PASSED: one unbroken stream", "green"))
    else:
        io.out(io.paint("  FAILED", "red"))


def _format_ms(value: float | None) -> str:
    return "unknown" if value is None else f"{value:.0f} ms"
