"""`infctl deploy`: run a model in the current cluster, from an SGLang command line."""

import os
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.apply import format_changes
from infctl.cli.commands.dev import parse_engine
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.options import ClusterFlags, KvStoreFolder, Mounts, Timeout, Wait, Yes, check_output
from infctl.cli.output.data import print_yaml
from infctl.cli.output.first_request import print_first_request
from infctl.cli.pool_session import PoolSession, open_pool
from infctl.cli.progress import parse_duration
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.api.gateway_tls import find_named_url
from infctl.client.connect import open_cluster
from infctl.client.local.cluster import specs_of
from infctl.client.ops.apply import ApplyOutcome, apply_specs, forecast_apply
from infctl.client.ops.identities import list_controls, list_identities
from infctl.client.ops.pool_changes import resume
from infctl.client.query.chat import asks_for_key
from infctl.client.serve.arguments import read_arguments
from infctl.client.serve.deployment import Deployment, DeployOptions, check_flags
from infctl.client.state.read import read_prefixes
from infctl.domain.engine.embedding import task_of
from infctl.domain.errors import UsageError
from infctl.view.state.labels import labels_of
from infctl.view.state.outages import serving_gateways

HELP = """Create or change a model's pool in the current cluster, and wait until it serves.

MODEL is a Hugging Face ID, or a folder on the nodes. The flags of `python -m sglang.launch_server` can follow, and
replace those that the pool had. With pool/NAME in place of MODEL, only the flags that you give or --unset change.

With --min 0 the pool gives up its GPUs while idle, and a request wakes it. Exit code 4: the wait timed out, but the
controller goes on starting the pool.

Without --python or --image, a new pool runs the same SGLang as another pool. The first pool runs the one that
`infctl cluster init --install-sglang` installed on each node.

\b
Examples:
  infctl deploy Qwen/Qwen3-8B --replicas 2
  infctl deploy Qwen/Qwen3-32B --tp 2 --min 0 --idle 10m
  infctl deploy pool/qwen3-8b --chunked-prefill-size 4096 -m "smaller chunks"
  infctl deploy pool/qwen3-8b --unset chunked-prefill-size
  infctl deploy /models/r1 --tp 16 --nnodes 2 --python /opt/sglang/bin/python
  infctl deploy Qwen/Qwen3-8B --dry-run > pool.yaml
"""
_LAUNCHER = "sglang.launch_server"


def command() -> Any:
    deploy_command = leaf("deploy", deploy, HELP)
    deploy_command.context_settings["ignore_unknown_options"] = True
    return deploy_command


def deploy(
    cluster_flags: ClusterFlags,
    words: Annotated[
        list[str] | None, typer.Argument(metavar="MODEL|pool/NAME [SGLANG FLAGS]...", show_default=False)
    ] = None,
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Name of the pool. Default: derived from the model's.")
    ] = "",
    unset: Annotated[
        list[str] | None, typer.Option("--unset", metavar="FLAG", help="With pool/NAME: remove this flag of SGLang.")
    ] = None,
    replicas: Annotated[int | None, typer.Option("--replicas", metavar="N", min=1, help="Number of groups.")] = None,
    minimum: Annotated[
        int | None, typer.Option("--min", metavar="N", min=0, help="Autoscale, with at least this many groups.")
    ] = None,
    maximum: Annotated[
        int | None, typer.Option("--max", metavar="N", min=1, help="Autoscale, with at most this many groups.")
    ] = None,
    idle: Annotated[
        str,
        typer.Option("--idle", metavar="TIME", help="Remove a group that was not needed for this long. Default: 5m."),
    ] = "",
    min_stay: Annotated[
        str,
        typer.Option(
            "--min-stay",
            metavar="TIME",
            help="With --min 0: keep the GPUs this long after waking, even if another pool waits for them.",
        ),
    ] = "",
    engine: Annotated[
        str,
        typer.Option("--engine", metavar="sglang|sim", help="Real SGLang or the simulated engine. Default: sglang."),
    ] = "",
    python: Annotated[
        str, typer.Option("--python", metavar="PATH", help="Path on the nodes of the Python that has SGLang.")
    ] = "",
    image: Annotated[str, typer.Option("--image", metavar="NAME", help="Run SGLang from this container image.")] = "",
    mounts: Mounts = None,
    labels: Annotated[
        str,
        typer.Option(
            "--selector", metavar="KEY=VALUE,...", help="Use only nodes with these labels (set in node.yaml)."
        ),
    ] = "",
    gpus: Annotated[str, typer.Option("--gpus", metavar="GPU,...", help="Use only these GPUs of a node.")] = "",
    kv_store: KvStoreFolder = None,
    kv_in_memory: Annotated[
        bool, typer.Option("--kv-in-memory", help="Like --kv-store, but in each host's memory.")
    ] = False,
    warm_up: Annotated[
        bool | None, typer.Option("--warm-up/--no-warm-up", help="Compile sampling code before serving.")
    ] = None,
    standby: Annotated[
        bool | None,
        typer.Option(
            "--standby/--no-standby",
            help="Start each engine's successor in advance, so that a restart skips SGLang's imports.",
        ),
    ] = None,
    wait: Wait = True,
    timeout: Timeout = "24h",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Change nothing; print the pool as YAML for `infctl apply`.")
    ] = False,
    output: Annotated[str, typer.Option("-o", "--output", metavar="yaml", help="Format of --dry-run.")] = "",
    reasons: Annotated[
        list[str] | None, typer.Option("-m", "--reason", metavar="TEXT", help="Reason, recorded in the audit log.")
    ] = None,
    yes: Yes = False,
) -> None:
    check_output(output or "yaml", "yaml")
    if output and not dry_run:
        raise UsageError("--output needs --dry-run")
    if kv_in_memory and kv_store is not None:
        raise UsageError("--kv-in-memory cannot be combined with --kv-store")
    if mounts and not image:
        raise UsageError("--mount needs --image")
    seconds = parse_duration(timeout, "--timeout")
    words = list(words or ())
    reasons = list(reasons or ())
    if _LAUNCHER in reasons:  # SGLang's whole command line was pasted
        reasons.remove(_LAUNCHER)
        words[1:1] = ["-m", _LAUNCHER]
    reason = reasons[-1] if reasons else ""
    names_pool = bool(words) and words[0].startswith("pool/") and not os.path.isdir(words[0])
    pool_name = words.pop(0).removeprefix("pool/") if names_pool else ""
    if unset and not pool_name:
        raise UsageError("--unset needs pool/NAME in place of the model", hint="infctl get pools")
    if name and pool_name:
        raise UsageError("--name cannot be combined with pool/NAME")
    arguments = read_arguments(words, spans_hosts=True)
    notes = check_flags(arguments)
    options = DeployOptions(
        name=name,
        replicas=replicas,
        minimum=minimum,
        maximum=maximum,
        idle_seconds=parse_duration(idle, "--idle") if idle else None,
        min_stay_seconds=parse_duration(min_stay, "--min-stay") if min_stay else None,
        engine=parse_engine(engine) if engine else None,
        python=python,
        image=image,
        mounts=mounts or (),
        selector=labels_of(labels) if labels else {},
        gpus=gpus.split(",") if gpus else (),
        kv_store=kv_store,
        kv_in_memory=kv_in_memory,
        warm_up=warm_up,
        standby=standby,
        pool=pool_name,
        unset=unset or (),
    )
    cluster_target = cluster_flags.resolve()

    async def run() -> None:
        async with open_cluster(cluster_target) as (store, keys):
            snapshot = await read_prefixes(store, keys, ("nodes", "pools", "groups"))
            controls = list_controls(await list_identities(store, keys))
            deployment = Deployment(arguments, options, snapshot, has_control_hosts=bool(controls))
            specs = specs_of([deployment.document])
            for note in (*notes, *deployment.notes):
                io.err(io.printable(f"note: {note}"))
            warn_downtime(await forecast_apply(store, keys, specs))
            if dry_run:
                return print_yaml(deployment.document)
            flags = ConfirmFlags(reason, yes)
            confirm_change("Deploy it?", Risk.LOW, cluster_target.cluster, flags, cluster_target, ask_reason=False)
            based_on = snapshot.pool_revisions.get(pool_name)
            (applied,) = [result async for result in apply_specs(store, keys, specs, reason=reason, based_on=based_on)]
        io.out(io.printable(f"{applied.address} {applied.outcome}{format_changes(applied)}"))
        io.flush()
        async with open_pool(applied.address, "text", cluster_flags) as pool:
            retry = resume(pool.snapshot, pool.name)
            if applied.outcome is ApplyOutcome.UNCHANGED and retry.event == "rollout.retried":
                pool.announce(retry)
                await pool.write(retry, reason)  # the cause of its failure may have been fixed
            if wait:
                await pool.follow(seconds)
                await _announce(pool)

    run_async(run())


async def _announce(pool: PoolSession) -> None:
    snapshot = await read_prefixes(pool.store, pool.keys, ("endpoints", "gateways"))
    if not (gateways := serving_gateways(snapshot)):
        return io.err("note: no gateway is running, so no client can reach it yet")
    url = gateways[0].url
    tasks = (task_of(endpoint.role) for endpoint in snapshot.endpoints.values() if endpoint.pool == pool.name)
    ca = pool.place.tls.ca if pool.place.tls else None
    needs_key = await asks_for_key(pool.place, url)
    if named_url := find_named_url(gateways[0]):  # the company's certificate
        url, ca = named_url, None
    print_first_request(pool.pool.model, url, next(tasks, ""), needs_key=needs_key, ca=ca)
