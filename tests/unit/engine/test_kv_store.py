"""The KV store without an engine: what a rank can read after each kind of fault, and what a sweep deletes."""

import itertools
import multiprocessing
import os
import shutil
import signal
import struct
import tempfile
import threading
import time
import zlib
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from infctl.adapters.kv_folder import KvFolderUnusable
from infctl.adapters.kv_folder import sweep as sweep_in_child
from infctl.store.records.cluster import GroupSpec, Host, NodeLease, PoolSpec, RoleSpec
from infctl.store.records.kv_store import KvStore
from infctl.store.spec_hash import launch_hash, template_hash
from infctl_daemon.engine import kv_store
from infctl_daemon.engine.version import Build
from infctl_daemon.node.launch.kv_store import choose_cache_args
from infctl_engine import host_memory, kv_blocks, kv_tier
from infctl_engine.cost_curve import CostCurve
from infctl_engine.kv_sweep import Order, sweep
from infctl_engine.kv_tier import Settings, Tier

IDENTITY = "a" * 32
SIZE = 1000
TOKENS = 64
FILE = SIZE + kv_blocks.SEAL_BYTES
KEYS = ["k0", "k1", "k2", "k3"]
SPEC = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "kv").mkdir(mode=0o700)
    return tmp_path / "kv"


def rank(folder, launch="a-aaaaaaaa", *, identity=IDENTITY, size=2**20, timeout=60.0, rate=0.0):
    prefill_cost = CostCurve()
    prefill_cost.add(rate, depth=0, seconds=1)
    return Tier(Settings(str(folder), identity, launch, size, timeout), prefill_cost)


def kv_of(key):
    return key.encode().ljust(SIZE, b".")


def save(tier, keys=KEYS, after=None):
    return tier.save(keys, after, TOKENS, lambda index: memoryview(kv_of(keys[index])))


def load(tier, keys=KEYS):
    """Return how many blocks were loaded; each must be the right one."""
    loaded = []
    count = tier.load(keys, SIZE, TOKENS, lambda index, data: loaded.append((index, bytes(data))))
    assert loaded == list(enumerate(map(kv_of, keys[:count])))
    return count


def copy_of(folder, key):
    (copy,) = kv_blocks.copies(kv_blocks.record_of(folder, IDENTITY, kv_blocks.name_of(IDENTITY, key)))
    return copy


def set_last_use(folder, seconds_ago, *keys):
    for key in keys:
        os.utime(copy_of(folder, key), (time.time() - seconds_ago,) * 2)


def test_blocks_are_shared_by_identity(folder):
    assert save(rank(folder)) == 4
    reader = rank(folder, "b-bbbbbbbb")
    assert reader.present(["k0", "new", "k2"]) == [True, False, False]
    assert (load(reader), reader.counts["reused"]) == (4, 4 * TOKENS)
    assert (save(reader), reader.counts["written"]) == (4, 0)
    assert load(rank(folder, identity="b" * 32)) == 0
    assert not any(path.stat().st_mode & 0o077 for path in folder.rglob("*"))


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda copy, other: flip(copy, 500), "corrupt"),
        (lambda copy, other: flip(copy, -1), "corrupt"),
        (lambda copy, other: os.truncate(copy, FILE - 1), "corrupt"),
        (lambda copy, other: os.truncate(copy, 0), "corrupt"),
        (lambda copy, other: shutil.copy(other, copy), "stale"),
        (lambda copy, other: copy.unlink(), ""),
    ],
)
def test_a_damaged_block_is_a_miss_and_is_written_again(folder, damage, reason):
    save(tier := rank(folder))
    damage(copy_of(folder, "k2"), copy_of(folder, "k1"))
    assert len(sweep(Order(str(folder), verify=True))["corrupt"]) == bool(reason)
    assert load(tier) == 2
    assert (tier.counts[reason], tier.counts["recomputed"]) == (bool(reason), 2 * TOKENS)
    assert (save(tier), load(tier)) == (4, 4)


def test_blocks_of_release_0_2_are_read(folder):
    save(tier := rank(folder))
    copy = copy_of(folder, "k1")
    seal = struct.pack("<8s32sQI", b"infctlK1", copy.parent.name.encode(), SIZE, zlib.crc32(kv_of("k1")))
    assert copy.read_bytes() == kv_of("k1") + seal
    released = copy.rename(copy.with_name(f"a-aaaaaaaa.0123456789abcdef.{kv_blocks.NO_PARENT}.kv"))
    assert load(tier) == 4
    flip(released, 500)
    assert load(tier) == 1


def test_new_blocks_are_read_without_crc(folder, monkeypatch):
    save(tier := rank(folder))
    monkeypatch.delattr(kv_blocks, "zlib")
    assert load(tier) == 4


def test_buffer_is_not_refilled_while_in_use(folder):
    keys = [f"k{number}" for number in range(12)]
    save(tier := rank(folder), keys)
    pages = []

    def copy_slowly(index, data):
        time.sleep(0.01)
        pages.append(bytes(data))

    tier.load(keys, SIZE, TOKENS, copy_slowly)
    assert pages == [kv_of(key) for key in keys]


def _die_at(folder, owner, name):
    def die(*args):
        os.kill(os.getpid(), signal.SIGKILL)

    die.pack = die
    setattr(owner, name, die)
    save(rank(folder), ["k0"])


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("step", [(kv_blocks, "_SEAL"), (Path, "rename")], ids=["writing", "sealed"])
def test_a_killed_writer_leaves_nothing_readable_and_its_orphan_is_swept(folder, step):
    writer = multiprocessing.get_context("fork").Process(target=_die_at, args=(folder, *step))
    writer.start()
    writer.join(60)
    assert writer.exitcode == -signal.SIGKILL
    assert (rank(folder).present(["k0"]), load(rank(folder))) == ([False], 0)
    assert sweep(Order(str(folder), clean=True, launches={"a": "a-aaaaaaaa"}))["writing"] == 1
    assert sweep(Order(str(folder), clean=True, launches={"a": "a-bbbbbbbb"}))["removed"] == {"orphan": 1}
    assert not list(folder.rglob("*.kv"))


def test_a_late_delete_leaves_a_newer_block(folder):
    save(rank(folder))
    doomed = copy_of(folder, "k0")
    assert sweep(Order(str(folder), clean=True, drop=["a-aaaaaaaa"]))["removed"] == {"dropped": 4}
    save(rank(folder, "a-bbbbbbbb"))
    kv_blocks.remove(doomed)
    sweep(Order(str(folder), clean=True, drop=["a-aaaaaaaa"]))
    assert load(rank(folder)) == 4


@pytest.fixture
def hang(monkeypatch):
    """`hang(name)` makes that function of the format wait until the returned event is set."""
    released = threading.Event()

    def at(name):
        original = getattr(kv_blocks, name)
        monkeypatch.setattr(kv_blocks, name, lambda *args: released.wait(60) and original(*args))
        return released

    yield at
    released.set()


@pytest.mark.parametrize("step", ["check_private", "copies", "read"])
def test_hung_storage_costs_one_deadline(folder, hang, monkeypatch, step):
    monkeypatch.setattr(kv_tier, "PAUSE", 0.0)
    save(rank(folder))
    tier = rank(folder, timeout=0.2)
    released = hang(step)
    assert (load(tier), load(tier), any(tier.present(KEYS)), tier.counts["slow"]) == (0, 0, False, 1)
    released.set()
    deadline = time.monotonic() + 60
    while load(tier) < 4:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_write_that_ends_after_its_deadline_is_not_published(folder, hang):
    tier = rank(folder, timeout=0.02)
    released = hang("write")
    assert save(tier) == 0
    released.set()
    tier._writes._pool.shutdown()
    assert not list(folder.rglob("*.kv"))


@pytest.mark.parametrize(("rate", "loaded"), [(1e9, 1), (1.0, 4)])
def test_loading_stops_where_computing_is_faster(folder, monkeypatch, rate, loaded):
    save(rank(folder))
    tier = rank(folder, rate=rate)
    clock = [0.0]
    monkeypatch.setattr(kv_tier, "time", type("Clock", (), {"monotonic": lambda: clock[0]}))
    assert tier.load(KEYS, SIZE, TOKENS, lambda *_: clock.append(clock.pop() + 20)) == loaded
    assert any(tier.present(KEYS)) == (loaded == 4)


@pytest.mark.parametrize(("seconds", "last_loaded"), [([0.6, 0.6], 0), ([0.0, 0.0, 0.9, 0.0], 4)])
def test_the_speed_of_loading_is_judged_over_several_batches(folder, monkeypatch, seconds, last_loaded):
    """A batch takes 0.4 s to compute. Small losses add up, and one hiccup does not end the reads."""
    save(rank(folder))
    tier = rank(folder, rate=4 * TOKENS / 0.4, timeout=1.0)
    clock = [0.0]
    monkeypatch.setattr(kv_tier, "time", type("Clock", (), {"monotonic": lambda: clock[0]}))
    monkeypatch.setattr(CostCurve, "guess_slowdown", lambda *_: 1.0)
    for batch in seconds:
        tier.load(KEYS, SIZE, TOKENS, lambda *_, batch=batch: clock.append(clock.pop() + batch / 4))
    assert load(tier) == last_loaded


def test_ranks_share_the_room(folder):
    settings = Settings(str(folder), IDENTITY, "a-aaaaaaaa", 4 * FILE, 60.0)
    assert save(Tier(settings, CostCurve(), writers=2)) == 2


def test_store_in_memory_keeps_its_limit_and_yields_to_the_host(folder, monkeypatch):
    def set_available(blocks):
        monkeypatch.setattr(host_memory, "available_bytes", lambda: blocks * FILE)

    def disk_usage(_):
        return SimpleNamespace(total=2**40, used=len(list(folder.rglob("blocks/**/*.kv"))) * FILE, free=2**40)

    monkeypatch.setattr(kv_blocks, "SHARED_MEMORY", folder.parent)
    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    tier = rank(folder, size=0)
    set_available(6)
    assert save(tier) == 0
    assert sweep(Order(str(folder), size=2**30, clean=True))["limit"] == 3 * FILE
    set_available(100)  # an engine has crashed, and will need that memory again
    assert save(tier) == 3
    assert sweep(Order(str(folder), clean=True))["limit"] == 3 * FILE
    set_available(0)
    assert sweep(Order(str(folder), clean=True, fresh=60))["blocks"] == 0
    assert save(tier) == 0


def test_removal_leaves_what_infctl_did_not_write(folder):
    save(rank(folder))
    (folder / "notes").touch()
    sweep(Order(str(folder), clean=True, drop=["*"], remove=True))
    assert [path.name for path in folder.iterdir()] == ["notes"]
    (folder / "notes").unlink()
    sweep(Order(str(folder), clean=True, drop=["*"], remove=True))
    assert not folder.exists()


@pytest.mark.parametrize("fault", [shutil.rmtree, lambda folder: folder.chmod(0o750)])
def test_a_folder_that_is_gone_or_not_private_is_not_used(folder, fault):
    save(tier := rank(folder))
    fault(folder)
    before = list(folder.parent.rglob("*.kv")), folder.exists()
    assert (any(tier.present(KEYS)), load(tier), save(tier, ["new"]), tier.counts["unavailable"]) == (False, 0, 0, 3)
    assert (list(folder.parent.rglob("*.kv")), folder.exists()) == before


def test_a_rank_stops_at_the_size_limit_until_a_sweep_has_made_room(folder):
    tier = rank(folder, size=4 * FILE)
    assert (save(tier), save(tier, ["new"]), tier.counts["full"]) == (4, 0, 1)
    assert sweep(Order(str(folder), size=4 * FILE, clean=True))["removed"] == {"evicted": 1}
    assert (save(tier, ["new"]), save(tier, ["newer"])) == (1, 0)


def test_the_last_room_goes_to_the_first_blocks(folder, monkeypatch):
    """The first block's thread is the slowest. A later block is of no use without it."""
    copies = kv_blocks.copies
    calls = itertools.count()

    def slow_at_first(record):
        if next(calls) == 0:
            time.sleep(0.2)
        return copies(record)

    monkeypatch.setattr(kv_blocks, "copies", slow_at_first)
    assert save(rank(folder, size=2 * FILE)) == 2
    assert load(rank(folder)) == 2


def test_a_full_file_system_takes_no_block(folder, monkeypatch):
    monkeypatch.setattr(kv_blocks, "free_bytes", lambda folder: FILE - 1)
    assert (save(tier := rank(folder)), tier.counts["full"]) == (0, 1)


def test_eviction_takes_unused_prompts_first_and_from_their_ends(folder):
    save(tier := rank(folder))
    save(tier, ["other"])
    save(tier, ["k4"], after="k3")
    set_last_use(folder, 900, *KEYS)  # but k4, which needs them, is new
    set_last_use(folder, 500, "other")
    assert sweep(Order(str(folder), max_age=100, clean=True))["removed"] == {"expired": 1}
    sweep(Order(str(folder), size=4 * FILE, clean=True))
    assert tier.present([*KEYS, "k4", "other"], prefix=False) == [True, True, True, False, False, False]


def test_partly_stored_running_prompt_is_evicted_last(folder):
    save(tier := rank(folder))
    tier.protect([["never stored", "k3", "k1"]])
    tier._protector.shutdown()
    save(tier, ["newer", "newest"])
    sweep(Order(str(folder), size=5 * FILE, clean=True))
    assert tier.present([*KEYS, "newer", "newest"], prefix=False) == [True] * 4 + [False] * 2


def test_a_sweep_deletes_nothing_that_infctl_did_not_write(folder, tmp_path):
    save(rank(folder))
    copy = copy_of(folder, "k0")
    shutil.copytree(folder / "blocks" / IDENTITY, tmp_path / "elsewhere")
    (folder / "blocks" / ("b" * 32)).symlink_to(tmp_path / "elsewhere")
    foreign = [folder / "notes.kv", folder / "staging" / "notes", copy.with_name("notes"), folder / copy.name]
    for path in foreign:
        path.touch()
        os.utime(path, (0, 0))
    assert sweep(Order(str(folder), clean=True, verify=True, drop=["*"]))["removed"] == {"dropped": 4}
    assert all(path.exists() for path in foreign) and len(list((tmp_path / "elsewhere").rglob("*.kv"))) == 4


@pytest.mark.skipif(os.geteuid() != 0, reason="only root starts engines as another user")
async def test_the_folder_is_created_for_the_engines_user_and_swept_as_that_user():
    with tempfile.TemporaryDirectory() as shared:
        os.chmod(shared, 0o755)
        folder = Path(shared, "pool")
        await sweep_in_child(folder, 60, clean=True, owner=[65534, 65534])
        assert (folder.stat().st_uid, folder.stat().st_mode & 0o777) == (65534, 0o700)
        (folder / "usage.json").unlink()
        await sweep_in_child(folder, 60, clean=True)  # as the CLI does
        assert (folder / "usage.json").stat().st_uid == 65534
        with pytest.raises(KvFolderUnusable, match="No such file"):
            await sweep_in_child(Path(shared, "unmounted", "pool"), 60, clean=True, owner=[65534, 65534])


def test_the_identity_changes_with_whatever_may_change_the_kv():
    def identity(*args, version=(1, 0, 1), contents=("weights",), shell=(), **spec):
        spec = msgspec.structs.replace(SPEC, engine_args=list(args), **spec)
        return kv_store.identity(spec, version, contents, dict(shell))

    different = [
        identity(),
        identity(version=(1, 0, 2)),
        identity(contents=("weights", "adapter")),
        identity(tp=2),
        identity(pp=2),
        identity(context_length=9),
        identity("--dtype", "float16"),
        identity("--dtype", "float32"),
        identity("--kv-cache-d=fp8_e5m2"),
        identity("--json-model-override-args", '{"rope_theta": 1}'),
        identity("--a-flag-of-the-future"),
        identity(env={"SGLANG_ROPE_CACHE_FP32": "1"}),
        identity(env={"SGLANG_ROPE_CACHE_FP32": "0"}),
        identity(env={"A_VARIABLE_OF_THE_FUTURE": "1"}),
        identity(shell={"SGLANG_USE_HND_KVCACHE": "1"}),
    ]
    assert len(set(different)) == len(different)
    same = identity("--mem-fraction-static", "0.7", "--dtype=float16", name="b", node="m", role="prefill", dp=2)
    assert same == identity("--dtype", "float16")
    of_host = {"NCCL_IB_HCA": "mlx5_1", "SGLANG_HOST_IP": "10.0.0.2", "SGLANG_CPU_OMP_THREADS_BIND": "0-3"}
    assert identity(env=of_host, shell={"CUDA_VISIBLE_DEVICES": "3", "SSH_TTY": "/dev/pts/1"}) == identity()


def test_old_engine_and_unpaged_prefill_get_no_store():
    prefill = msgspec.structs.replace(SPEC, role="prefill")
    assert "1.0.1" in kv_store.why_not(SPEC, ())
    assert "--page-size" in kv_store.why_not(prefill, ["kv_store"])
    assert not kv_store.why_not(msgspec.structs.replace(prefill, engine_args=["--page-size=32"]), ["kv_store"])


@pytest.mark.parametrize(
    ("own", "added"),
    [
        ("--hicache-ratio 0.5", "--hicache-host-memory-mode buffer_only --hicache-host-memory-fraction 0.025"),
        ("--hicache-host-memory-fraction=0.5", "--hicache-host-memory-mode buffer_only"),
        ("--hicache-host-memory-mode cache", ""),
        ("--enable-hierarchical-cache", ""),
        ("--dcp-size 2", ""),
    ],
)
def test_the_buffer_yields_to_the_specs_flags(own, added):
    spec = msgspec.structs.replace(SPEC, engine_args=own.split())
    assert " ".join(kv_store.buffer_arguments(spec, groups=8)) == added


@pytest.mark.parametrize(
    ("features", "own", "is_member_new", "added"),
    [
        (["checkpoint_levels"], [], True, ("--hybrid-cache-checkpoints-level", "3")),
        (["checkpoint_levels"], ["--hybrid-cache-checkpoints-level=2"], True, ()),
        (["checkpoint_levels"], [], False, ()),
        ([], [], True, ()),
    ],
)
def test_checkpoint_level_needs_an_engine_and_daemons_that_know_it(features, own, is_member_new, added):
    spec = msgspec.structs.replace(SPEC, engine_args=own, hosts=[Host(node="n1"), Host(node="n2")])
    member = NodeLease(node="n2", boot_id="b", incarnation="i", cache_args=is_member_new)
    context = SimpleNamespace(cluster=SimpleNamespace(nodes={"n2": member}))
    launch = SimpleNamespace(spec=spec, plan=None, kv_identity="")
    assert choose_cache_args(context, launch, Build(features=features)) == added


def test_the_option_makes_groups_outdated_and_its_absence_changes_no_hash():
    def hashes(store):
        pool = PoolSpec(name="p", model="m", roles={"unified": RoleSpec(replicas=1, template=SPEC)}, kv_store=store)
        return launch_hash(SPEC, "m", store), template_hash(pool)

    assert hashes(None) == ("1394cd25fc", "ba657ccded")
    pairs = [hashes(store) for store in (None, KvStore(path="/a"), KvStore(path="/b"), KvStore(path="/a", size_mib=1))]
    assert len({digest for pair in pairs for digest in pair}) == 8
