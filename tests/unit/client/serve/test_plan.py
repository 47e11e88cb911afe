"""What `infctl serve --dry-run` makes of an SGLang command line and of the machine."""

import os
import shlex
import sys

import pytest
import yaml

from infctl.cli.entry import run
from infctl.config.documents.load import load_documents
from infctl.domain.engine.flags import BREAKS_RECOVERY, RESERVED
from tests.support.gpu import nvml

CPU = f"org/model --device cpu --python {sys.executable}"
SIM = "org/model --engine sim"


@pytest.fixture
def serve(capsys, monkeypatch, tmp_path):
    """Run `infctl serve LINE`, and return its exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return lambda line: (run(["serve", *shlex.split(line)]), *capsys.readouterr())


@pytest.fixture
def plan(serve):
    """Return the pool's spec, its template and the notes of a dry run, which `apply` must accept."""

    def dry_run(line):
        code, out, err = serve(f"--dry-run -o yaml {line}")
        assert code == 0, err
        load_documents([("out.yaml", out)])
        pool = yaml.safe_load(out)["spec"]
        return pool, pool["template"], err

    return dry_run


@pytest.fixture
def gpus(monkeypatch, tmp_path):
    scenario = nvml.Scenario(tmp_path, count=8)
    for name, value in (scenario.env | {"LD_LIBRARY_PATH": str(nvml.library().parent)}).items():
        monkeypatch.setenv(name, value)
    return scenario


@pytest.mark.parametrize(
    "line",
    [
        "org/model --tp 2 --served-model-name chat --context-length 32768 --max-running-requests 8 --dtype half",
        "--model-path=org/model --tensor-parallel-size=2 --served chat --context-len 32Ki --max-running 8 --dtype half",
        "--tp-size 4 --tensor 2 org/model --served_model_name=chat --context-l=32.768k --max-run=8 --dtype half",
        "python3 -m sglang.launch_server --model org/model --config all.yaml --tp 2 --dtype half",
    ],
)
def test_every_spelling_gives_the_same_group(plan, tmp_path, line):
    (tmp_path / "all.yaml").write_text(
        "tp: 8\nserved-model-name: chat\ncontext_length: 32768\nmax-running-requests: 8\n"
    )
    pool, group, _ = plan(f"{line} --engine sim")
    assert (pool["model"], group["modelPath"], group["engineArgs"]) == ("chat", "org/model", ["--dtype", "half"])
    assert (group["tensorParallel"], group["contextLength"], group["maxRunning"]) == (2, 32768, 8)


def test_a_config_file_comes_before_the_flags_that_override_it(plan, tmp_path):
    (tmp_path / "c.yaml").write_text(
        "dtype: half\ntrust-remote-code: true\nenable-lora: false\nlora-paths: [a=/x, b=/y]\n"
        "json-model-override-args: {n: 1}\nchunked-prefill-size: -1\n"
    )
    _, group, _ = plan(f"{SIM} --dtype float32 --config=c.yaml")
    assert shlex.join(group["engineArgs"]) == (
        "--dtype=half --trust-remote-code --lora-paths a=/x b=/y '--json-model-override-args={\"n\": 1}' "
        "--chunked-prefill-size=-1 --dtype float32"
    )


def test_data_parallel_limits_are_per_replica_as_in_sglang(plan):
    _, group, _ = plan(f"{CPU} --dp 2 --max-running-requests 5 --max-queued-requests 7")
    assert (group["dataParallel"], group["maxRunning"], group["maxQueued"]) == (2, 10, 14)
    assert group["env"]["SGLANG_CPU_OMP_THREADS_BIND"] == "auto"


def test_dp_attention_becomes_attn_dp_size(plan):
    _, group, _ = plan(f"{SIM} --tp 8 --dp 4 --ep 8 --enable-dp-attention")
    assert (group["tensorParallel"], group["dataParallel"], group["expertParallel"]) == (8, 1, 8)
    assert group["engineArgs"] == ["--attn-dp-size", "4"]


def test_tokenizer_workers_reach_the_engine(plan):
    _, group, _ = plan(f"{SIM} --tokenizer-worker-num 4")
    assert group["engineArgs"] == ["--tokenizer-worker-num", "4"]


def test_defaults_of_unsupported_flags_are_accepted(plan):
    line = "--nnodes 1 --node-rank 0 --tokenizer-path org/model --nccl-port 5000"
    _, group, notes = plan(f"{SIM} {line} --weight-version 20260101")
    assert (group["engineArgs"], group["revision"]) == ([], "v20260101")
    assert "--nccl-port is ignored" in notes and "requests pause after a crash" in notes


@pytest.mark.parametrize("flag", sorted({*RESERVED, *BREAKS_RECOVERY} - {"--help"}))
def test_no_reserved_flag_reaches_the_engine(serve, flag):
    code, out, err = serve(f"{SIM} --dry-run {flag}=2")
    assert code in (0, 2), err
    assert f"{flag}=" not in out and "spec.hosts[]" not in err and "is set by infctl" not in err


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"{SIM} --nnodes 2", "use infctl deploy"),
        (f"{SIM} --disaggregation-mod=prefill", "a group of each role"),
        (f"{SIM} --skip-tokenizer", "would carry no text"),
        (f"{SIM} --config bad.yaml", "--skip-tokenizer-init breaks recovery"),
        (f"{SIM} --config missing.yaml", "no such file"),
        (f"{SIM} --preferred-sampling-params 3", "parameters as JSON"),
        (f"{SIM} --tp two", "expected a whole number"),
        (f"{SIM} --tp", "needs a value"),
        (f"{SIM} --a=secret", "--a is ambiguous"),
        (f"{SIM} --model other/model", "more than one model"),
        (f"{SIM} --port 70000", "from 0 to 65535"),
        (f"{SIM} --replicas 0", "expected 1 to"),
        (f"{SIM} --ssl-keyfile k", "must be given together"),
        (f"{SIM} --enable-determ --speculative-algo EAGLE", "speculative decoding"),
        ("llama3:8b", "an Ollama model"),
        ("https://huggingface.co/org/model/tree/main", "infctl serve org/model\n"),
        (f"{SIM} --replica 2", "use --replicas"),
        (f"{SIM} --max_model_len=4096", "use --context-length"),
        (f"{SIM} --runtime docker", "needs --image"),
        ("--tp 2", "no model is given"),
        ("./nowhere/model", "neither a folder nor"),
        (".", "not a folder with a config.json"),
        (CPU, f"SGLang is not installed in {sys.executable}"),
        (CPU, "replace --python with --install"),
    ],
)
def test_a_line_that_cannot_work_is_refused_before_anything_starts(serve, tmp_path, line, message):
    (tmp_path / "bad.yaml").write_text("skip-tokenizer-init: true\n")
    code, out, err = serve(line)
    assert (code, out) == (2, "") and message in err and "secret" not in err
    assert not list(tmp_path.glob("state/**/etcd"))


def test_the_engine_gets_its_variables_but_no_secret(plan, monkeypatch):
    variables = {"NCCL_DEBUG": "INFO", "SGLANG_ADMIN_API_KEY": "secret", "HF_TOKEN": "secret", "EDITOR": "vi"}
    for name, value in (variables | {"HF_ENDPOINT": "https://me:secret@hub.example"}).items():
        monkeypatch.setenv(name, value)
    pool, group, notes = plan(f"{SIM} --api-key secret --admin-api=secret")
    assert set(variables) & set(group["env"]) == {"NCCL_DEBUG"}
    assert "secret" not in f"{pool} {group}" and "SGLANG_ADMIN_API_KEY is not passed" in notes


def test_sglang_is_found_beside_its_command(plan, monkeypatch, tmp_path):
    (tmp_path / "env").mkdir()
    for name in ("sglang", "python"):
        (tmp_path / "env" / name).write_text("#!/bin/sh\n")
        (tmp_path / "env" / name).chmod(0o755)
    (tmp_path / "sglang").symlink_to("env/sglang")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("INFCTL_SGLANG_ENV", raising=False)
    assert plan("org/model --device cpu")[1]["python"] == str(tmp_path / "env" / "python")


def indexes(pool):
    return [int(uuid[-12:]) for uuid in pool["placement"]["gpus"]]


def test_the_replicas_get_only_free_gpus(plan, gpus):
    gpus.gpu(1, owner=f"4242 {2**30}")
    gpus.gpu(2, ret=15)
    pool, _, notes = plan("org/model --replicas 2 --tp 2")
    assert indexes(pool) == [0, 3, 4, 5, 6, 7]
    assert "GPU 1 is skipped: process 4242" in notes and "2 of 6 free GPUs stay idle" in notes


def test_small_processes_and_unified_memory_leave_a_gpu_free_and_mig_instances_count(plan, gpus):
    gpus.configure(count=3)
    gpus.gpu(0, owner=f"4242 {30 << 20}")
    gpus.gpu(1, numa=1, used=40 << 30)
    for number in (10, 11):
        gpus.instance(2, f"MIG-00000000-0000-0000-0000-{number:012d}")
    assert indexes(plan("org/model --replicas 4")[0]) == [0, 1, 10, 11]
    assert "NCCL cannot connect MIG instances" in plan("org/model --tp 2")[2]


def test_visible_devices_and_the_base_gpu_are_honoured(plan, gpus, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,GPU-00000000-0000-0000-0000-000000000006,5,4")
    assert indexes(plan("org/model --replicas 2 --base-gpu-id 1 --gpu-id-step 2")[0]) == [6, 4]


@pytest.mark.parametrize(("count", "message"), [(3, "4 needed (2 x 2 ranks), 3 found"), (0, "add --device cpu")])
def test_too_few_gpus_are_refused(serve, gpus, count, message):
    gpus.configure(count=count)
    code, _, err = serve("org/model --replicas 2 --tp 2 --python true")
    assert code == 2 and message in err


@pytest.mark.parametrize("name", ["3.10", "00123456", "1e3", "no"])
def test_config_text_stays_as_typed(plan, tmp_path, name):
    (tmp_path / "c.yaml").write_text(f"served-model-name: {name}\nrandom-seed: 1e3\n", encoding="utf-16")
    pool, group, _ = plan(f"{SIM} --config c.yaml")
    assert (pool["model"], group["engineArgs"]) == (name, ["--random-seed=1000"])


def test_config_false_turns_a_default_off(plan, tmp_path):
    (tmp_path / "c.yaml").write_text("enable_tf32_matmul: false\ntrust-remote-code: false\n")
    _, group, _ = plan(f"{SIM} --config c.yaml")
    assert group["engineArgs"] == ["--no-enable-tf32-matmul"]


@pytest.mark.parametrize("line", ["api-key:", "admin_api_key: ''", "api-key: []"])
def test_config_refuses_an_empty_key(serve, tmp_path, line):
    (tmp_path / "c.yaml").write_text(line)
    code, _, err = serve(f"{SIM} --dry-run --config c.yaml")
    assert code == 2 and "c.yaml:1" in err


def test_proxy_fabric_and_compiler_variables(plan, monkeypatch):
    names = {"FI_PROVIDER", "CPATH", "TILELANG_CACHE_DIR", "ROCM_QUICK_REDUCE_QUANTIZATION"}
    names.add("SGLANG_USE_AITER_FP8_PER_TOKEN")
    for name in (*names, "https_proxy"):
        monkeypatch.setenv(name, "value")
    _, group, notes = plan(SIM)
    assert names <= set(group["env"])
    assert "https_proxy is not passed" in notes


@pytest.mark.parametrize("model", ["model.gguf", "org/model/q4.gguf", "s3://bucket/model"])
def test_gguf_and_object_stores_are_refused(serve, model):
    code, _, err = serve(f"{model} --dry-run")
    assert code == 2 and "infctl reads config.json" in err


def test_cpu_standby_gets_a_share_of_memory(plan):
    assert "--max-total-tokens" in plan(f"{CPU} --standby")[1]["engineArgs"]
    assert "--max-total-tokens" not in plan(CPU)[1]["engineArgs"]


def test_a_busy_gpu_is_used_only_on_purpose(plan, gpus, monkeypatch):
    gpus.configure(count=2)
    gpus.gpu(0, total=32 << 30, used=20 << 30, owner=f"4242 {20 << 30}")
    gpus.gpu(1, total=32 << 30, used=3 << 30, owner=f"4243 {3 << 30}")
    assert indexes(plan("org/model")[0]) == [1]
    assert "too few free GPUs" in plan("org/model --tp 2")[2]
    assert indexes(plan("org/model --tp 2 --mem-fraction-static 0.3")[0]) == [0, 1]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,-1,1")
    assert indexes(plan("org/model")[0]) == [0]


def test_a_large_gpu_with_a_desktop_beats_a_small_idle_one(plan, gpus):
    gpus.configure(count=2)
    gpus.gpu(0, total=4 << 30, used=0)
    gpus.gpu(1, total=32 << 30, used=3 << 30, owner=f"4243 {3 << 30}")
    assert indexes(plan("org/model")[0]) == [1]


@pytest.mark.parametrize(("command", "hint"), [("stop", "serve --stop"), ("chat", "infctl serve MODEL")])
def test_other_commands_point_to_serve(serve, capsys, command, hint):
    assert run([command]) != 0
    assert hint in capsys.readouterr().err


@pytest.mark.parametrize(("cap", "expected"), [(8, 8), (4096, 256)])
def test_a_cap_works_with_engines_that_lack_the_flag(plan, cap, expected):
    _, group, _ = plan(f"{SIM} --max-running-requests-cap {cap}")
    assert (group["maxRunning"], group["engineArgs"]) == (expected, [])
