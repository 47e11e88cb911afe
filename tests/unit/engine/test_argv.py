"""A launch's command line and environment, and the flags that are rejected."""

import sys
from itertools import pairwise
from typing import Any

import pytest
import yaml

from infctl.domain.errors import ConfigError
from infctl.store.records.cluster import Health, Host
from infctl_daemon.engine import argv
from infctl_daemon.proc import spawn
from tests.unit.engine.launch_commands import build, spec

KEY = "the-key-of-one-launch"


def value(command: argv.EngineCommand, flag: str) -> str:
    assert command.argv.count(flag) == 1, flag
    return command.argv[command.argv.index(flag) + 1]


def test_the_engine_decides_the_module_and_nothing_else() -> None:
    real = build(spec(deterministic=True, python="/venv/bin/python"))
    sim = build(spec(engine="sim", deterministic=True))
    assert real.argv[:3] == ("/venv/bin/python", "-m", "sglang.launch_server")
    assert sim.argv[:3] == (sys.executable, "-m", "infctl_daemon.engine.sim")
    quiet = ("--uvicorn-access-log-exclude-prefixes", "/v1/loads", "/ready", "/model_info")
    assert [a for a in real.argv[3:] if a not in quiet] == list(sim.argv[3:])


def test_what_the_specification_says_is_passed_once() -> None:
    command = build(spec(tp=2, context_length=2048))
    assert value(command, "--model-path") == "/models/m"
    assert value(command, "--host") == "127.0.0.1"
    assert value(command, "--port") == "12000"
    assert value(command, "--tp-size") == "2"
    assert value(command, "--weight-version") == "abc"
    assert value(command, "--served-model-name") == "tiny"
    assert value(command, "--max-running-requests") == "8"
    assert value(command, "--max-queued-requests") == "17", "one is the canary's"
    assert value(command, "--context-length") == "2048"
    assert value(command, "--nccl-port") == "12261"
    assert "--nccl-port" not in build(spec()).argv


@pytest.mark.parametrize(("model", "template"), [("Qwen/Qwen3-Reranker-4B", "a.jinja"), ("/m", "qwen3_reranker.jinja")])
def test_generative_reranker_truncates_and_has_no_queue_limit(model: str, template: str) -> None:
    command = build(spec(model_path=model, engine_args=["--chat-template", template, "--allow-auto-truncate"]))
    assert "--allow-auto-truncate" in command.argv
    assert "--max-queued-requests" not in command.argv


def test_parallel_sizes_become_flags_and_ones_do_not() -> None:
    command = build(spec(tp=4, pp=2, ep=2))
    assert [value(command, f"--{size}-size") for size in ("tp", "pp", "ep")] == ["4", "2", "2"]
    assert not {"--dp-size", "--nnodes", "--dist-init-addr"} & set(command.argv)
    assert not {"--pp-size", "--ep-size"} & set(build(spec(tp=4)).argv)


def test_no_nccl_port_with_data_parallel() -> None:
    command = build(spec(tp=2, dp=2))
    assert value(command, "--dp-size") == "2"
    assert "--nccl-port" not in command.argv


def test_request_limits_are_split_among_replicas() -> None:
    command = build(spec(dp=4))
    assert value(command, "--max-running-requests") == "2"
    assert value(command, "--max-queued-requests") == "5"
    assert value(build(spec(dp=4, max_queued=0)), "--max-queued-requests") == "2", "an engine with 0 refuses all"


def test_multi_host_rank_and_rendezvous() -> None:
    group = spec(tp=4, hosts=[Host(node="n1", gpus=["0", "1"]), Host(node="n2", gpus=["2", "3"])])
    for rank, gpus in enumerate(("0,1", "2,3")):
        command = build(group, host=rank, leader="10.0.0.1")
        assert value(command, "--nnodes") == "2"
        assert value(command, "--node-rank") == str(rank)
        assert value(command, "--dist-init-addr") == "10.0.0.1:12261"
        assert "--nccl-port" not in command.argv
        assert command.env["CUDA_VISIBLE_DEVICES"] == gpus
    with pytest.raises(ConfigError, match="needs the first host"):
        build(group)


def test_ranks_talk_on_loopback_unless_they_have_peers_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    def interfaces(**fields: Any) -> list[str | None]:
        env = build(spec(tp=2, **fields), address="10.0.0.1", leader="10.0.0.1").env
        return [env.get("GLOO_SOCKET_IFNAME"), env.get("NCCL_SOCKET_IFNAME")]

    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "eth0")  # a host's setting for its groups on several hosts
    assert interfaces() == interfaces(role="prefill") == ["lo", "lo"]
    assert interfaces(env={"NCCL_SOCKET_IFNAME": "ib0"}) == ["lo", "ib0"]
    assert interfaces(hosts=[Host(node="n1"), Host(node="n2")]) == [None, None]
    assert interfaces(engine_args=["--load-format", "remote_instance"]) == [None, None]


def test_an_engine_sees_the_gpus_of_its_group_in_the_order_of_the_bus() -> None:
    uuid = "GPU-5a3e2f40-0000-1111-2222-333344445555"
    command = build(spec(hosts=[Host(node="n1", gpus=[uuid])], env={"CUDA_VISIBLE_DEVICES": "7"}))
    assert command.env["CUDA_VISIBLE_DEVICES"] == uuid
    assert command.env["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"
    assert "CUDA_DEVICE_ORDER" not in build(spec()).env
    assert build(spec(env={"CUDA_VISIBLE_DEVICES": "7"})).env["CUDA_VISIBLE_DEVICES"] == "7"


def test_role_sets_disaggregation_mode() -> None:
    prefill = build(spec(role="prefill"))
    decode = build(spec(role="decode"))
    assert value(prefill, "--disaggregation-mode") == "prefill"
    assert value(decode, "--disaggregation-mode") == "decode"
    assert "--max-queued-requests" not in (*prefill.argv, *decode.argv)
    assert value(prefill, "--max-running-requests") == "8"
    # base + 140 + the launch's count, as the rendezvous is base + 260 + the count
    assert value(prefill, "--disaggregation-bootstrap-port") == "12141"
    assert "--disaggregation-bootstrap-port" not in decode.argv
    assert "--disaggregation-mode" not in build(spec()).argv


def test_keys_are_in_the_file_and_never_in_arguments_or_environment() -> None:
    command = build(spec())
    assert yaml.safe_load(argv.key_file(KEY, "other")) == {"api-key": KEY, "admin-api-key": "other"}
    assert value(command, "--config") == "/run/infctl/keys/a.yaml"
    assert not any("api-key" in a for a in command.argv)
    assert not any("key" in name.lower() for name in command.env)


def test_crash_diagnostics_are_always_off() -> None:
    command = build(spec(env={"SGLANG_PYSPY_DUMP_BEFORE_CRASH": "1", "MINE": "x"}))
    assert command.env["SGLANG_PYSPY_DUMP_BEFORE_CRASH"] == "0"
    assert command.env["SGLANG_CUDA_COREDUMP_BEFORE_CRASH"] == "0"
    assert command.env["MINE"] == "x"


def test_only_named_variables_are_inherited_and_metrics_folders_never() -> None:
    own = {"PATH": "/bin", "SECRET_TOKEN": "x", "PROMETHEUS_MULTIPROC_DIR": "/m", "NOTIFY_SOCKET": "/n"}
    env = spawn.scrubbed_env(own, {"A": "1", "PROMETHEUS_MULTIPROC_DIR": "/other"})
    assert env == {"PATH": "/bin", "A": "1"}


def test_only_deterministic_and_simulated_groups_share_a_seed() -> None:
    assert "--random-seed" not in build(spec(engine="sglang")).argv
    assert value(build(spec(engine="sglang", deterministic=True)), "--random-seed") == "42"
    assert value(build(spec(engine="sim")), "--random-seed") == "42"  # stored known answers depend on it


def test_defaults_give_way_to_the_groups_own_arguments() -> None:
    assert value(build(spec(engine_args=["--random-seed", "7"])), "--random-seed") == "7"
    assert value(build(spec(deterministic=True, engine_args=["--random-seed", "7"])), "--random-seed") == "7"
    assert value(build(spec(engine_args=["--watchdog-timeout", "900"])), "--watchdog-timeout") == "900"


@pytest.mark.parametrize("hang", [5, 300, 3000])
def test_no_timer_of_the_engine_fires_before_the_hang_deadline(hang: float) -> None:
    command = build(spec(role="decode", health=Health(hang=hang), engine_args=["--tokenizer-worker-num", "2"]))
    torch_default = 600
    assert float(value(command, "--watchdog-timeout")) > hang
    assert (float(value(command, "--dist-timeout")) if "--dist-timeout" in command.argv else torch_default) > hang
    assert int(command.env["SGLANG_DISAGGREGATION_WAITING_TIMEOUT"]) > hang
    assert int(command.env["SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT"]) > hang
    assert int(command.env["SGLANG_UVICORN_WORKER_HEALTHCHECK_TIMEOUT"]) > hang


def test_a_timeout_below_the_hang_deadline_is_raised_with_a_warning() -> None:
    warnings: list[str] = []
    command = build(spec(engine_args=["--watchdog=9", "--dist-timeout", "30", "--dtype", "9"]), warn=warnings.append)
    assert command.argv[-5:] == ("--watchdog=360", "--dist-timeout", "360", "--dtype", "9")
    assert len(warnings) == 2 and all("hangSeconds" in warning for warning in warnings)


def test_the_folder_of_the_interpreter_leads_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/bin")
    assert build(spec(python="/venv/bin/python")).env["PATH"] == "/venv/bin:/bin"
    assert build(spec(python="/venv/bin/python", env={"PATH": "/cuda"})).env["PATH"] == "/venv/bin:/cuda"


def test_local_media_files_are_off_by_default() -> None:
    off = "--no-allow-local-media-files"
    assert off in build(spec(), features=["local_media_flag"]).argv
    assert off not in build(spec()).argv
    assert (
        off not in build(spec(engine_args=["--allowed-local-media-paths", "/img"]), features=["local_media_flag"]).argv
    )


def test_a_removed_name_of_a_tool_call_parser_is_replaced() -> None:
    command = build(spec(engine_args=["--tool-call-parser", "glm45", "--reasoning-parser", "glm45"]))
    assert (value(command, "--tool-call-parser"), value(command, "--reasoning-parser")) == ("glm", "glm45")


@pytest.mark.parametrize(
    ("argument", "why"),
    [
        ("--skip_tokenizer_init", "breaks recovery"),
        ("--skip-tokenizer", "breaks recovery"),
        ("--preferred-sampling-params", "parameters as JSON"),
        ("--skip-tokenizer-init", "stop strings"),
        ("--api-key=abc", "each launch"),
        ("--admin-api", "each launch"),
        ("--port", "use spec.port"),
        ("--model", "use spec.modelPath"),
        ("--tp", "use spec.tensorParallel"),
        ("--weight-version=x", "use spec.revision"),
        ("--config", "which holds the keys"),
    ],
)
def test_reserved_and_unsafe_flags_are_refused(argument: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        build(spec(engine_args=[argument, "x"]))


def test_every_refusal_is_named_at_once() -> None:
    args = ["--port", "1", "--skip-tokenizer-init", "--sleep-on-idle", "--device", "cpu"]
    with pytest.raises(ConfigError) as caught:
        build(spec(engine_args=args))
    assert len(caught.value.message.split("; ")) == 2


def test_an_unknown_engine_and_a_model_name_with_a_colon_are_refused() -> None:
    with pytest.raises(ConfigError, match="engine 'vllm'"):
        build(spec(engine="vllm"))
    with pytest.raises(ConfigError, match="base:adapter"):
        build(spec(), served="a:b")


def test_each_launch_gets_another_rendezvous_port_inside_the_groups_range() -> None:
    over_hosts = [argv.rendezvous_port(12000, n, 3) for n in range(80)]
    assert len(set(over_hosts)) > 20 and max(over_hosts) + 13 < 12000 + argv.PORT_STEP
    ports = [argv.rendezvous_port(12000, n) for n in range(80)]
    assert len(set(ports)) == argv.RENDEZVOUS_PORTS
    assert min(ports) == 12260
    assert max(ports) < 12000 + argv.PORT_STEP
    assert all(a != b for a, b in pairwise(ports))


@pytest.mark.parametrize(
    ("more", "uses"),
    [
        ({"engine": "sglang"}, True),
        ({"engine": "sglang", "engine_args": ["--device", "cuda"]}, True),
        ({"engine": "sglang", "engine_args": ["--mem-fraction-static", "0.5", "--device", "cpu"]}, False),
        ({"engine": "sglang", "engine_args": ["--device=cpu"]}, False),
        ({"engine": "sim"}, False),
        ({"engine": "sim", "hosts": [Host(node="n1", gpus=["0"])]}, True),
    ],
)
def test_uses_gpus(more: dict[str, Any], uses: bool) -> None:
    assert argv.uses_gpus(spec(**more)) is uses


@pytest.mark.parametrize("flag", ["--incremental-streaming-output", "--incremental_streaming_output", "--incremental"])
def test_incremental_output_flag_never_reaches_the_engine(flag: str) -> None:
    assert build(spec(engine_args=[flag])).argv == build(spec(engine_args=[])).argv
