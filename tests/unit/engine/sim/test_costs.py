"""What the simulator's work costs: the host tier, prefill at depth and the KV store. The clock is the test's own."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from infctl_daemon.engine.sim.argv import parse
from infctl_daemon.engine.sim.ipc import pack_ids
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.sim.ranks import kv_store
from infctl_daemon.engine.sim.ranks.kv_events import KvEvents
from infctl_daemon.engine.sim.ranks.scheduler import Scheduler
from infctl_engine.kv_blocks import SEAL_BYTES
from infctl_engine.kv_sweep import Order, sweep
from tests.unit.engine.sim.generation_parameters import PARAMS

TOKENS = 640
A, B, C = ([token] * (TOKENS + 1) for token in (21, 22, 23))  # the last token is always computed
KV_BYTES = TOKENS * 37_000
HOST_TIER = ("--enable-hierarchical-cache", "--max-total-tokens=642")  # the device holds one prompt and its answer


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    write_model(folder := tmp_path_factory.mktemp("model"))
    return folder


@pytest.fixture
def run(model, monkeypatch):
    """Return a function that gives a new engine rounds of prompts, and lists the answers in the order of their ends."""

    def run(flags, *rounds):
        waiting = list(rounds)
        inbox, answers = [], []
        now = began = sent = 0

        def poll(seconds):
            nonlocal now, began, sent
            if len(answers) == sent and seconds:
                prompts = waiting.pop(0) if waiting else []
                params = PARAMS | {"max_new": 1, "dp_rank": 0}
                inbox.extend([("add", "r", pack_ids(prompt), params) for prompt in prompts] or [("leave",)])
                began = now
                sent += len(prompts)
            if inbox:
                return inbox.pop(0)
            now += max(0, seconds)
            return None

        def send(updates):
            for _, ids, _, (_, cached, _, tiers), *_ in updates:
                answers.append(SimpleNamespace(ids=ids, cached=cached, tiers=tiers, seconds=now - began))

        common = ["--model", str(model), "--sim-first-token-seconds=0", "--sim-kv-bytes-per-token=37000"]
        with monkeypatch.context() as patch, ThreadPoolExecutor(1) as writer:
            patch.setattr(time, "monotonic", lambda: now)
            patch.setattr(kv_store, "ThreadPoolExecutor", lambda _: writer)
            Scheduler(parse([*common, *flags]), Mock(), Mock(poll=poll), Mock(send=send, behind=False), Mock()).run()
        return answers

    return run


@pytest.fixture
def store(tmp_path, monkeypatch):
    """Return the flags for a store in `tmp_path` that has room for 25 blocks."""
    monkeypatch.delenv("TMPDIR", raising=False)
    settings = {"folder": str(tmp_path), "identity": "a" * 32, "launch": "a-1", "size": 60_000_000, "timeout": 20}
    return "--enable-hierarchical-cache", "--hicache-storage-backend-extra-config", json.dumps({"infctl": settings})


@pytest.mark.parametrize("chunk", [-1, 8192])
def test_prefill_slows_with_depth(run, chunk):
    flags = "--sim-prefill-depth-factor=5", "--sim-prefill-rate=1000", f"--chunked-prefill-size={chunk}"
    cold, warm = run(flags, [[21] * 120_000], [[21] * 120_000])
    assert (cold.seconds, warm.seconds) == pytest.approx((3 * 120, 0.005), rel=1e-4)


def test_evicted_prefix_is_copied_back_from_the_host(run):
    cold, _, copied, warm = run((*HOST_TIER, "--tp=2"), [A], [B], [A], [A])
    assert (copied.tiers, warm.tiers) == ({"device": 0, "host": TOKENS}, {"device": TOKENS, "host": 0})
    assert copied.seconds == pytest.approx(KV_BYTES / 2 / 50e9)
    assert copied.ids == cold.ids


@pytest.mark.parametrize(
    ("size", "cached"), [("--hicache-ratio=2", 0), ("--hicache-ratio=3", TOKENS), ("--hicache-size=1", TOKENS)]
)
def test_host_tier_is_finite_and_includes_the_device(run, size, cached):
    assert run((*HOST_TIER, size), [A], [B], [C], [A])[-1].cached == cached


def test_tier_that_is_written_back_adds_to_the_device(run):
    assert run((*HOST_TIER, "--hicache-write-policy=write_back"), [A], [B], [C], [A])[-1].cached == TOKENS


def test_buffer_keeps_nothing_and_limits_a_load(run, store):
    run(store, [A])
    buffer = (*store, *HOST_TIER, "--hicache-host-memory-mode=buffer_only", "--hicache-ratio=0.6")
    evicted = run(buffer, [A], [B], [A])[-1]
    assert (evicted.tiers["host"], evicted.tiers["storage"]) == (0, 5 * 64)


def test_events_name_the_tier(run, monkeypatch):
    pages = {"GPU": set(), "CPU_PINNED": set()}
    monkeypatch.setattr(KvEvents, "stored", lambda _, medium, keys, *rest: pages[medium].update(keys))
    monkeypatch.setattr(KvEvents, "removed", lambda _, medium, keys: pages[medium].difference_update(keys))
    run(HOST_TIER, [A], [B], [C], [B])
    assert pages["GPU"] < pages["CPU_PINNED"]
    assert [len(keys) for keys in pages.values()] == [642, 2 * 642]


def test_sparse_blocks_fill_the_store_and_pass_verification(run, store, tmp_path):
    run(store, [A], [B], [C])
    report = sweep(Order(str(tmp_path), verify=True))
    assert (report["bytes"], report["corrupt"]) == (25 * (64 * 37_000 + SEAL_BYTES), [])
    assert sum(block.stat().st_blocks * 512 for block in tmp_path.rglob("*.kv")) < report["bytes"] / 10


def test_loads_take_turns_and_hold_up_nobody_else(run, store):
    computed = run(store, [A, B])
    bystander, *loaded = run((*store, f"--sim-store-read-rate={KV_BYTES}"), [A, B, [24]])
    assert [answer.seconds for answer in (bystander, *loaded)] == pytest.approx([0, 1, 2], abs=0.01)
    assert [answer.ids for answer in loaded] == [answer.ids for answer in computed]
    assert loaded[0].tiers == {"device": 0, "host": 0, "storage": TOKENS, "storage_backend": "Backend"}


def test_store_that_is_slower_than_prefill_is_given_up(run, store):
    run(store, [A, B])
    _, slow, skipped = run((*store, f"--sim-store-read-rate={KV_BYTES / 20}"), [[24] * 256], [A], [B])
    assert (slow.cached, skipped.cached) == (3 * 64, 0)  # 2 s a block, and 5 s of slack


def test_damaged_sparse_block_is_a_miss(run, store, tmp_path):
    (right,) = run(store, [A])
    with next(tmp_path.rglob("*.kv")).open("r+b") as block:
        block.seek(64 * 37_000 - 8)
        block.write(b"damaged!")
    (again,) = run(store, [A])
    assert again.ids == right.ids and again.cached < TOKENS
