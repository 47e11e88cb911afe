"""Run the whole cluster in virtual time: through random faults, or through a scenario beside the control."""

import argparse
import asyncio
import contextlib
import fcntl
import hashlib
import io
import json
import os
import random
import shutil
import signal
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from infctl.config.context import cache_home
from tests.simulation import random_faults
from tests.simulation.fleets import Infctl
from tests.simulation.scenario import find_differences, run_scenario, simulate_control, simulate_scenario
from tests.simulation.scenarios import SCENARIOS
from tests.simulation.system import kernel
from tests.simulation.system.boot import SimulationFailed, simulate
from tests.soak.run import run_soak
from tests.support.processes import preload

# What the daemons did, without each step of a launch.
_TIMELINE_EVENTS = ("launch.claimed", "launch.failed", "endpoint.", "group.", "pool.", "worker.", "stream.poison")


@contextlib.contextmanager
def use_folder(name: str) -> Iterator[Path]:
    """Paths decide ports and hashes, so a run has the same folder each time. Wait if another one is using it."""
    folder = cache_home() / "simulation" / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        yield folder


def fix_hash_seed() -> None:
    """Start this program again if Python's hashes are random, because they order the sets of strings."""
    if sys.flags.hash_randomization:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})


def _run_random_faults(folder: Path, seed: int) -> tuple[list[str], str]:
    report = asyncio.run(run_soak(folder, random_faults.SimulatedSoak(seed)))
    random_faults.digest.update(f"{kernel.now} {kernel.switches}".encode())
    return report.problems, random_faults.digest.hexdigest()[:16]


def _read_timeline(folder: Path) -> list[str]:
    """Merge the faults and problems with the daemons' events, by the clock of whoever logged them."""
    lines = [line for line in (folder / "soak.log").read_text().splitlines() if line[2:3] == ":"]
    lines = [f"{line[:8]} {line[17:]}" for line in lines if line[17:].startswith(("begin", "end", "PROBLEM"))]
    for path in sorted(folder.glob("logs/*.log")):
        for line in path.read_text().splitlines():
            entry = json.loads(line) if line.startswith('{"') else {}
            if entry.get("event", "").startswith(_TIMELINE_EVENTS):
                details = " ".join(str(entry[name]) for name in ("event", "launch", "message", "why") if name in entry)
                lines.append(f"{entry['logged_at'][11:19]}     {path.stem}: {details}")
    return sorted(lines, key=lambda line: line[:8])


def run_seed(seed: int, *, is_quiet: bool = False) -> tuple[bool, str]:
    """Return whether the run has passed, and its digest. A quiet run keeps its logs only if it fails."""
    with use_folder(str(seed)) as folder:
        try:
            with contextlib.redirect_stdout(io.StringIO() if is_quiet else sys.stdout):
                problems, digest = simulate(partial(_run_random_faults, folder, seed), seed)
        except SimulationFailed as error:
            print(error)
            problems, digest = [str(error)], "none"
        if problems:
            print("timeline:", *_read_timeline(folder), f"logs are in {folder}", sep="\n")
            print(f"repeat it with: make simulate ARGS='--seed {seed}'")
        elif is_quiet:
            shutil.rmtree(folder)
    print(f"seed {seed} {'FAILED' if problems else 'passed'}, digest {digest}", flush=True)
    return not problems, digest


def _run_seeds(seeds: range) -> bool:
    results = {seed: run_seed(seed, is_quiet=True) for seed in seeds}
    failed = [seed for seed, (has_passed, _) in results.items() if not has_passed]
    digest = hashlib.sha256(repr(results).encode()).hexdigest()[:16]
    print(f"{len(seeds)} seeds, failed: {' '.join(map(str, failed)) or 'none'}, digest {digest}")
    return not failed


def _compare_with_control(name: str, seed: int) -> bool:
    with use_folder(name) as folder:
        print(f"make simulate ARGS='--scenario {name} --seed {seed}'; logs are in {folder}")
        scenario = SCENARIOS[name]
        infctl = simulate_scenario(scenario, Infctl, folder, seed)
        control = simulate_control(scenario, folder, seed)
    print(f"infctl:  {infctl}\ncontrol: {control}", flush=True)
    return not infctl.problems


def _compare_with_real_processes(name: str, seed: int) -> bool:
    with use_folder(name) as folder:
        print(f"make simulate ARGS='--scenario {name} --seed {seed} --real'; logs are in {folder}")
        simulated = simulate_scenario(SCENARIOS[name], Infctl, folder, seed)
        print(f"simulated: {simulated}", flush=True)
        preload.install()
        real = asyncio.run(run_scenario(SCENARIOS[name], Infctl, folder / "real"))
    differences = find_differences(simulated, real)
    print(f"real:      {real}\ndifferences: {'; '.join(differences) or 'none'}", flush=True)
    return not differences


def main() -> int:
    parser = argparse.ArgumentParser(prog="make simulate", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a random one")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--seeds", type=int, metavar="K", help="run so many seeds, from --seed on")
    choice.add_argument("--scenario", nargs="+", choices=list(SCENARIOS), metavar="NAME", help=", ".join(SCENARIOS))
    parser.add_argument("--real", action="store_true", help="compare a scenario with real processes, not the control")
    args = parser.parse_args()
    if args.real and not (args.scenario and all(SCENARIOS[name].can_be_real for name in args.scenario)):
        names = [name for name, scenario in SCENARIOS.items() if scenario.can_be_real]
        parser.error(f"--real needs a --scenario out of: {', '.join(names)}")
    if args.seeds is not None and args.seeds < 1:
        parser.error("--seeds must be positive")
    fix_hash_seed()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cleans up
    try:
        if args.scenario:
            compare = _compare_with_real_processes if args.real else _compare_with_control
            results = [compare(name, args.seed) for name in args.scenario]
            return int(not all(results))
        if args.seeds:
            return int(not _run_seeds(range(args.seed, args.seed + args.seeds)))
        return int(not run_seed(args.seed)[0])
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
