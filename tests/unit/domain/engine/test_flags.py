"""Document validation and the daemon reject the same engine flags and variables, in every spelling."""

import pytest

from infctl.config.documents.load import load_documents
from infctl.domain.engine import env as engine_env
from infctl.domain.engine.flags import BREAKS_RECOVERY, RESERVED, refusal, refused, value_of
from infctl.domain.engine.hub import repo_of
from infctl.domain.errors import ConfigError
from infctl_daemon.engine.argv import uses_gpus
from infctl_daemon.node.launch.engine_info import adapters_of
from tests.unit.engine.launch_commands import build, spec

GROUP = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: a}
spec: {pool: p, node: n, engine: sim, modelPath: /m, maxRunning: 1, maxQueued: 1, %s}
"""

# of SGLang 0.5.23, and what an operator may well need
_FINE = """
--mem-fraction-static --max-total-tokens --chunked-prefill-size --attention-backend --sampling-backend
--device --dtype --quantization --kv-cache-dtype --load-format --trust-remote-code --enable-metrics
--random-seed --watchdog-timeout --soft-watchdog-timeout --sleep-on-idle --dist-timeout --attn-dp-size
--moe-dp-size --enable-lora --lora-paths --speculative-algorithm --enable-hierarchical-cache
--reasoning-parser --tool-call-parser --chat-template --disaggregation-transfer-backend
--disaggregation-ib-device --stream-interval --revision --page-size --numa-node --disable-radix-cache
--enable-memory-saver --schedule-policy --log-level --crash-dump-folder --weight-cache-mode --tokenizer-mode
--enable-deepseek-v4-fp4-indexer --model-impl --ep-num-redundant-experts --dp-attention
"""
FINE = _FINE.split()


@pytest.mark.parametrize("flag", sorted({*RESERVED, *BREAKS_RECOVERY}))
def test_document_and_daemon_refuse_flag_alike(flag: str) -> None:
    reason = RESERVED.get(flag) or BREAKS_RECOVERY[flag]
    with pytest.raises(ConfigError) as by_daemon:
        build(spec(engine_args=[flag, "x"]))
    with pytest.raises(ConfigError) as by_document:
        load_documents([("g.yaml", GROUP % f"engineArgs: ['{flag}', x]")])
    assert by_daemon.value.message.endswith(reason)
    assert by_document.value.message == f"g.yaml:4: spec.engineArgs[0]: {by_daemon.value.message}"


@pytest.mark.parametrize("flag", sorted({*RESERVED, *BREAKS_RECOVERY}))
def test_no_spelling_gets_through(flag: str) -> None:
    for spelling in (f"{flag}=1", flag.replace("-", "_").replace("__", "--", 1), flag[:-1], flag[:-1] + "=1"):
        assert refusal(spelling), spelling


def test_short_forms_and_the_end_of_flags_are_refused() -> None:
    for flag in ("--tp", "--dp=2", "--pp", "--ep", "-h", "--"):
        assert refusal(flag), flag


@pytest.mark.parametrize("flag", FINE)
def test_other_flags_pass_through(flag: str) -> None:
    assert refusal(flag) == ""
    assert flag in build(spec(engine_args=[flag, "x"])).argv


def test_values_are_no_flags() -> None:
    assert refused(["--chat-template", "port", "-1", "", "api-key"]) == []


def test_refusal_expands_abbreviation() -> None:
    assert refusal("--skip-tok").startswith("--skip-tok (--skip-tokenizer-init) breaks recovery: ")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--a", "1"], "1"),
        (["--a=1"], "1"),
        (["--a=x=y"], "x=y"),
        (["--b", "--a"], ""),
        (["--a", "--b"], ""),
        (["--b", "a"], None),
    ],
)
def test_the_value_of_a_flag(arguments: list[str], expected: str | None) -> None:
    assert value_of(arguments, "--a") == expected


@pytest.mark.parametrize(
    "name",
    [*engine_env.RESERVED, *engine_env.BREAKS_RECOVERY, "INFCTL_LAUNCH", "HF_TOKEN", "hf_token",
     "AWS_SECRET_ACCESS_KEY", "TOKEN", "OPENAI_API_KEY", "DB_PASSWORD", "A-B", "", "1A"],
)  # fmt: skip
def test_variables_that_would_leak_or_break_are_refused(name: str) -> None:
    assert engine_env.refusal(name)


@pytest.mark.parametrize(
    "name",
    ["TOKENIZERS_PARALLELISM", "SGLANG_USE_CPU_ENGINE", "SGLANG_MAX_NEW_TOKENS_LIMIT", "NCCL_DEBUG", "HF_HOME", "KEY",
     "SGLANG_NIXL_CONFIG_KEYS", "SGLANG_TEST_CRASH_AFTER_STREAM_OUTPUTS", "LD_PRELOAD", "_"],
)  # fmt: skip
def test_other_variables_are_allowed(name: str) -> None:
    assert engine_env.refusal(name) == ""


@pytest.mark.parametrize("arguments", [["--device", "cpu"], ["--devic=cpu"], ["--device", "cuda", "--devi", "cpu"]])
def test_last_device_flag_wins_in_any_spelling(arguments: list[str]) -> None:
    assert not uses_gpus(spec(engine="sglang", engine_args=arguments))


def test_abbreviated_adapters_and_revisions_are_known() -> None:
    assert adapters_of(["--lora-path", "a=/x", "b=/y", "--enable-lora"]) == {"a": "/x", "b": "/y"}
    assert str(repo_of("org/model", ["--revi=v2"])) == "org/model@v2"


def test_a_default_is_left_out_for_an_abbreviated_flag() -> None:
    argv = build(spec(engine_args=["--allowed-local", "/media"]), features=["local_media_flag"]).argv
    assert "--no-allow-local-media-files" not in argv


def test_abbreviated_speculative_decoding_excludes_deterministic_mode() -> None:
    with pytest.raises(ConfigError, match="speculative decoding"):
        load_documents([("g.yaml", GROUP % "deterministic: true, engineArgs: [--speculative-algo=EAGLE]")])
