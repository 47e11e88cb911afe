"""The check of SGLang's version before a launch, against a real interpreter and a package that must not be imported."""

import asyncio
from pathlib import Path

import pytest

from infctl.domain.causes import Evidence, Recovery, classify, traits
from infctl.domain.errors import StartFailed
from infctl_daemon.engine import version
from tests.support.engines.fake_toolchain import install
from tests.support.engines.real_engine import SGLANG_PYTHON, need_sglang_1
from tests.unit.engine.launch_commands import spec


def check(folder: Path, *engine_args: str) -> tuple[version.Version, str]:
    warnings: list[str] = []
    group = spec(engine_args=list(engine_args))
    build = asyncio.run(version.check(group, {"PYTHONPATH": str(folder)}, warnings.append))
    return build.version, "".join(warnings)


@pytest.mark.parametrize(
    ("number", "found", "warning"),
    [
        ("0.5.23", (0, 5, 23), ""),
        ("1.0.1.post1", (1, 0, 1), ""),
        ("1.1", (1, 1), "newer than tested"),
        ("0.5.20", (0, 5, 20), "older than tested"),
        ("0.0.0.dev1+gabc", (), "cannot tell"),
        ("", (), "cannot tell"),
    ],
)
def test_a_version_that_may_work_is_launched(tmp_path: Path, number: str, found: version.Version, warning: str) -> None:
    install(tmp_path, number)
    actual, warned = check(tmp_path)
    assert actual == found
    assert warning in warned if warning else not warned


def test_a_version_that_is_too_old_is_refused_for_good_until_it_is_upgraded(tmp_path: Path) -> None:
    install(tmp_path, "0.5.9")
    with pytest.raises(StartFailed, match=r"SGLang 0\.5\.9 .* too old; .* 0\.5\.23 to 1\.0\.1") as caught:
        check(tmp_path)
    assert traits(classify(Evidence(start_failed=True, start_reason=caught.value.reason))).recovery is Recovery.NEVER
    install(tmp_path, "1.0.1")
    assert check(tmp_path) == ((1, 0, 1), "")


def test_an_interpreter_without_sglang_is_named(tmp_path: Path) -> None:
    with pytest.raises(StartFailed, match="SGLang is not installed in /"):
        check(tmp_path)


@pytest.mark.parametrize(("number", "workers"), [("1.0.1", "4"), ("0.5.23", "1")])
def test_tokenizer_workers_are_allowed(tmp_path: Path, number: str, workers: str) -> None:
    install(tmp_path, number)
    assert check(tmp_path, "--tokenizer-worker-num", workers)[1] == ""


@pytest.mark.parametrize("number", ["0.5.23", "0.0.0.dev1", ""])
@pytest.mark.parametrize("arguments", ["--tokenizer-worker-num 2", "--tokenizer-w=+2"])
def test_tokenizer_workers_are_refused_before_1_0_1(tmp_path: Path, number: str, arguments: str) -> None:
    install(tmp_path, number)
    with pytest.raises(StartFailed, match=r"needs SGLang 1\.0\.1.* remove the flag") as caught:
        check(tmp_path, *arguments.split())
    assert caught.value.reason == "EngineTooOld"


@pytest.mark.sglang
@pytest.mark.parametrize("number", ["0.0.0.dev1+gabc", "0.5.6.dev9000+vendor", ""])
async def test_a_build_has_its_features_whatever_it_calls_itself(tmp_path, number):
    need_sglang_1()
    install(tmp_path, number)
    (tmp_path / "sglang/srt").symlink_to(next(SGLANG_PYTHON.parents[1].glob("lib/*/site-packages/sglang/srt")))
    warnings = []
    group = spec(engine_args=["--tokenizer-worker-num=2"])
    build = await version.check(group, {"PYTHONPATH": str(tmp_path)}, warnings.append)
    assert set(build.features) == set(version.FEATURES)
    assert len(warnings) == 1
