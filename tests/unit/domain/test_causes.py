"""Every fault cause has its traits, and the classifier picks the most specific cause."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.causes import (
    Cause,
    Evidence,
    Kind,
    Precedence,
    Recovery,
    argument_error,
    classify,
    explains,
    find_exception,
    find_hint,
    guess_exit_code,
    locate_exception,
    parse_cause,
    precedence,
    traits,
    was_killed,
)


def test_every_cause_has_its_traits() -> None:
    for cause in Cause:
        assert traits(cause) == traits(str(cause))
    assert traits("a word of a later version") == traits(Cause.OTHER)
    assert parse_cause("a word of a later version") is Cause.OTHER


@pytest.mark.parametrize(
    ("evidence", "cause"),
    [
        (Evidence(exited=True, exit_code=-11), Cause.CRASH),
        (Evidence(exited=True, exit_code=0), Cause.CRASH),
        (Evidence(exited=True), Cause.CRASH),
        (Evidence(exited=True, exit_code=0, ordered=Cause.DRAINED), Cause.DRAINED),
        (Evidence(exited=True, exit_code=-9), Cause.CRASH),
        (Evidence(exited=True, exit_code=-9, oom_kills=1), Cause.OUT_OF_MEMORY),
        (Evidence(exited=True, exit_code=None, oom_kills=1), Cause.OUT_OF_MEMORY),
        (Evidence(exited=True, exit_code=137, oom_kills=2), Cause.OUT_OF_MEMORY),
        (Evidence(exited=True, exit_code=1, oom_kills=1), Cause.CRASH),
        (
            Evidence(exited=True, exit_code=-9, output="Scheduler hit an exception: CUDA out of memory. Tried"),
            Cause.DEVICE_OUT_OF_MEMORY,
        ),
        (Evidence(exited=True, exit_code=-9, output="skipping an image: CUDA out of memory"), Cause.CRASH),
        (Evidence(exited=True, exit_code=-9, xid=79), Cause.XID),
        (Evidence(start_failed=True), Cause.SPAWN_FAILED),
        (Evidence(start_failed=True, start_reason="PortTaken"), Cause.PORT_TAKEN),
        (Evidence(start_failed=True, start_reason="ModelMissing"), Cause.MODEL_MISSING),
        (Evidence(start_failed=True, start_reason="WrongRevision"), Cause.WEIGHTS_WRONG),
        (Evidence(start_failed=True, start_reason="InvalidConfig"), Cause.ARGUMENTS_REFUSED),
        (Evidence(), Cause.OTHER),
    ],
)
def test_evidence_gives_the_most_definite_cause(evidence: Evidence, cause: Cause) -> None:
    assert classify(evidence) is cause


def crash_with(error):
    output = f"Scheduler hit an exception: Traceback (most recent call last):\n  File x\n{error}\n"
    return Evidence(exited=True, exit_code=-9, output=output)


@pytest.mark.parametrize(
    "error",
    [
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "torch.OutOfMemoryError: HIP out of memory.",
        "torch.AcceleratorError: CUDA error: out of memory",
        "RuntimeError: cudaErrorMemoryAllocation",
        "RuntimeError: CUDA_ERROR_OUT_OF_MEMORY",
        "RuntimeError: Prefill out of memory. Try to lower your batch size.",
        "RuntimeError: Decode out of memory. Try to lower your batch size.",
        "RuntimeError: alloc_req_slots runs out of memory.",
        "RuntimeError: Triton Error [CUDA]: out of memory",
        "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "torch.distributed.DistBackendError: NCCL error\nLast error:\nCuda failure 2 'out of memory'",
        "Exception: Capture cuda graph failed: CUDA out of memory.",
    ],
)
def test_a_full_gpu_is_recognised_in_each_wording(error):
    cause = classify(crash_with(error))
    assert cause is Cause.DEVICE_OUT_OF_MEMORY
    assert "lower maxRunning" in find_hint(cause, error)


@pytest.mark.parametrize(
    "error",
    [
        "RuntimeError: Not enough memory. Please try to increase --mem-fraction-static.",
        "ValueError: Loaded weights leave no GPU memory for the KV cache under --mem-fraction-static=0.1. "
        "Raise --mem-fraction-static above 0.115",
        "RuntimeError: Not enough GPU memory for hybrid (mamba/linear-attention) state cache. "
        "Try: (1) reduce --max-running-requests, (2) increase --mem-fraction-static",
    ],
)
def test_a_start_without_room_for_kv_is_told_to_raise_the_share(error):
    evidence = crash_with(error)
    cause = classify(evidence)
    assert cause is Cause.DEVICE_OUT_OF_MEMORY
    assert "raise --mem-fraction-static" in find_hint(cause, find_exception(evidence.output))


@pytest.mark.parametrize(
    "text",
    [
        "reducing max_m to 4096 to avoid out of memory\nKeyError: 3",
        "Out of memory even after retracting all other requests in the decode batch.\nKeyError: 3",
        "ValueError: Not enough host memory available.",
    ],
)
def test_warnings_and_host_memory_are_no_full_gpu(text):
    assert classify(crash_with(text)) is Cause.CRASH


def test_overload_is_never_a_fault() -> None:
    full = traits(Cause.OVERLOADED)
    assert full.recovery is Recovery.NONE and not full.unexplained


def test_only_crashes_and_oom_suggest_poison() -> None:
    """R8: no Xid, no lost host, no order of an operator, no hang that we killed ourselves."""
    suspects = {cause for cause in Cause if traits(cause).unexplained}
    assert suspects == {Cause.CRASH, Cause.OUT_OF_MEMORY, Cause.DEVICE_OUT_OF_MEMORY}


def test_planned_causes_need_no_recovery() -> None:
    for cause in Cause:
        if traits(cause).planned:
            assert traits(cause).recovery is Recovery.NONE


EVIDENCE = st.builds(
    Evidence,
    ordered=st.none() | st.sampled_from(Cause),
    exited=st.booleans(),
    exit_code=st.none() | st.integers(-64, 255),
    oom_kills=st.integers(-1, 3),
    output=st.text(max_size=40) | st.just("CUDA error: out of memory"),
    xid=st.none() | st.integers(0, 200),
    start_reason=st.sampled_from(["", "PortTaken", "?"]),
    start_failed=st.booleans(),
)


@given(EVIDENCE)
def test_classify_is_total(evidence: Evidence) -> None:
    cause = classify(evidence)
    assert cause in Cause
    if evidence.ordered is not None:
        assert cause is evidence.ordered
    elif evidence.exited:
        assert cause not in (Cause.OVERLOADED, Cause.TIMEOUT, Cause.CONNECTION_CUT, Cause.OTHER)
        assert traits(cause).kind is not Kind.PLANNED


@pytest.mark.parametrize(
    ("cause", "other", "expected"),
    [
        (Cause.HANG, Cause.CRASH, True),
        (Cause.DRAINED, Cause.CRASH, True),
        (Cause.XID, Cause.OUT_OF_MEMORY, True),
        (Cause.CRASH, Cause.HANG, False),
        (Cause.OUT_OF_MEMORY, Cause.CRASH, False),
        (Cause.HOST_LOST, Cause.CRASH, False),
        (Cause.HANG, Cause.CANARY_FAILED, False),
    ],
)
def test_explains_root_cause(cause: Cause, other: Cause, expected: bool) -> None:
    assert explains(cause, other) is expected


USAGE = "usage: sglang serve [-h]\n   [--config CONFIG]\nsglang serve: error: unrecognized arguments: --x\n"
CHECK = """Traceback (most recent call last):
  File "/venv/sglang/srt/arg_groups/validation_hook.py", line 529, in check_server_args
    assert cfg.chunked_prefill_size % cfg.page_size == 0, (
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
AssertionError: chunked_prefill_size must be divisible by page_size
"""
DEEPER = CHECK.replace("AssertionError", '  File "/venv/sglang/srt/utils/common.py", line 1, in f\n    f()\nValueError')


@pytest.mark.parametrize(
    ("code", "output", "quoted"),
    [
        (2, USAGE, "unrecognized arguments: --x"),
        (None, USAGE, "unrecognized arguments: --x"),
        (1, CHECK, "AssertionError: chunked_prefill_size must be divisible by page_size"),
        (1, DEEPER, ""),
        (1, CHECK + DEEPER, ""),
        (1, "cc1plus: error: out of disk\n", ""),
        (-9, USAGE, ""),
    ],
)
def test_argument_error_only_at_startup(code: int | None, output: str, quoted: str) -> None:
    evidence = Evidence(exited=True, exit_code=code, output=output, starting=True)
    assert argument_error(evidence) == quoted
    assert classify(evidence) is (Cause.ARGUMENTS_REFUSED if quoted else Cause.CRASH)
    assert classify(Evidence(exited=True, exit_code=code, output=output)) is Cause.CRASH


ARGUMENTS = "server_args={'use_ray': False, 'custom_sigquit_handler': None}\n"
PEER_LOST = "Scheduler hit an exception: Traceback (most recent call last):\nRuntimeError: Connection closed by peer\n"
CHILD_KILLED = "Subprocess scheduler_0 (pid=7) crashed with exit code -9. Triggering SIGQUIT for cleanup...\n"
CLEANUP = "SIGQUIT received. signum=None, frame=None. It usually means one child failed.\n"


@pytest.mark.parametrize(
    ("code", "output", "expected"),
    [
        (-9, ARGUMENTS, Precedence.KILLED),
        (-15, "", Precedence.KILLED),
        (0, "SIGTERM received. signum=None frame=None. Draining requests and shutting down...", Precedence.KILLED),
        (-9, PEER_LOST, Precedence.KILLED),
        (None, CHILD_KILLED + CLEANUP, Precedence.KILLED),
        (-11, "", Precedence.SIGNALLED),
        (-9, CLEANUP + CHILD_KILLED, Precedence.FAILED),
        (-9, "TokenizerManager hit an exception: " + CHECK, Precedence.FAILED),
        (1, PEER_LOST, Precedence.FOLLOWED),
    ],
)
def test_only_a_signal_from_outside_is_a_kill(code, output, expected):
    assert precedence(code, output) is expected


def test_the_first_exception_is_named():
    assert find_exception("loading\n" + CHECK + CLEANUP + DEEPER).startswith("AssertionError: chunked_prefill_size")
    assert find_exception(ARGUMENTS) == ""


def test_an_exception_is_located_without_its_message():
    def traceback(file, error):
        frames = f'  File "/a/main.py", line 1, in run\n    step()\n  File "/a/{file}", line 7, in step\n    raise\n'
        return f"Traceback (most recent call last):\n{frames}{error}\n"

    handled = traceback("http.py", "ValueError: handled")
    fatal = traceback("scheduler.py", "torch.AcceleratorError: a private prompt")
    for output in (handled + fatal, f"{handled}Scheduler hit an exception: {fatal}{handled}"):
        assert locate_exception(output) == "torch.AcceleratorError at scheduler.py:7"
    assert locate_exception(f"prompt={fatal!r}") == ""


@pytest.mark.parametrize(
    ("output", "cause", "is_kill"),
    [
        ("Decode batch", Cause.CRASH, True),
        ("Fatal Python error: Segmentation fault", Cause.CRASH, False),
        ("Scheduler hit an exception: CUDA out of memory", Cause.DEVICE_OUT_OF_MEMORY, False),
    ],
)
def test_the_log_explains_an_exit_without_a_status(output: str, cause: Cause, is_kill: bool) -> None:
    code = guess_exit_code(output)
    assert classify(Evidence(exited=True, exit_code=code, output=output)) is cause
    assert was_killed(cause, precedence(code, output)) == is_kill
