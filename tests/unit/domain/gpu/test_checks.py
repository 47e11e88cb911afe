"""Health checks on a GPU sample (ok, bad or unknown), and the check before a launch."""

from dataclasses import replace

import pytest

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.checks import fabric_troubles, fill_missing, judge
from infctl.domain.gpu.sample import NOT_SUPPORTED, CheckResult, GpuSample, NodeSample, Owner
from infctl.domain.gpu.start_check import refuse
from infctl.domain.gpu.status import views
from tests.unit.domain.gpu.script import A, Script, effects_of, gpu, sample_host


def answer(key: str, sample: GpuSample, before: GpuSample | None = None) -> CheckResult:
    return next(check.answer for check in judge(sample, before) if check.key == key)


def test_unsupported_is_ok_and_unreadable_is_unknown() -> None:
    absent = ["rows_failed", "rows_pending", "retired_pending", "ecc_volatile_uncorrected", "nvlink_errors"]
    absent += ["nvlinks_up", "fabric_state", "pcie_width", "clock_reasons"]
    assert {c.answer for c in judge(gpu(A))} == {CheckResult.UNKNOWN}
    assert {c.answer for c in judge(gpu(A, missing=dict.fromkeys(absent, NOT_SUPPORTED)))} == {CheckResult.OK}
    assert {c.answer for c in judge(gpu(A, missing=dict.fromkeys(absent, "GPU_IS_LOST")))} == {CheckResult.UNKNOWN}


@pytest.mark.parametrize(
    ("fields", "key"),
    [
        ({"rows_failed": True}, "rows-failed"),
        ({"rows_pending": True}, "rows-pending"),
        ({"pcie_width": 8, "pcie_width_max": 16}, "pcie-width"),
        ({"clock_reasons": 0x48}, "throttled"),
        ({"fabric_state": 2}, "fabric"),
        ({"fabric_state": 3, "fabric_health": 0xA9}, "fabric"),
    ],
)
def test_bad_answers(fields: dict[str, object], key: str) -> None:
    assert answer(key, gpu(A, **fields)) is CheckResult.BAD


@pytest.mark.parametrize(
    ("fields", "key"),
    [
        ({"rows_failed": False}, "rows-failed"),
        ({"pcie_width": 16, "pcie_width_max": 16}, "pcie-width"),
        ({"clock_reasons": 0x105}, "throttled"),
        ({"fabric_state": 0}, "fabric"),
        ({"fabric_state": 3, "fabric_health": 0xAA}, "fabric"),
    ],
)
def test_good_answers(fields: dict[str, object], key: str) -> None:
    assert answer(key, gpu(A, **fields)) is CheckResult.OK


def test_fabric_health_mask_is_decoded() -> None:
    assert fabric_troubles(0x1AA | 1 << 12) == ()
    assert fabric_troubles(0xA9) == ("degraded bandwidth",)
    assert fabric_troubles(0x3AA) == ("incorrect configuration (3)",)
    assert fabric_troubles(0x2000) == ("no partition assigned",)


def test_only_rising_ecc_counter_is_bad() -> None:
    key = "ecc-uncorrected"
    two = gpu(A, ecc_volatile_uncorrected=2)
    three = gpu(A, ecc_volatile_uncorrected=3)
    assert answer(key, two) is CheckResult.OK, "from before our time"
    assert answer(key, three, two) is CheckResult.BAD
    assert answer(key, three, three) is CheckResult.OK
    assert answer(key, two, three) is CheckResult.OK
    corrected = gpu(A, ecc_volatile_corrected=9), gpu(A, ecc_volatile_corrected=1)
    assert CheckResult.BAD not in {check.answer for check in judge(*corrected)}


def test_counter_survives_unreadable_sample() -> None:
    previous = fill_missing(gpu(A), gpu(A, ecc_volatile_uncorrected=2))
    assert answer("ecc-uncorrected", gpu(A, ecc_volatile_uncorrected=3), previous) is CheckResult.BAD


def test_nvlinks_are_compared_with_highest_count() -> None:
    previous = fill_missing(gpu(A, nvlinks_up=17), gpu(A, nvlinks_up=18))
    assert answer("nvlink-down", gpu(A, nvlinks_up=17), previous) is CheckResult.BAD
    assert answer("nvlink-down", gpu(A, nvlinks=18, nvlinks_up=0)) is CheckResult.OK


# in the machine


def test_throttling_must_last_five_minutes() -> None:
    script = Script()
    assert not effects_of(script.samples(50, clock_reasons=0x40), ev.Opened)
    script.samples(1, clock_reasons=0)
    assert not effects_of(script.samples(50, clock_reasons=0x40), ev.Opened), "it began anew"
    assert effects_of(script.samples(12, clock_reasons=0x40), ev.Opened)


def test_incomplete_fabric_opens_and_closes_finding() -> None:
    script = Script()
    script.samples(50, fabric_state=2)
    assert not script.state.open
    script.samples(12, fabric_state=2)
    assert script.finding("fabric").blocks_start
    script.samples(1, fabric_state=3, fabric_health=0xAA)
    assert script.finding("fabric")
    script.samples(1, fabric_state=3, fabric_health=0xAA)
    assert not script.state.open


def test_each_ecc_rise_is_counted() -> None:
    script = Script()
    for value in (0, 0, 1, 1, 5):
        script.samples(1, ecc_volatile_uncorrected=value)
    assert script.finding("ecc-uncorrected").count == 2


# the gate


def test_healthy_gpu_starts_by_any_name() -> None:
    gpu_views, sample = sample_host(memory_used=1 << 30, owners=())
    for wanted in (["0"], ["GPU-aaaa"], ["0000:18:00.0"], ["0", "1"], []):
        assert refuse(gpu_views, sample, wanted) == ""


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"owners": (Owner(4242, 3 << 30),), "memory_used": 4 << 30}, "process 4242 with 3.0 GiB"),
        ({"owners": (), "memory_used": 40 << 30}, "40.0 GiB of its memory"),
        ({"recovery_action": 1}, "recovery action 1"),
        ({"error": 15}, "lost"),
        ({"error": 16}, "reset"),
        ({"rows_failed": True}, "rows-failed"),
    ],
)
def test_a_refusal_names_the_gpu_and_the_cause(fields: dict[str, object], message: str) -> None:
    gpu_views, sample = sample_host(**fields)
    why = refuse(gpu_views, sample, ["0"])
    assert why.startswith("GPU 0 (GPU-aaaa): ")
    assert message in why
    assert refuse(gpu_views, sample, ["1"]) == ""


def test_the_fabric_concerns_groups_of_several_gpus_only() -> None:
    gpu_views, sample = sample_host(fabric_state=2)
    assert refuse(gpu_views, sample, ["0"]) == ""
    assert "fabric" in refuse(gpu_views, sample, ["0", "1"])
    assert "fabric" in refuse(gpu_views, sample, ["0"], several=True)


def test_own_processes_do_not_block_start() -> None:
    gpu_views, sample = sample_host(owners=(Owner(7, 50 << 30),), memory_used=51 << 30)
    assert refuse(gpu_views, sample, ["0"], own_pids=frozenset({7})) == ""


def test_unknown_state_blocks_start() -> None:
    gpu_views, sample = sample_host()
    assert "no fresh sample" in refuse(gpu_views, sample, ["0"], fresh=False)
    assert "no fresh sample" in refuse(gpu_views, None, ["0"])
    assert "not been sampled" in refuse((), sample, ["0"])
    assert "GPU-zzzz is not on this host" in refuse(gpu_views, sample, ["GPU-zzzz"])
    assert "mismatch" in refuse(gpu_views, replace(sample, error=18, error_text="mismatch"), ["0"])
    assert "no GPU" in refuse(gpu_views, replace(sample, gpus=()), [])
    assert "twice" in refuse(gpu_views, sample, ["0", "GPU-aaaa"])


def test_unsettled_finding_or_due_canary_blocks_start() -> None:
    script = Script()
    script.sample()
    sample = NodeSample(script.epoch, gpus=(gpu(A),))
    script.xid(95)
    assert "xid-95" in refuse(views(script.state, script.epoch), sample, ["0"])
    script.advance(3.0)
    script.feed(ev.GpuReset(A))
    assert "canary" in refuse(views(script.state, script.epoch), sample, ["0"])
