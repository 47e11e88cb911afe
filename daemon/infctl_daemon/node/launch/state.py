"""The in-memory state of one launch on this host."""

import asyncio
import hashlib
import secrets
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec

from infctl.config.host_address import LOOPBACK, in_url
from infctl.domain.causes import Precedence
from infctl.store.records.cluster import FeatureUse, GroupSpec, LaunchPlan, PoolSpec
from infctl.store.spec_hash import launch_hash
from infctl_daemon.engine import roles
from infctl_daemon.engine.canary import Canary
from infctl_daemon.engine.client import EngineClient, Parsers
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.node.launch.kv_feed import KvFeed
from infctl_daemon.proc import spawn
from infctl_daemon.proc.container import UNKNOWN, Container, ExitStatus
from infctl_daemon.proc.state_file import EngineFacts
from infctl_daemon.proc.tree import ProcessTree, WatchedProcess


def _new_key() -> str:
    # starts with a letter: the engine turns its config file into arguments, where '-…' would be a flag
    return "k" + secrets.token_hex(24)


@dataclass(frozen=True, slots=True)
class ExitInfo:
    """What is known after a launch has ended: the main process's exit status and the number of OOM kills."""

    status: ExitStatus = UNKNOWN
    oom_kills: int = 0
    container: str = ""


class Launch(EngineFacts):
    """The state of one launch, filled in as it starts."""

    name: str
    spec: GroupSpec
    pool: PoolSpec
    generation: int
    node_rank: int = 0  # this host's index in the placement
    plan: LaunchPlan | None = None  # for a multi-host launch; written by the owner
    lease: int = 0  # the node's lease when the generation was claimed
    api_key: str = msgspec.field(default_factory=_new_key)
    admin_key: str = msgspec.field(default_factory=_new_key)
    commit: str = ""  # where modelPath is a Hugging Face id: the pool's commit,
    snapshot: str = ""  # and the local folder that holds it
    tokenizer_snapshot: str = ""  # the local folder, if --tokenizer-path is a Hugging Face id
    model: ModelIdentity | None = None
    address: str = LOOPBACK
    port: int = 0
    encrypted: bool = False  # the engine serves TLS
    bootstrap_port: int = 0  # of a prefill worker
    gate_port: int = 0  # of a standby, until it is released
    loads_early: bool = False  # it loads as a standby, because its group cannot claim a generation
    standby_inputs: str = ""  # a digest of what it was prepared from, if it began as a standby
    engine: EngineClient | None = None
    canary: Canary | None = None
    kv_feed: KvFeed | None = None  # if the engine publishes KV events to this daemon
    kv_bytes: int | None = None  # the size of the pool's KV store at the last sweep; None: it cannot be used
    is_kv_usable: bool = True  # until a sweep fails
    kv_use: str = ""  # a `KvUse`
    kv_store_limit: int | None = None  # in bytes, once a sweep has told
    kv_store_tokens: int = 0  # how many fit into that
    container: Container | None = None
    tree: ProcessTree | None = None
    key_path: Path | None = None
    started: float = 0.0  # epoch seconds
    start_seconds: dict[str, float] = msgspec.field(default_factory=dict)  # of each finished stage of the start
    stage_began: float = msgspec.field(default_factory=time.monotonic)
    engine_stages: dict[str, float] = msgspec.field(default_factory=dict)  # the seconds that SGLang itself reports
    reported_features: dict[str, FeatureUse] = msgspec.field(default_factory=dict)
    checked: bool = False  # its canary has passed
    parsers: Parsers | None = None  # once they are known
    version: str = ""  # the engine's, once reported
    conversation_seconds: float = 0.0  # set by a drain, for its endpoint
    rank_stopped: bool = False  # by a signal; the health watch sets it
    ranks_unseen_since: float = 0.0  # monotonic
    ending: bool = False
    first_exit: WatchedProcess | None = None  # the process whose exit ended the launch
    precedence: Precedence = Precedence.UNKNOWN  # of that exit
    xid: int | None = None  # the first that has named one of its processes
    exception: str = ""  # that ended its start
    starting: asyncio.Event = msgspec.field(default_factory=asyncio.Event)  # set when the start succeeds or fails
    has_settings: asyncio.Event = msgspec.field(default_factory=asyncio.Event)  # set when the engine has reported them
    hurry: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    recording: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    exit_info: ExitInfo | None = None  # set once it has ended

    def finish_stage(self, stage: str, parts: dict[str, float] | None = None) -> None:
        """Note the time since the previous stage. `parts` of it are listed as stages of their own."""
        now = time.monotonic()
        parts = parts or {}
        remainder = max(0.0, now - self.stage_began - sum(parts.values()))
        stages = {name: round(seconds, 2) for name, seconds in {stage: remainder, **parts}.items()}
        self.start_seconds = self.start_seconds | stages
        self.stage_began = now

    @property
    def task(self) -> str:
        """The task of a loaded embedding or rerank engine, else ""."""
        return self.engine.task if self.engine else ""

    @property
    def has_store_in_memory(self) -> bool:
        return bool(self.kv_identity) and self.pool.kv_store is not None and self.pool.kv_store.is_in_memory

    @property
    def settings_hash(self) -> str:
        return launch_hash(self.spec, self.pool.model, self.pool.kv_store)

    @property
    def url(self) -> str:
        return self.url_at(self.address)

    def url_at(self, address: str) -> str:
        """Return the engine's URL at `address`, or at its own address if that is ""."""
        return f"{'https' if self.encrypted else 'http'}://{in_url(address or self.address)}:{self.port}"

    @property
    def titles(self) -> list[str]:
        """The titles of the serving processes."""
        return (
            [process.title for process in self.tree.living if roles.is_serving_process(process.title, process.parent)]
            if self.tree
            else []
        )

    def code_of(self, process: WatchedProcess) -> int | None:
        """Return a process's exit code, or minus its signal, if that is known without waiting."""
        if process.status is None and self.container is not None and process.ident == self.container.main:
            code = self.container.status_now().returncode
            return self.exit_info.status.returncode if code is None and self.exit_info else code
        return process.status

    def status_of(self, process: WatchedProcess) -> str:
        code = self.code_of(process)
        return "" if code is None else spawn.exit_text(code)


def digest(spec: GroupSpec) -> str:
    """Return a short digest of a specification."""
    return hashlib.sha256(msgspec.json.encode(spec)).hexdigest()[:16]
