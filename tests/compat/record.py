"""Rewrites a release's fixtures by running it from git history: `python -m tests.compat.record VERSION`.

Fixtures are evidence of what the release did. Run this to record more of it, never to make a test pass.
"""

import asyncio
import contextlib
import getpass
import json
import re
import shutil
import socket
import sys
import tempfile
from pathlib import Path

from tests.compat import chat
from tests.compat.exchanges import exchanges
from tests.compat.release import BOOT, PREFIX, RELEASES, REQUEST, ROOT, describe, python, running
from tests.support.clients.stream_client import PATIENCE, until, watch

STEPS = 40  # of each state machine


def one_per_line(mapping, depth):
    if not depth:
        return json.dumps(mapping)
    return "{\n" + ",\n".join(f"{json.dumps(k)}: {one_per_line(v, depth - 1)}" for k, v in mapping.items()) + "\n}"


async def run_cluster(release, folder, code):
    """Take a cluster of the release through a crash, a drain and a gateway's death. Return what it wrote, by name."""
    async with running(folder, code) as cluster:
        cluster.env["INFCTL_RECORD"] = str(folder / "record")
        await cluster.start_node()
        await cluster.start_gateway()
        await cluster.apply("a", "b", engine_args=chat.ENGINE_ARGS if release.agent_apis else ())
        crashed = await cluster.launch("b")
        http = await exchanges(cluster, release)
        cluster.kill_rank("b")
        await cluster.launch("b", other_than=crashed)
        for argv in (["drain", "group/b", "--yes"], ["dashboard", "--once", "--record", folder / "dashboard.jsonl"]):
            code, output = await cluster.cli(*argv)
            assert code == 0, output
        reference = await watch(cluster.urls["gateway"], REQUEST, headers={"x-infctl-resume": "on"})
        code, output = await cluster.cli("streams", "export", reference.stream, "-f", folder / "export.json")
        assert code == 0, output
        await until(lambda: list(folder.glob("gateway/*.json")), PATIENCE, "a routing snapshot")
        async with chat.interrupted(cluster) if release.agent_apis else contextlib.nullcontext() as transcript:
            seen = await cluster.interrupted_stream()
        await cluster.stop("node", kill=True)
        records = {kv.key.removeprefix(PREFIX): kv.value for kv in (await cluster.store.range(PREFIX)).kvs}

    interrupted = f"{seen.stream}|{transcript['id']}" if transcript else seen.stream
    unrelated_keys = re.compile(f"peer-key|(streams|prompts|tokens)/(?!{interrupted})")
    stream = {"id": seen.stream, "last_event_id": seen.mark, "seen": seen.ids, "text": seen.text, "all": reference.ids}
    files = [
        *folder.glob("node/**/*.json"),
        *folder.glob("gateway/*.json"),
        folder / "dashboard.jsonl",
        folder / "export.json",
    ]
    return http, {
        "etcd.json": one_per_line(
            {key: json.loads(value) for key, value in records.items() if not unrelated_keys.match(key)}, 1
        ),
        "stream.json": one_per_line(stream, 1),
        **({"chat.json": one_per_line(transcript, 1)} if transcript else {}),
        "decisions.jsonl": "".join(first_steps(folder / "record")),
        **{str(file.relative_to(folder)): file.read_text() for file in files},
    }


def first_steps(folder):
    """Yield the first steps of each group's machines, and of one request."""
    steps = {}
    for line in (line for file in sorted(folder.iterdir()) for line in file.read_text().splitlines(keepends=True)):
        step = json.loads(line)
        steps.setdefault((step["machine"], step["key"]), []).append(line)
    requests = [key for key in steps if key[0] == "request"]
    for key in sorted(steps.keys() - set(requests[1:]) - {("group", "a"), ("health", "b")}):
        yield from steps[key][:STEPS]


def anonymise(text, folder):
    """Replace what names this machine or a process on it. No boot has this id, so no daemon believes the pids."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    text = text.replace(str(folder), ROOT).replace(boot, BOOT).replace(sys.executable, "python")
    text = re.sub(r'("api_key": ?")[^"]+', r"\1engine-key", text)
    text = re.sub(r'("container": ?")[^"]+', r"\1", text)
    return text.replace(f"{getpass.getuser()}@{socket.gethostname()}", "operator@host")


def main(version):
    (release,) = (release for release in RELEASES if release.version == version)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        code = folder / "release"
        assert release.export(code), f"git does not have {release.commit}"
        http, files = asyncio.run(run_cluster(release, folder, code))
        drill = ("drill", "run", "kill-rank", "--fresh", "--untimed")
        python(code, folder / "home", "-m", "infctl.cli.entry", *drill)
        files |= {f"drills/{file.name}": file.read_text() for file in folder.glob("home/**/drills/*.json")}
        files["interface.json"] = one_per_line(describe(code, folder / "home"), 2)
        files["http.json"] = one_per_line(http, 1)
    shutil.rmtree(release.fixtures, ignore_errors=True)
    for name, text in files.items():
        (release.fixtures / name).parent.mkdir(parents=True, exist_ok=True)
        (release.fixtures / name).write_text(anonymise(text, folder).rstrip("\n") + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
