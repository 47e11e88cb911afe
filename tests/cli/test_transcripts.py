"""Golden transcripts of every command on a running cluster, with and without a terminal.

IDs, times, sizes and ports are masked. INFCTL_UPDATE_GOLDEN=1 regenerates the files.
"""

import asyncio
import os
import re
import shlex
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio

from infctl.cli.tree import LazyGroup
from infctl.store.records.cluster import GroupStatus
from infctl.store.records.gateways import GatewayRecord
from tests.cli.command_tree import all_commands
from tests.cli.shell import CommandOutput, Shell
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.lenient_timers import lenient_timers

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

FOLDER = Path(__file__).parent / "golden" / "verbs"
SIM = ("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1")
SPARE = """\
{apiVersion: infctl/v1, kind: Group, metadata: {name: spare}, spec: {pool: tiny, node: n9, engine: sim,
 modelPath: /m, maxRunning: 4, maxQueued: 4}}
"""
# Each verb's session, in this order. `!`: on a terminal, and what follows `<` is typed there. {s} is a running stream.
SESSIONS: dict[str, str] = {
    # how quickly the stream began is known for a minute
    "top": """
        top groups
        ! top groups
        top streams""",
    "dashboard": """
        dashboard --once --view load
        ! dashboard --once --view load""",
    "get": """
        get groups
        ! get groups
        get groups,pools -o name
        get nodes -l rack=r7 -o name
        get groups -l rack=r7
        get group/c
        ! get gruops""",
    "describe": """
        describe pool/tiny
        ! describe pool/tiny
        describe group/c""",
    "explain": """
        explain endpoint/a
        ! explain endpoint/a
        explain pool/tiny""",
    "plan": """
        plan --lose group/a
        ! plan --lose group/c
        plan --lose rack=r9
        plan --within never""",
    "slo": """
        slo
        ! slo
        slo -o csv""",
    "usage": """
        usage --since 2020-01-01 --until 2020-02-01
        ! usage --since 2020-01-01 --until 2020-02-01 --by day,key -o csv
        usage --since 2020-01-01T10:05Z --until 2020-01-01T10:10Z
        usage --by team
        usage --since tuesday""",
    "logs": """
        logs group/a -n 1
        ! logs group/a -n 1
        logs group/c""",
    "events": """
        events --for policy/default
        ! events --for node/n2
        events --audit --for group/a
        events --audit --fault f1""",
    "wait": """
        wait group/a --for=condition=Ready
        ! wait group/a --for=deleted --timeout 1s
        wait group/c""",
    "doctor": """
        doctor
        ! doctor""",
    "streams.ls": """
        streams ls
        ! streams ls --group a
        streams ls --state ended --client nobody
        streams ls --since 1h --client nobody
        streams ls --since 1h --node n1""",
    "streams.show": """
        streams show {s}
        ! streams show {s}
        streams show stream/r2""",
    "streams.tail": """
        streams tail stream/r2
        ! streams tail stream/r2""",
    "streams.export": """
        streams export {s} -f saved.json
        ! streams export {s} -f saved.json""",
    "streams.replay": """
        streams replay saved.json --on group/b
        ! streams replay nothing.json --on group/b""",
    "debug.bundle": """
        debug bundle -f bundle.tar.gz
        ! debug bundle -f bundle.tar.gz""",
    "apply": """
        apply -f spare.yaml --dry-run
        apply -f spare.yaml -m "for later"
        ! apply -f spare.yaml
        apply -f nothing.yaml""",
    "diff": """
        diff -f spare.yaml
        ! diff -f other.yaml""",
    "delete": """
        delete group/spare
        delete group/spare --yes
        delete group/a --confirm a
        ! delete group/spare < a
        ! delete group/spare < spare < too old
        delete pool/tiny --confirm tiny""",
    "scale": """
        scale pool/tiny --replicas 3
        ! scale pool/tiny""",
    "rollout.status": """
        rollout status pool/tiny
        ! rollout status pool/tinny""",
    "rollout.history": """
        rollout history pool/tiny
        ! rollout history tiny""",
    "rollout.pause": """
        rollout pause pool/tiny
        ! rollout pause group/a""",
    "rollout.resume": """
        rollout resume pool/tiny
        ! rollout resume pool/tiny -o xml""",
    "rollout.promote": """
        rollout promote pool/tiny
        ! rollout promote""",
    "rollout.undo": """
        rollout undo pool/tiny
        ! rollout undo pool/tiny --to-revision 0""",
    "rollout.restart": """
        rollout restart pool/tiny --outdated
        ! rollout restart pool/tinny""",
    "controller.pause": """
        controller pause -m switches
        ! controller pause < ENTER""",
    "controller.status": """
        controller status -o xml
        ! controller status -o xml""",
    "controller.resume": """
        controller resume
        ! controller resume < ENTER""",
    "policy.get": """
        policy get
        ! policy get""",
    "policy.edit": """
        policy edit
        ! policy edit""",
    "cordon": """
        cordon node/n1 -m fan
        ! cordon node/n1 < fan
        cordon node/n1 node/n2 -m fan
        cordon -l rack=r8
        cordon node/n1 -l rack=r7
        cordon node/n2""",
    "uncordon": """
        uncordon -l rack=r7
        ! uncordon node/n1 --after-check < ENTER
        uncordon group/a""",
    "migrate": """
        migrate {s} --to group/b
        migrate {s} --to group/b --yes
        ! migrate {s} --dry-run
        migrate""",
    "cancel": """
        cancel node/n1
        ! cancel {s} < n
        cancel {s} --yes -m runaway
        cancel {s} --yes""",
    "kv.status": """
        kv status
        ! kv status pool/tinny""",
    "kv.verify": """
        kv verify tiny
        ! kv verify -o xml""",
    "kv.gc": """
        kv gc --all
        kv gc tiny --launch a
        ! kv gc tiny --all --path /nonexistent < y""",
    "models.fetch": """
        models fetch /models/llama
        ! models fetch acme/tiny --node n9""",
    "models.prune": """
        models prune --dry-run
        ! models prune -l rack=r9""",
    "deploy": """
        deploy acme/coder --engine sim --api-key KEY
        deploy acme/coder --engine sim --idle 5m
        ! deploy acme/tiny --engine sim""",
    "tools.ls": """
        tools ls
        ! tools ls --state lost""",
    "tools.show": """
        tools show call_r2alfaiomiukdi3rmgjywalhsha_0
        ! tools show functions.pay:0""",
    "tools.resolve": """
        tools resolve call_r2alfaiomiukdi3rmgjywalhsha_0 --succeeded --result paid
        ! tools resolve call_r2alfaiomiukdi3rmgjywalhsha_0""",
    "drain": """
        drain group/b
        drain group/a group/b --dry-run
        drain group/b --yes -m upgrade
        drain group/b group/a --yes --allow-below-min
        ! drain group/b < n
        drain group/c --yes""",
    "undrain": """
        undrain group/b
        undrain group/a
        ! undrain group/b < ENTER
        wait group/b
        wait group/a""",
    "bump": """
        bump group/a
        ! bump group/a < n
        bump group/a --fence-only --yes --detach
        wait group/a""",
    "restart": """
        restart group/b
        ! restart group/b --now < n
        restart group/b --now --yes --detach""",
    "gpu.ls": """
        gpu ls
        ! gpu ls --node n2""",
    "gpu.show": """
        gpu show n1/0
        ! gpu show n1/0""",
    "gpu.events": """
        gpu events n1/0
        ! gpu events n1/0""",
    "gpu.clear": """
        gpu clear n1/0 -m reseated
        ! gpu clear n1/0""",
    "incident.ls": """
        incident ls
        ! incident ls""",
    "incident.show": """
        incident show n1-f12
        ! incident show n1-f12""",
    "incident.export": """
        incident export n1-f12
        ! incident export n1-f12""",
    "xid.explain": """
        xid explain 79
        ! xid explain 79
        xid explain 9999""",
    "xid.parse": """
        xid parse kernel.log
        ! xid parse kernel.log""",
    "auth.init": """
        auth init
        ! auth init < n""",
    "auth.certs": """
        auth certs
        ! auth certs --daemon gpu-1""",
    "auth.key.new": """
        auth key new amy --keys-file keys.yaml
        ! auth key new amy --keys-file keys.yaml""",
    "auth.key.ls": "auth key ls -o json",
    "auth.key.set": """
        auth key set amy --set concurrent=8
        auth key set amy --set concurent=8""",
    "auth.key.revoke": "auth key revoke 3f2a",
    "login": """
        login
        ! login infctl-admin-cut""",
    "cluster.status": "cluster status -o xml",
    "cluster.token.new": """
        cluster token new worker
        ! cluster token new operator""",
    "cluster.token.ls": "cluster token ls -o json",
    "cluster.token.revoke": "cluster token revoke 3f2a",
    "cluster.config.show": "cluster config show",
    "cluster.config.diff": "cluster config diff",
    "cluster.config.set": """
        cluster config set gateway.worker=2
        cluster config set node.hub.tokenFile=secret""",
    "cluster.config.unset": "cluster config unset gateway.listen",
    # These would change this machine, so only tests/root runs them.
    "cluster.init": "cluster init --dry-run --address 0.0.0.0",
    "cluster.join": "cluster join",
    "cluster.restore": "cluster restore a b",
    "cluster.snapshot": "cluster snapshot now",
    "cluster.leave": "cluster leave now",
    "cluster.upgrade": "cluster upgrade now",
    "cluster.agent": "cluster agent now",
    "config.get-contexts": """
        config get-contexts
        ! config get-contexts""",
    "config.current-context": """
        config current-context
        ! config current-context""",
    "config.use-context": """
        config use-context prod
        ! config use-context prod""",
    "config.view": """
        config view
        ! config view""",
    "dev.status": """
        dev status
        ! dev status""",
    "dev.down": """
        dev down
        ! dev down""",
    "dev.up": """
        dev up --engine abacus
        ! dev up --etcd 2""",
    "serve": """
        serve
        ! serve some/model --engine abacus""",
    "chat": """
        chat --max-tokens 0
        ! chat --max-tokens 0""",
    "demo": """
        demo --fault flood
        ! demo --engine abacus""",
    "drill.ls": """
        drill ls
        ! drill ls -o xml""",
    "drill.run": """
        drill run kill-rank
        drill run flood
        ! drill run""",
    "drill.check": """
        drill check --yes -f .
        ! drill check -f .""",
    "drill.report": """
        drill report
        ! drill report kill-rank""",
    "drill.abort": """
        drill abort
        ! drill abort""",
    "node.doctor": """
        node doctor -o xml
        ! node doctor -o xml""",
    "completion": """
        completion tcsh
        ! completion tcsh""",
    "version": """
        version
        ! version --short""",
    "help": """
        help exit-codes
        ! help changes
        help exit-code""",
}


async def test_every_command_has_a_session() -> None:
    commands = {".".join(words) for words, command, _ in all_commands() if not isinstance(command, LazyGroup)}
    assert SESSIONS.keys() ^ commands == set()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, tp=1, sim=SIM, **lenient_timers(folder, labels={"rack": "r7"})) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stream(cluster: Cluster) -> AsyncIterator[str]:
    """One that runs on group a and lasts until it is cancelled, however slow the commands before are."""
    client = Seen()
    request = asyncio.create_task(watch(cluster.url, body(tokens=20_000), client, "a", timeout=500))

    async def has_latency() -> bool:
        gateway = await cluster.read_record(cluster.keys.gateway("gw1"), GatewayRecord)
        loads = gateway.launches.values() if gateway is not None else ()
        return request.done() or (len(client.ids) >= 100 and any(load.itl_ms is not None for load in loads))

    await until(has_latency, 60, "a stream runs, and its gateway has said how quickly", every=0.2)
    yield f"stream/{client.stream}"
    request.cancel()
    with suppress(asyncio.CancelledError):
        await request


@pytest.fixture(scope="module")
def shell(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Shell:
    folder = tmp_path_factory.mktemp("shell")
    (folder / "spare.yaml").write_text(SPARE)
    (folder / "other.yaml").write_text(SPARE.replace("maxRunning: 4", "maxRunning: 8"))
    (folder / "kernel.log").write_text("NVRM: Xid (PCI:0000:18:00): 79, pid=1, GPU has fallen off the bus.\n")
    inherited = ("INFCTL_ENDPOINTS", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "HOME", "PATH")
    noon = f"UTC{time.gmtime().tm_hour - 12:+d}"  # after midnight, earlier events would be shown with their date
    env = {name: cluster.env[name] for name in inherited} | {"TZ": noon, "TERM": "xterm", "EDITOR": "true"}
    return Shell(folder, env)


_MASKS = tuple(
    (re.compile(pattern, re.MULTILINE), mask)
    for pattern, mask in (
        (r"\x1b\[([0-9;]*)m", r"<\1>"),
        (r"sk-infctl-\S+", "SECRET"),
        (r"/[\w./-]*/(?=[\w.-]+)", "…/"),
        (r"127\.0\.0\.1:\d+", "HOST:PORT"),
        (r"\br[a-z2-7]{26}\b", "STREAM"),
        (r"\b[ab]-[a-z2-7]{8}\b", "LAUNCH"),
        (r"\bi[a-z2-7]{15,}\b", "INTENT"),
        (r"\b[\w.-]+@[\w.-]+", "WHO"),
        (r"\d{4}-\d\d-\d\d", "DAY"),
        (r"\b\d\d:\d\d:\d\d([.,]\d+)?\b", "TIME"),
        (r"\b\d+(\.\d+)? ?(ms|s|m|h|d)(\d+[smh])?\b", "AGE"),
        (r"\b[\d.]+KiB\b", "SIZE"),
        # what infctl doctor finds of this machine, and of its etcd
        (r"^(\w+ +|  )(etcd|etcd version|compaction|clocks|leases|faults)(  |: ).*\n", ""),
        (r", \d+ warn, \d+ ok", ""),
        (r"\b[0-9a-f]{9,}\b", "DIGEST"),
        (r"\b\d{3,}\b|\b\d+\.\d+\b|\b\d+(?= ([a-z]+ )?tokens|%)", "N"),
        (r"agreed by [ab] and [ab]", "agreed by both"),
        (r"(?<=\S) {2,}", "  "),
        (r"(?<=/N  )0\b", "N"),
        (r"(?<=  N  )\d+(?=  \d  continuable)", "N"),  # tokens when its record was sent
        (r"\b(no|\d+) streams?(?= in flight|; waits|$)", "N streams"),  # as its gateway said a moment ago
        (r"^TIME (group|node)/.*\n", ""),  # how far it was at some moment
        (r"(^  TIME  AGE ago .*\n)+", "  …\n"),
        (r" +$", ""),
        (r"\n{3,}", "\n\n"),
    )
)


def mask_volatile(text: str) -> str:
    """The text without what is otherwise at another time or on another machine."""
    for pattern, mask in _MASKS:
        text = pattern.sub(mask, text)
    return text


def format_step(step: str, output: CommandOutput) -> str:
    """Talk is marked with `!`; on a terminal nobody can tell."""
    stderr = "".join(f"! {line}\n" for line in mask_volatile(output.err).splitlines())
    return f"$ infctl {step}\n{mask_volatile(output.out)}{stderr}[{output.code}]\n"


async def wait_for_ready_status(cluster: Cluster, group: str) -> None:
    """A restart ends when the group serves, and its daemon writes the status just after that."""

    async def is_ready() -> bool:
        return (await cluster.read_record(cluster.keys.group_status(group), GroupStatus)).phase == "ready"

    await until(is_ready, 30, f"the status of group/{group} is ready")


@pytest.mark.parametrize("verb", SESSIONS)
async def test_transcript(cluster: Cluster, shell: Shell, stream: str, verb: str) -> None:
    lines = []
    for step in SESSIONS[verb].strip().splitlines():
        line, *typed = step.strip().removeprefix("! ").split(" < ")
        words = shlex.split(line.replace("{s}", stream))
        if step.strip().startswith("! "):
            answers = "".join(f"{answer.replace('ENTER', '')}\n" for answer in typed)
            output = await asyncio.to_thread(shell.on_terminal, *words, typed=answers)
            lines.append(format_step(" < ".join([f"{line}  # on a terminal", *typed]), output))
        else:
            lines.append(format_step(line, await asyncio.to_thread(shell.run, *words)))
        if line == "restart group/b":
            await wait_for_ready_status(cluster, "b")
    text = "\n".join(lines)
    path = FOLDER / f"{verb}.txt"
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(text)
    assert text == path.read_text()
