"""`infctl dev`: run a local development cluster."""

import os
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.local import dev
from infctl.client.local.plan import Engine as EngineKind
from infctl.domain.engine.hub import repo_of
from infctl.domain.errors import UsageError

HELP = "Run a local development cluster: etcd, one node daemon, gateways and two groups of two ranks."


SYNONYMS = {"start": "up", "stop": "down", "ps": "status", "delete": "down"}


def command() -> Any:
    return LazyGroup(
        "dev",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "up": ("Start the cluster or its missing processes.", lambda: leaf("up", up, UP)),
                "status": ("Show its processes and addresses.", lambda: leaf("status", status, STATUS)),
                "down": ("Stop the processes that `dev up` started.", lambda: leaf("down", down, DOWN)),
            }
        },
    )


UP = """Start the cluster or its missing processes, and create the context `dev`.

\b
Examples:
  infctl dev up
  infctl dev up --engine sglang
  infctl dev up --engine sglang --model HuggingFaceTB/SmolLM2-135M-Instruct
  infctl dev up --etcd 3 --gateways 2 --gpus
  curl -s localhost:8080/v1/completions -d '{"model":"demo","prompt":"The","max_tokens":16}'
"""

STATUS = "Show the cluster's processes and addresses. Exit code 1: a process is not running."
DOWN = "Stop the processes that `dev up` started, and no others. Data is kept for the next start."

Engine = Annotated[str, typer.Option("--engine", metavar="sim|sglang", help="Simulated engine or real SGLang.")]

Model = Annotated[
    str, typer.Option("--model", metavar="ID|FOLDER", help="Hugging Face ID or directory; needs --engine sglang.")
]

Etcd = Annotated[
    int | None, typer.Option("--etcd", metavar="1|3", help="etcd members. Default: as last time, initially 1.")
]


Gateways = Annotated[
    int | None, typer.Option("--gateways", metavar="1..4", help="Gateways. Default: as last time, initially 1.")
]


Gpus = Annotated[
    bool | None,
    typer.Option("--gpus/--no-gpus", help="Simulate one GPU per rank. Default: as last time, initially off."),
]


def parse_engine(text: str) -> EngineKind:
    """Parse `--engine`. Raises UsageError."""
    try:
        return EngineKind(text)
    except ValueError:
        raise UsageError(f"unknown engine {text!r}", hint="one of: sim, sglang") from None


def parse_model(text: str, engine: EngineKind) -> str:
    """Return a directory's absolute path, or a Hugging Face ID unchanged. Raises UsageError."""
    if not text:
        return ""
    if engine.value != "sglang":
        raise UsageError("--model needs the real engine", hint="add --engine sglang")
    if os.path.isdir(text):
        return os.path.abspath(text)
    if repo_of(text) is None:
        raise UsageError(f"{text!r} is neither a directory nor a Hugging Face ID", hint="an ID has the form owner/name")
    return text


def up(
    engine: Engine = "sim", model: Model = "", etcd: Etcd = None, gateways: Gateways = None, gpus: Gpus = None
) -> None:
    engine_kind = parse_engine(engine)
    model = parse_model(model, engine_kind)
    if etcd not in (None, 1, 3):
        raise UsageError(f"unsupported number of etcd members: {etcd}", hint="one of: 1, 3")
    if gateways is not None and not 1 <= gateways <= dev.MAX_GATEWAYS:
        raise UsageError(f"unsupported number of gateways: {gateways}", hint=f"from 1 to {dev.MAX_GATEWAYS}")
    if gpus and engine_kind.value != "sim":
        raise UsageError("--gpus requires the simulated engine", hint="infctl dev up --engine sim --gpus")
    if engine_kind.value == "sim":
        io.err("engine: simulated (infctl dev up --engine sglang runs the real one)")
    addresses = run_async(dev.up(engine_kind, io.err, etcd, gateways, gpus, model))
    io.out(f"gateway  {addresses.gateway}")
    io.out(f"admin    {addresses.admin}")
    io.out(f"etcd     {','.join(addresses.endpoints)}  (context {dev.CONTEXT})")
    io.err("next: infctl get groups; stop the cluster with infctl dev down")


def status() -> None:
    processes = dev.status()
    for process in processes:
        io.out(
            f"{process.name:<8} {f'pid {process.pid}' if process.pid else 'not running':<12} {process.where}".rstrip()
        )
    if any(process.pid is None for process in processes):
        raise typer.Exit(1)


def down() -> None:
    stopped = run_async(dev.down(io.err))
    io.out(f"stopped: {', '.join(stopped)}" if stopped else "nothing was running")
