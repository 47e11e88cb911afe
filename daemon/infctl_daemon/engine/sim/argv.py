"""The simulator's command line: the SGLang flags that infctl uses, plus `--sim-*` options.

Other SGLang flags are accepted with a warning, so the daemon builds the same command line for both engines.
"""

import argparse
import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from infctl.domain.parsing.tool_formats import current_name
from infctl_daemon.engine.sim.lora import parse_paths

log = logging.getLogger("sim")

# `forgetful` sends the right receipt and restores nothing
PLUGIN_MODES = ("working", "missing", "wrong-receipt", "forgetful")
_DEEP_TOKEN = 120_000  # a coding agent's context; with full attention this token costs 3 to 10 times the first
_PCIE_RATE = 50e9  # bytes a second to one GPU over PCIe 5
_TOKEN_BYTES = 64  # a stored block then has 4 KiB


@dataclass(frozen=True)
class Options:
    """What the processes of one simulated engine need to know. Times are seconds."""

    model_path: str
    tokenizer_path: str
    host: str = "127.0.0.1"
    port: int = 30000
    world_size: int = 1
    attn_dp_size: int = 1
    nnodes: int = 1
    node_rank: int = 0
    dist_init_addr: str | None = None
    join_seconds: float = 300.0
    api_key: str | None = None
    admin_api_key: str | None = None
    ssl_certfile: str | None = None
    ssl_keyfile: str | None = None
    ssl_refresh: bool = False
    served_model_name: str | None = None
    weight_version: str = "default"
    random_seed: int = 0
    context_length: int | None = None
    max_running_requests: int = 256
    max_queued_requests: int | None = None
    max_total_tokens: int = 200_000
    chunked_prefill_size: int = 8192
    speculative_algorithm: str | None = None
    speculative_num_steps: int = 3
    speculative_eagle_topk: int = 1
    speculative_num_draft_tokens: int = 4
    stream_interval: int = 1
    watchdog_timeout: float = 300.0
    deterministic: bool = False
    is_embedding: bool = False
    strict_thinking: bool = False
    radix_cache: bool = True
    dtype: str = "auto"
    kv_cache_dtype: str = "auto"
    hierarchical_cache: bool = False
    keeps_no_prefix: bool = False
    hicache_ratio: float | None = None
    hicache_host_memory_mode: str = "cache"
    hicache_host_memory_fraction: float = 0.8
    hicache_write_policy: str = "write_through"
    host_memory_bytes: float = math.inf
    hicache_size: int = 0
    hicache_storage_backend: str | None = None
    kv_store_config: str | None = None
    kv_events_config: str | None = None
    metrics: bool = False
    lora: bool = False
    lora_paths: dict[str, str] = field(default_factory=dict)
    max_loaded_loras: int | None = None
    reasoning_parser: str | None = None
    tool_call_parser: str | None = None
    mode: str = "null"
    bootstrap_port: int = 8998
    gate_port: int = 0
    import_seconds: float = 0.0
    load_seconds: float = 0.3
    load_shards: int = 0
    prefill_rate: float = 8000.0
    prefill_depth_factor: float = 1.0
    kv_bytes_per_token: int = _TOKEN_BYTES
    host_read_rate: float = _PCIE_RATE
    store_read_rate: float = math.inf
    decode_seconds: float = 0.05
    decode_seconds_each: float = 0.0
    first_token_seconds: float = 0.02
    first_use_seconds: float = 0.0
    steps_per_turn: int = 1
    eos_every: int = 0
    recite: bool = False
    plugin: str = "working"
    poison_token: int | None = None
    poison_after: int = 0
    fail_start_if: str = ""
    crash_above_running: int = 0
    idle_seconds: float = 0.25
    crash_delay: float = 0.2
    diagnostics_seconds: float = 5.0
    coredump_seconds: float = 60.0
    drain_poll: float = 0.5
    transfer_seconds: float = 0.005
    lost_prefill_seconds: float = 6.0
    named_memory: bool = False
    admin_port: int | None = None
    faults: tuple[str, ...] = field(default=())

    @property
    def watchdog_seconds(self) -> float:
        """When the watchdog acts: SGLang's does between once and one and a half times its limit."""
        return self.watchdog_timeout * 1.25

    @property
    def reserved_tokens(self) -> int:
        """Return the tokens that EAGLE's drafts take from the length of every request."""
        if self.speculative_algorithm not in ("EAGLE", "EAGLE3", "FROZEN_KV_MTP"):
            return 0
        return max(self.speculative_eagle_topk * self.speculative_num_steps, self.speculative_num_draft_tokens)

    @property
    def running_per_rank(self) -> int:
        return max(1, min(self.max_running_requests // self.attn_dp_size, self.max_total_tokens // 2))  # as in SGLang

    @property
    def chunk_per_rank(self) -> int:
        return self.chunked_prefill_size // self.attn_dp_size

    @property
    def drafts(self) -> int:
        """The most tokens that one decode step can give a request."""
        return max(1, self.speculative_num_draft_tokens) if self.speculative_algorithm else 1

    @property
    def ranks(self) -> range:
        """The ranks that run on this node."""
        share = self.world_size // self.nnodes
        return range(self.node_rank * share, (self.node_rank + 1) * share)

    @property
    def token_bytes_per_gpu(self) -> float:
        """The GPUs of an attention rank divide each token's KV."""
        return self.kv_bytes_per_token / max(1, self.world_size // self.attn_dp_size)

    @property
    def is_buffer_only(self) -> bool:
        return self.hicache_host_memory_mode == "buffer_only"

    @property
    def requested_host_ratio(self) -> float:
        return self.hicache_ratio or (1.2 if self.is_buffer_only else 2.0)

    @property
    def host_ratio(self) -> float:
        """As in SGLang, the default shrinks to the free memory."""
        if self.hicache_ratio or self.hicache_size or not self.hierarchical_cache:
            return self.requested_host_ratio
        bytes_per_gpu = self.host_memory_bytes * self.hicache_host_memory_fraction / len(self.ranks)
        return min(self.requested_host_ratio, bytes_per_gpu / (self.max_total_tokens * self.token_bytes_per_gpu))

    @property
    def host_tokens(self) -> int:
        """The size of each attention rank's host tier or buffer; 0 without one."""
        if not self.hierarchical_cache:
            return 0
        if self.hicache_size > 0:
            return int(self.hicache_size * 1e9 / self.token_bytes_per_gpu)
        return int(self.max_total_tokens * self.host_ratio)

    @property
    def host_cache_tokens(self) -> int:
        """How many tokens stay cached with the host tier, including the device's; 0 without a tier."""
        if self.is_buffer_only or not self.hierarchical_cache:
            return 0
        return self.host_tokens + (self.max_total_tokens if self.hicache_write_policy == "write_back" else 0)

    def prefill_seconds(self, start: int, end: int) -> float:
        """Return the time to compute the tokens from `start` to `end`. A token's cost is linear in its position."""
        mean_cost = 1 + (self.prefill_depth_factor - 1) * (start + end) / 2 / _DEEP_TOKEN
        return (end - start) * mean_cost / self.prefill_rate


def _tool_call_parser(name: str) -> str:
    if current_name(name) != name:
        raise argparse.ArgumentTypeError(f"{name} was removed in SGLang 1.0; use {current_name(name)}")
    return name


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="infctl_daemon.engine.sim", allow_abbrev=False, description=__doc__)
    engine = parser.add_argument_group("SGLang flags")
    engine.add_argument("--config", type=Path, help="YAML file with flags; the command line wins")
    engine.add_argument("--model-path", "--model")
    engine.add_argument("--tokenizer-path")
    engine.add_argument("--host", default="127.0.0.1")
    engine.add_argument("--port", type=int, default=30000)
    engine.add_argument("--tp", "--tp-size", "--tensor-parallel-size", dest="tp", type=int, default=1)
    engine.add_argument("--pp", "--pp-size", "--pipeline-parallel-size", dest="pp", type=int, default=1)
    engine.add_argument("--attn-dp-size", type=int, default=1, help="ranks with their own queue and cache")
    engine.add_argument("--nnodes", type=int, default=1)
    engine.add_argument("--node-rank", type=int, default=0)
    engine.add_argument("--dist-init-addr", "--nccl-init-addr")
    engine.add_argument("--dist-timeout", type=float, help="rendezvous timeout (default: the watchdog's)")
    engine.add_argument("--api-key")
    engine.add_argument("--admin-api-key")
    engine.add_argument("--ssl-certfile")
    engine.add_argument("--ssl-keyfile")
    engine.add_argument("--ssl-ca-certs", help="CA for SGLang's own warm-up; clients need no certificate")
    engine.add_argument("--enable-ssl-refresh", action="store_true")
    engine.add_argument("--served-model-name")
    engine.add_argument("--weight-version", default="default")
    engine.add_argument("--random-seed", type=int, default=0)
    engine.add_argument("--context-length", type=int)
    engine.add_argument("--max-running-requests", type=int, default=256)
    engine.add_argument("--max-queued-requests", type=int)
    engine.add_argument("--max-total-tokens", type=int, default=200_000)
    engine.add_argument("--chunked-prefill-size", type=int, default=8192)
    engine.add_argument("--speculative-algorithm", help="steps give several tokens, and seeds are ignored")
    engine.add_argument("--speculative-num-steps", type=int, default=3)
    engine.add_argument("--speculative-eagle-topk", type=int, default=1)
    engine.add_argument("--speculative-num-draft-tokens", type=int, default=4)
    engine.add_argument("--stream-interval", type=int, default=1)
    engine.add_argument("--watchdog-timeout", type=float, default=300.0)
    engine.add_argument("--sleep-on-idle", action="store_true")
    engine.add_argument("--enable-deterministic-inference", action="store_true")
    engine.add_argument("--is-embedding", action="store_true")
    engine.add_argument("--enable-strict-thinking", action="store_true")
    engine.add_argument("--disable-radix-cache", action="store_true")
    engine.add_argument("--dtype", default="auto", help="only reported")
    engine.add_argument("--kv-cache-dtype", default="auto", help="only reported")
    engine.add_argument("--enable-hierarchical-cache", action="store_true", help="a host tier")
    engine.add_argument("--hicache-ratio", type=float, help="the host tier over --max-total-tokens")
    engine.add_argument("--hicache-host-memory-mode", choices=("cache", "buffer_only"), default="cache")
    engine.add_argument("--hicache-host-memory-fraction", type=float, default=0.8, help="of --sim-host-memory-bytes")
    engine.add_argument("--hicache-write-policy", default="write_through")
    engine.add_argument("--hicache-size", type=int, default=0, help="GB for each GPU; overrides --hicache-ratio")
    engine.add_argument("--hicache-storage-backend", help="only reported")
    engine.add_argument("--hicache-storage-backend-extra-config", help="JSON; only infctl's own backend is simulated")
    engine.add_argument("--hybrid-cache-checkpoints-level", help="ignored, as by a model without recurrent state")
    engine.add_argument("--kv-events-config", help="JSON; replay_endpoint is ignored")
    engine.add_argument("--enable-metrics", action="store_true", help="only a count of requests")
    engine.add_argument("--enable-lora", action="store_true")
    engine.add_argument("--lora-paths", nargs="*", default=[], help="NAME=FOLDER …")
    engine.add_argument("--max-loaded-loras", type=int)
    engine.add_argument("--reasoning-parser")
    engine.add_argument("--tool-call-parser", type=_tool_call_parser)
    engine.add_argument("--disaggregation-mode", choices=("null", "prefill", "decode"), default="null")
    engine.add_argument("--disaggregation-bootstrap-port", type=int, default=8998)
    engine.add_argument("--gated-launch-port", type=int, default=0)
    sim = parser.add_argument_group("simulation (times in seconds)")
    sim.add_argument("--sim-import-seconds", type=float, default=0.0, help="start time before the launch gate")
    sim.add_argument("--sim-load-seconds", type=float, default=0.3, help="load time before the port is bound")
    sim.add_argument("--sim-load-shards", type=int, default=0, help="steps of the load's progress bar; 0: no bar")
    sim.add_argument("--sim-prefill-rate", type=float, default=8000.0, help="prompt tokens a second")
    sim.add_argument(
        "--sim-prefill-depth-factor", type=float, default=1.0, help=f"cost of token {_DEEP_TOKEN:,} over the first's"
    )
    sim.add_argument("--sim-keep-no-prefix", action="store_true", help="although it reports a prefix cache")
    sim.add_argument("--sim-kv-bytes-per-token", type=int, default=_TOKEN_BYTES, help="on all GPUs together")
    sim.add_argument("--sim-host-memory-bytes", type=float, default=math.inf, help="what is free for a host tier")
    sim.add_argument("--sim-host-read-rate", type=float, default=_PCIE_RATE, help="bytes a second to each GPU")
    sim.add_argument("--sim-store-read-rate", type=float, default=math.inf, help="bytes a second from the KV store")
    sim.add_argument("--sim-decode-seconds", type=float, default=0.05, help="one decode step of the batch")
    sim.add_argument("--sim-decode-seconds-each", type=float, default=0.0, help="extra for each running request")
    sim.add_argument("--sim-first-token-seconds", type=float, default=0.02, help="fixed cost of a prefill")
    sim.add_argument(
        "--sim-first-use-seconds",
        type=float,
        default=0.0,
        help="stall at the first use of each of: sampling, a seed, a penalty, a grammar, log probabilities",
    )
    sim.add_argument("--sim-steps-per-turn", type=int, default=1, help="tokens of each request sent in one write")
    sim.add_argument("--sim-seed", type=int, help="overrides --random-seed")
    sim.add_argument("--sim-eos-every", type=int, default=0, help="end about every N tokens; 0: never")
    sim.add_argument("--sim-recite", action="store_true", help="answer 'Say exactly: TEXT' with TEXT")
    sim.add_argument("--sim-plugin", choices=PLUGIN_MODES, default="working", help="how the engine plugin behaves")
    sim.add_argument("--sim-poison-token", type=int, help="a prompt with this id crashes the engine")
    sim.add_argument("--sim-poison-after", type=int, default=0, help="it does so only after this many output tokens")
    sim.add_argument("--sim-fail-start-if", default="", metavar="FILE", help="an import fails while this file exists")
    sim.add_argument("--sim-crash-above-running", type=int, default=0, help="more running requests crash the engine")
    sim.add_argument("--sim-idle-seconds", type=float, default=0.25, help="loop interval of an idle scheduler")
    sim.add_argument("--sim-crash-delay", type=float, default=0.2, help="from a rank failure to the exit")
    sim.add_argument("--sim-diagnostics-seconds", type=float, default=5.0, help="how long HTTP freezes on a crash")
    sim.add_argument("--sim-coredump-seconds", type=float, default=60.0, help="extra freeze if a rank is still alive")
    sim.add_argument("--sim-transfer-seconds", type=float, default=0.005, help="time of a KV transfer")
    sim.add_argument(
        "--sim-lost-prefill-seconds", type=float, default=6.0, help="until decode reports a lost prefill engine"
    )
    sim.add_argument("--sim-drain-poll", type=float, default=0.5, help="drain poll interval (SGLang: 5)")
    sim.add_argument(
        "--sim-named-memory", action="store_true", help="leave names in /dev/shm when killed, as SGLang does"
    )
    sim.add_argument("--sim-admin-port", type=int, help="loopback port for POST /fault")
    sim.add_argument("--sim-fault", action="append", default=[], help="kind[:key=value,…], may be repeated")
    return parser


def _read_config_flags(path: Path) -> list[str]:
    """Flags of a YAML file, as SGLang reads them: keys are long flag names, true means a bare flag."""
    import yaml  # a tenth of a second that most starts need not pay

    loaded = yaml.safe_load(path.read_text(encoding="utf-8")) or {}
    if not isinstance(loaded, dict):
        raise SystemExit(f"{path}: expected a mapping of flags")
    flags: list[str] = []
    for key, value in loaded.items():
        flag = "--" + str(key).replace("_", "-")
        if value is True:
            flags.append(flag)
        elif value is not False and value is not None:
            flags += [flag, str(value)]
    return flags


def _node_problem(world_size: int, nnodes: int, node_rank: int, address: str | None) -> str:
    """Why ranks cannot be spread so; "" where they can."""
    if nnodes < 1 or world_size % nnodes:
        return f"--nnodes {nnodes}: {world_size} ranks do not spread evenly over so many nodes"
    if not 0 <= node_rank < nnodes:
        return f"--node-rank {node_rank} is not one of 0 to {nnodes - 1} (--nnodes {nnodes})"
    if nnodes > 1 and not (address or "").rpartition(":")[2].isdigit():
        return f"--nnodes {nnodes} needs --dist-init-addr HOST:PORT, not {address!r}"
    return ""


def parse(argv: Sequence[str]) -> Options:
    """Options of a command line; raises SystemExit on one that cannot be meant."""
    parser = _parser()
    command_line, _ = parser.parse_known_args(argv)
    arguments = [*_read_config_flags(command_line.config), *argv] if command_line.config else list(argv)
    args, unknown = parser.parse_known_args(arguments)
    if unknown:
        log.warning("ignoring flags: %s", " ".join(unknown))
    if not args.model_path:
        parser.error("--model-path is required")
    if bool(args.ssl_certfile) != bool(args.ssl_keyfile):
        parser.error("--ssl-certfile and --ssl-keyfile must be given together")
    for name in ("prefill-depth-factor", "kv-bytes-per-token", "host-read-rate", "store-read-rate"):
        if getattr(args, "sim_" + name.replace("-", "_")) < 1:
            parser.error(f"--sim-{name} must be at least 1")
    world_size = args.tp * args.pp
    problem = _node_problem(world_size, args.nnodes, args.node_rank, args.dist_init_addr)
    if problem:
        parser.error(problem)
    return Options(
        model_path=args.model_path,
        tokenizer_path=args.tokenizer_path or args.model_path,
        host=args.host,
        port=args.port,
        gate_port=args.gated_launch_port,
        import_seconds=args.sim_import_seconds,
        world_size=world_size,
        attn_dp_size=args.attn_dp_size,
        nnodes=args.nnodes,
        node_rank=args.node_rank,
        dist_init_addr=args.dist_init_addr,
        join_seconds=args.dist_timeout or args.watchdog_timeout,
        api_key=args.api_key,
        admin_api_key=args.admin_api_key,
        ssl_certfile=args.ssl_certfile,
        ssl_keyfile=args.ssl_keyfile,
        ssl_refresh=args.enable_ssl_refresh,
        served_model_name=args.served_model_name,
        weight_version=args.weight_version,
        random_seed=args.random_seed if args.sim_seed is None else args.sim_seed,
        context_length=args.context_length,
        max_running_requests=args.max_running_requests,
        max_queued_requests=args.max_queued_requests,
        max_total_tokens=args.max_total_tokens,
        chunked_prefill_size=args.chunked_prefill_size,
        speculative_algorithm="EAGLE" if args.speculative_algorithm == "NEXTN" else args.speculative_algorithm,
        speculative_num_steps=args.speculative_num_steps,
        speculative_eagle_topk=args.speculative_eagle_topk,
        speculative_num_draft_tokens=args.speculative_num_draft_tokens,
        stream_interval=max(1, args.stream_interval),
        watchdog_timeout=args.watchdog_timeout,
        deterministic=args.enable_deterministic_inference,
        is_embedding=args.is_embedding,
        strict_thinking=args.enable_strict_thinking,
        radix_cache=not args.disable_radix_cache,
        dtype=args.dtype,
        kv_cache_dtype=args.kv_cache_dtype,
        hierarchical_cache=args.enable_hierarchical_cache,
        keeps_no_prefix=args.sim_keep_no_prefix,
        hicache_ratio=args.hicache_ratio,
        hicache_host_memory_mode=args.hicache_host_memory_mode,
        hicache_host_memory_fraction=args.hicache_host_memory_fraction,
        hicache_write_policy=args.hicache_write_policy,
        host_memory_bytes=args.sim_host_memory_bytes,
        hicache_size=args.hicache_size,
        hicache_storage_backend=args.hicache_storage_backend,
        kv_store_config=args.hicache_storage_backend_extra_config,
        kv_events_config=args.kv_events_config,
        metrics=args.enable_metrics,
        lora=args.enable_lora or bool(args.lora_paths),
        lora_paths=parse_paths(args.lora_paths),
        max_loaded_loras=args.max_loaded_loras,
        reasoning_parser=args.reasoning_parser,
        tool_call_parser=args.tool_call_parser,
        mode=args.disaggregation_mode,
        bootstrap_port=args.disaggregation_bootstrap_port,
        load_seconds=args.sim_load_seconds,
        load_shards=args.sim_load_shards,
        prefill_rate=args.sim_prefill_rate,
        prefill_depth_factor=args.sim_prefill_depth_factor,
        kv_bytes_per_token=args.sim_kv_bytes_per_token,
        host_read_rate=args.sim_host_read_rate,
        store_read_rate=args.sim_store_read_rate,
        decode_seconds=args.sim_decode_seconds,
        decode_seconds_each=args.sim_decode_seconds_each,
        first_token_seconds=args.sim_first_token_seconds,
        first_use_seconds=args.sim_first_use_seconds,
        steps_per_turn=max(1, args.sim_steps_per_turn),
        eos_every=args.sim_eos_every,
        recite=args.sim_recite,
        plugin=args.sim_plugin,
        poison_token=args.sim_poison_token,
        poison_after=args.sim_poison_after,
        fail_start_if=args.sim_fail_start_if,
        crash_above_running=args.sim_crash_above_running,
        idle_seconds=args.sim_idle_seconds,
        crash_delay=args.sim_crash_delay,
        diagnostics_seconds=args.sim_diagnostics_seconds,
        coredump_seconds=args.sim_coredump_seconds,
        drain_poll=args.sim_drain_poll,
        transfer_seconds=args.sim_transfer_seconds,
        lost_prefill_seconds=args.sim_lost_prefill_seconds,
        named_memory=args.sim_named_memory,
        admin_port=args.sim_admin_port,
        faults=tuple(args.sim_fault),
    )
