"""`infctl serve`: serve one model on this machine, from an SGLang command line."""

import signal
import sys
from dataclasses import replace
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.dev import Engine, parse_engine
from infctl.cli.options import KvStoreFolder, Mounts, check_output
from infctl.cli.output.data import print_yaml
from infctl.cli.output.first_request import print_first_request
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.local.cluster import specs_of
from infctl.client.local.host import SglangMissing
from infctl.client.local.interpreter import cached_environment, wanted_version
from infctl.client.local.plan import Layout
from infctl.client.local.sglang_install import NEEDED_GB, install
from infctl.client.serve import process, run
from infctl.client.serve.arguments import read_arguments
from infctl.client.serve.image import add_image
from infctl.client.serve.instance import Instance
from infctl.client.serve.plan import ServePlan, add_gateway_limits, add_kv_memory, add_kv_store, make_plan, port_of
from infctl.domain.engine.flags import value_of
from infctl.domain.errors import UsageError

HELP = """Serve a model on this machine: etcd, a node daemon, a gateway and one SGLang for each replica.

MODEL is a folder or a Hugging Face ID. The flags of `python -m sglang.launch_server` can follow unchanged. Other
infctl commands use this cluster while it runs. Ctrl-C stops it.

Streams survive the crash of an engine: they continue on another replica, or wait for the restart if there is only one.

\b
Examples:
  infctl serve Qwen/Qwen3-8B --replicas 2
  infctl serve --model-path /models/llama --tp 4 --host 0.0.0.0 --api-key KEY
  infctl serve HuggingFaceTB/SmolLM2-135M-Instruct --device cpu --dtype float32
  infctl serve --engine sim --replicas 2 --detach
  infctl serve Qwen/Qwen3-8B --replicas 4 --dry-run -o yaml > pool.yaml
  infctl serve --stop
"""
MOST_REPLICAS = 32  # what fits into the daemon's port range


def command() -> Any:
    serve_command = leaf("serve", serve, HELP)
    serve_command.context_settings["ignore_unknown_options"] = True
    return serve_command


def serve(
    words: Annotated[list[str] | None, typer.Argument(metavar="[MODEL] [SGLANG FLAGS]...", show_default=False)] = None,
    replicas: Annotated[
        int, typer.Option("--replicas", metavar="N", help="Number of engines; each gets its own GPUs.")
    ] = 1,
    port: Annotated[str, typer.Option("--port", metavar="PORT", help="Port for clients. Default: 30000.")] = "",
    engine: Engine = "sglang",
    python: Annotated[str, typer.Option("--python", metavar="PATH", help="Interpreter that has SGLang.")] = "",
    install: Annotated[
        bool, typer.Option("--install", help="Install SGLang if it is missing, without asking.")
    ] = False,
    image: Annotated[str, typer.Option("--image", metavar="NAME", help="Run SGLang from this container image.")] = "",
    runtime: Annotated[
        str,
        typer.Option(
            "--runtime", metavar="podman|docker", help="Container runtime for --image. Default: podman, if installed."
        ),
    ] = "",
    mounts: Mounts = None,
    kv_store: KvStoreFolder = None,
    kv_in_memory: Annotated[
        bool, typer.Option("--kv-in-memory", help="Like --kv-store, but in the host's memory.")
    ] = False,
    cors_origins: Annotated[
        str,
        typer.Option(
            "--cors-origins", metavar="ORIGIN,...", help="Origins of web pages that may call the API, or '*'."
        ),
    ] = "",
    gateway_limits: Annotated[
        str,
        typer.Option(
            "--gateway-limits",
            metavar="FILE",
            help="YAML file with request limits of gateway.yaml, such as maxBodyBytes.",
        ),
    ] = "",
    warm_up: Annotated[
        bool, typer.Option("--warm-up", help="Test the GPUs and compile sampling code before serving.")
    ] = False,
    standby: Annotated[
        bool,
        typer.Option(
            "--standby", help="Start each engine's successor in advance, so that a restart skips SGLang's imports."
        ),
    ] = False,
    detach: Annotated[bool, typer.Option("--detach", help="Exit once it serves, and leave it running.")] = False,
    stop: Annotated[bool, typer.Option("--stop", help="Stop a running server.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Start nothing; print the pool as YAML for `infctl apply`.")
    ] = False,
    output: Annotated[str, typer.Option("-o", "--output", metavar="yaml", help="Format of --dry-run.")] = "",
) -> None:
    process.restart_in_utf8()
    process.fork_if_init()
    kind = parse_engine(engine)
    check_output(output or "yaml", "yaml")
    if output and not dry_run:
        raise UsageError("--output needs --dry-run")
    if kv_in_memory and kv_store is not None:
        raise UsageError("--kv-in-memory cannot be combined with --kv-store")
    if mounts and not image:
        raise UsageError("--mount needs --image")
    if runtime and (not image or runtime not in ("podman", "docker")):
        raise UsageError("--runtime is podman or docker, and needs --image")
    if stop and dry_run:
        raise UsageError("--stop cannot be combined with --dry-run")
    if not 1 <= replicas <= MOST_REPLICAS:
        raise UsageError(f"--replicas: expected 1 to {MOST_REPLICAS}, not {replicas}")
    arguments = read_arguments([*(words or ()), *([f"--port={port}"] if port else [])])
    number = port_of(arguments)

    def show_progress(line: str) -> None:
        io.err(io.printable(line))

    def plan(layout: Layout) -> ServePlan:
        plan = make_plan(
            arguments,
            kind,
            python,
            replicas,
            layout,
            warm_up=warm_up,
            standby=standby,
            dry_run=dry_run,
            has_image=bool(image),
        )
        if image:
            add_image(plan.document["spec"]["template"], plan.notes, image, mounts or ())
            plan = replace(plan, runtime=runtime or plan.runtime)
        if kv_store is not None:
            add_kv_store(plan.document, kv_store, dry_run=dry_run)
        if kv_in_memory:
            add_kv_memory(plan.document)
        spec = plan.document["spec"]
        if spec.get("kvStore") and value_of(spec["template"].get("engineArgs", ()), "--device") == "cpu":
            plan.notes.append("SGLang needs CUDA for a KV store, so on the CPU it will probably fail to start")
        if gateway_limits:
            add_gateway_limits(plan, gateway_limits)
        for note in plan.notes:
            show_progress(f"note: {note}")
        return plan

    def announce(plan: ServePlan, url: str, task: str) -> None:
        print_first_request(plan.model, url, task, needs_key=plan.needs_key)
        show_progress(
            f"next: infctl chat, infctl dashboard; stop with {run.stop_command(number) if detach else 'Ctrl-C'}"
        )

    def start() -> None:
        run_async(run.serve(number, plan, show_progress, announce, detach=detach, cors_origins=cors_origins))

    if stop:
        stopped = run_async(run.stop(number if "--port" in arguments.taken else None))
        io.out(f"stopped: {', '.join(stopped)}" if stopped else "nothing was running")
    elif dry_run:
        _print_pool(plan(Instance(number).layout))
    else:
        try:
            start()
        except SglangMissing as missing:  # only now, so that a mistake in the model's name costs no installation
            if not _offer_install(for_cpu=missing.for_cpu, has_consent=install):
                raise
            start()
        if not detach:
            raise typer.Exit(143)  # it has drained after SIGTERM


def _offer_install(*, for_cpu: bool, has_consent: bool) -> bool:
    """Return whether SGLang was installed. Raises InstallFailed."""
    folder = cached_environment(for_cpu=for_cpu)
    purpose = "trials on the CPU" if for_cpu else "NVIDIA GPUs"
    what = f"SGLang {wanted_version()} for {purpose} into {folder}"
    if not has_consent and io.can_prompt():
        io.err(f"Install {what}? It needs {NEEDED_GB} GB or more. [y/N] ", end="")
        has_consent = sys.stdin.readline().strip().lower() in ("y", "yes")
    if has_consent:
        io.err(f"installing {what}")
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that pip ends too
        install(folder, wanted_version(), lambda line: io.err(io.printable(line)), for_cpu=for_cpu)
    return has_consent


def _print_pool(plan: ServePlan) -> None:
    """Print the pool's document. Raises ConfigError if `apply` would."""
    specs_of([plan.document])
    if plan.keys or plan.tls:
        io.err("note: API keys and TLS are settings of the gateway, and not part of this document")
    print_yaml(plan.document)
