"""Resolves and pulls the images of this node's groups, and decides what their containers get from the host.

Invariants: the first node that needs an image records its digest for the revision, and all others use that one; a node
that has that digest never asks a registry; a spec mounts only its model and what node.yaml allows.
"""

import asyncio
import contextlib
import os
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec
import psutil

from infctl.config.node_defaults import IMAGE_RUNTIME
from infctl.domain.engine.mounts import Mount, is_allowed, parse_mount
from infctl.domain.errors import StartFailed, StoreError
from infctl.domain.ids import launch_id
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.images import ImageDigest
from infctl_daemon.engine.argv import uses_gpus
from infctl_daemon.gpu.subprocess_runner import RunResult
from infctl_daemon.node.cluster.events import EventWriter
from infctl_daemon.proc import log_tail, oci, procfs, stuck
from infctl_daemon.proc.drivers import DriverChoice
from infctl_daemon.proc.oci_arguments import ContainerRequest, choose_ids

CACHE_DIR = "/var/cache/infctl-engine"  # inside a container
ROOT_HOME = "/root"
PULL_STALL_SECONDS = 1800.0  # Docker prints nothing during a layer, which may have 10 GB
PROGRESS_SECONDS = 2.0
STORE_RETRY = 0.5
MAX_OUTPUT_BYTES = 256 * 2**20  # a tokenizer.json has up to tens of MB
_INHERITED_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HF_HUB_OFFLINE", "TZ")


@dataclass(frozen=True, slots=True)
class ImageSettings:
    """`images` of node.yaml."""

    runtime: str = IMAGE_RUNTIME
    allowed_mounts: tuple[str, ...] = ()


class _ImageConfig(msgspec.Struct, rename="pascal"):
    env: list[str] | None = None


class LocalImage(msgspec.Struct, rename="pascal"):
    """What `image inspect` prints."""

    id: str
    repo_digests: list[str] | None = None
    config: _ImageConfig | None = None

    @property
    def cache_folder(self) -> str:
        """For what is valid only with this image, below the engines' cache."""
        return f"images/{self.id.rpartition(':')[2][:12]}"

    @property
    def env(self) -> dict[str, str]:
        entries = self.config.env if self.config else None
        return dict(entry.partition("=")[::2] for entry in entries or ())


class Images:
    """Every method takes the spec of a group that has an image."""

    def __init__(
        self,
        settings: ImageSettings,
        state_dir: Path,
        containers: DriverChoice,
        store: Store,
        keys: Keys,
        events: EventWriter,
    ) -> None:
        self.runtime = oci.OciRuntime(settings.runtime, state_dir, containers.driver)
        self._allowed_mounts = settings.allowed_mounts
        self._cache = state_dir / "cache"
        self._user = containers.user
        self._store = store
        self._keys = keys
        self._events = events
        # by the key of the digest
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._local: dict[str, LocalImage] = {}
        self._progress: dict[str, str] = {}

    def _key(self, spec: GroupSpec) -> str:
        assert spec.image is not None
        return self._keys.pool_image(spec.pool, spec.template_hash, spec.image.name)

    def describe_pull(self, spec: GroupSpec) -> str:
        """Return the progress of a running pull, or ""."""
        return self._progress.get(self._key(spec), "")

    async def get(self, spec: GroupSpec) -> LocalImage:
        """Return the result of the last `fetch`, or of a new one."""
        return self._local.get(self._key(spec)) or await self.fetch(spec)

    async def fetch(self, spec: GroupSpec) -> LocalImage:
        """Return the revision's image, pulling it if needed. Raises StartFailed.

        Waits for an unreachable store until it is cancelled: resolving without the store could split the pool.
        """
        assert spec.image is not None
        await asyncio.to_thread(self._check_mounts, spec)  # before a long pull
        key = self._key(spec)
        async with self._locks.setdefault(key, asyncio.Lock()):
            digest = await self._resolve(spec, spec.image.name)
            # runtimes differ in what they call an image's id
            reference = digest.reference or digest.id
            image = await self._inspect(digest.id) or await self._inspect(reference)
            self._local[key] = image or await self._pull(spec, reference)
            with contextlib.suppress(StartFailed, OSError):  # the launch reports why containers do not start
                await self._link_home(spec, self._local[key])
            return self._local[key]

    async def _link_home(self, spec: GroupSpec, image: LocalImage) -> None:
        """Link the files of the image's own home, such as prebuilt kernels, into the home that outlives a launch."""
        marker = self._cache / image.cache_folder / ".linked"
        uid, _ = choose_ids(self.runtime.find_program(), self._user)
        if uid or not _may_move_home(spec, image) or marker.exists():
            return
        argv = ["cp", "-rsn", f"{ROOT_HOME}/.", f"{CACHE_DIR}/{image.cache_folder}"]
        self._cache.mkdir(mode=0o700, exist_ok=True)
        marker.parent.mkdir(parents=True, exist_ok=True)
        result = await self.run(spec, (), argv, {}, oci.START_DEADLINE)
        if result.code in (0, 1):  # 1: the image has no such folder, or some links existed
            marker.touch()

    async def _resolve(self, spec: GroupSpec, name: str) -> ImageDigest:
        key = self._key(spec)
        image = None
        while True:
            try:
                if (stored := await self._store.get(key)) is not None:
                    return decode(ImageDigest, stored.value)
                if image is None and "@" in name:
                    image = await self._inspect(name)
                image = image or await self._pull(spec, name)
                digest = ImageDigest(id=image.id, reference=_choose_reference(name, image.repo_digests or []))
                if (await self._store.txn([Compare.absent(key)], [Put(key, encode(digest))])).succeeded:
                    message = f"{name} is {digest.reference or digest.id}"
                    self._events.emit("image.resolved", f"pool/{spec.pool}", message=message)
            except StoreError:
                await asyncio.sleep(STORE_RETRY)

    async def _inspect(self, reference: str) -> LocalImage | None:
        argv = [self.runtime.find_program(), "image", "inspect", "--", reference]
        try:
            return msgspec.json.decode(await self.runtime.call(argv), type=tuple[LocalImage])[0]
        except StartFailed as error:
            if any(phrase in error.message.lower() for phrase in ("no such image", "image not known")):
                return None
            raise StartFailed(f"{argv[0]} does not work: {error.message}", reason="ImageUnavailable") from None
        except msgspec.MsgspecError as error:
            raise StartFailed(f"cannot read what {argv[0]} says about {reference}: {error}") from None

    async def _pull(self, spec: GroupSpec, reference: str) -> LocalImage:
        """Return the registry's image, or this node's own copy if the registry does not give one."""
        key = self._key(spec)
        argv = [self.runtime.find_program(), "pull", "--", reference]
        reported_at = time.monotonic()

        def report(pid: int, line: str) -> bool:
            nonlocal reported_at
            if time.monotonic() - reported_at < PROGRESS_SECONDS:
                return False
            reported_at = time.monotonic()
            before = self._progress[key]
            self._progress[key] = f"pulling {reference}: {line[:100]}{_describe_writes(pid)}"
            return self._progress[key] != before

        problem = ""
        if not reference.startswith("localhost/"):  # podman's name for what was built or imported here
            self._progress[key] = f"pulling {reference}"
            try:
                await self.runtime.call(argv, PULL_STALL_SECONDS, report)
            except StartFailed as error:
                problem = error.message
            finally:
                del self._progress[key]
        if (image := await self._inspect(reference)) is None:
            message = f"cannot pull {reference}: {problem or 'it names no registry, and this node does not have it'}"
            raise StartFailed(message, reason="ImageUnavailable")
        if problem:
            message = f"using this node's copy of {reference}: {problem}"
            self._events.emit("image.pull-failed", f"pool/{spec.pool}", message=message)
        return image

    def _check_mounts(self, spec: GroupSpec) -> list[Mount]:
        """Return the spec's mounts, with links resolved. Blocking. Raises StartFailed."""
        assert spec.image is not None
        allowed = list(map(_resolve_mount, self._allowed_mounts))
        mounts = list(map(_resolve_mount, spec.image.mounts))
        for mount in mounts:
            if not is_allowed(mount, allowed):
                rule = f"{mount.source}:rw" if mount.writable else mount.source
                raise StartFailed(f"spec.mounts: {rule} is not allowed; add it to images.allowedMounts in node.yaml")
            if not os.path.exists(mount.source):
                raise StartFailed(f"spec.mounts: {mount.source} does not exist on this node")
        return mounts

    def build_request(
        self, spec: GroupSpec, image: LocalImage, argv: Sequence[str], env: Mapping[str, str], mounts: Sequence[Mount]
    ) -> ContainerRequest:
        """Add what every container of the group gets. Blocking. Raises StartFailed or OSError."""
        self._cache.mkdir(mode=0o700, exist_ok=True)
        if self._user is not None:
            os.chown(self._cache, self._user.uid, self._user.gid)
        defaults = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
        image_cache = f"{CACHE_DIR}/{image.cache_folder}"
        if self._user is not None:  # root may have run this image before
            image_cache = f"{CACHE_DIR}/user-{self._user.uid}/{image.cache_folder}"
        caches = {
            "SGLANG_CACHE_DIR": f"{CACHE_DIR}/.cache/sglang",
            "SGLANG_JIT_CACHE_DIR": f"{image_cache}/.cache/sglang/jit",
            "PYTHONPYCACHEPREFIX": f"{image_cache}/bytecode",  # some of SGLang's images have none
        }
        defaults |= {name: image.env.get(name, folder) for name, folder in caches.items()}
        defaults["PYTHONDONTWRITEBYTECODE"] = ""
        uid, _ = choose_ids(self.runtime.find_program(), self._user)
        if uid:  # the image has no account for it
            defaults |= {"HOME": CACHE_DIR, "USER": "infctl-engine"}
        elif _may_move_home(spec, image):
            defaults["HOME"] = image_cache
        env = defaults | dict(env)
        if folder := os.path.dirname(argv[0]):  # as in `group_env`
            env["PATH"] = f"{folder}{os.pathsep}{(image.env | env).get('PATH', os.defpath)}"
        mounts = [Mount(str(self._cache), CACHE_DIR, writable=True), *self._check_mounts(spec), *mounts]
        return ContainerRequest(image.id, argv, env, mounts, self._user, uses_gpus(spec))

    async def run(
        self,
        spec: GroupSpec,
        mounts: Sequence[Mount],
        argv: Sequence[str],
        env: Mapping[str, str],
        deadline: float,
        setup: float = 0.0,
        begun: Callable[[bytes], bool] = lambda _: True,
    ) -> RunResult:
        """Run a check in a container, as `subprocess_runner.run` does on the host. Raises StartFailed or OSError."""
        request = await asyncio.to_thread(self.build_request, spec, await self.get(spec), argv, env, mounts)
        name = launch_id("check", secrets.token_bytes(5))
        folder = self.runtime.folder_of(name)
        try:
            client = await self.runtime.run(name, request, folder / "err", folder / "out")
            ends_at = time.monotonic() + (setup or deadline)
            while (is_running := procfs.is_alive(client.main)) and time.monotonic() < ends_at:
                if setup and begun(log_tail.read_from(folder / "out", 0)[0]):
                    setup = 0.0
                    ends_at = time.monotonic() + deadline
                await asyncio.sleep(oci.POLL_SECONDS)
            code = None if is_running else (await oci.read_exit_status(client)).returncode
            out, _ = await asyncio.to_thread(log_tail.read_from, folder / "out", 0, MAX_OUTPUT_BYTES)
            err = oci.read_last_line(folder / "err").encode()
            processes = await asyncio.to_thread(oci.list_processes, folder.name)
        finally:
            await self.runtime.remove(folder)
        survivors = [survivor for process in processes if (survivor := stuck.examine(process.ident))]
        survivor_ids = tuple(survivor.ident for survivor in survivors)
        return RunResult(code, out, err, is_running, stuck.text(survivors), survivor_ids)


def _may_move_home(spec: GroupSpec, image: LocalImage) -> bool:
    """Check that neither the image nor the spec has arranged root's home, for example by mounting a cache there."""
    assert spec.image is not None
    has_mount = any(Path(parse_mount(text).target).is_relative_to(ROOT_HOME) for text in spec.image.mounts)
    return not has_mount and image.env.get("HOME", ROOT_HOME) == ROOT_HOME


def mount_model(path: str) -> list[Mount]:
    """Return the mounts of a model's folder and of what its links lead to. Blocking.

    In Hugging Face's cache a file is a chain of links. Its end is mounted where the first link points.
    """
    model = Path(path).resolve()
    mounts = [Mount(str(model), os.path.normpath(path))]
    for mount in mounts:  # it grows, because a linked folder may have links too
        for link in sorted(filter(Path.is_symlink, Path(mount.source).rglob("*"))):
            source = os.path.realpath(link)
            target = os.path.normpath(mount.target / link.parent.relative_to(mount.source) / link.readlink())
            is_mounted = any(f"{target}/".startswith(f"{other.target}/") for other in mounts)
            is_loop = os.path.isdir(source) and any(Path(other.source).is_relative_to(source) for other in mounts)
            if os.path.exists(source) and not is_mounted and not is_loop:
                mounts.append(Mount(source, target))
    return mounts


def _resolve_mount(text: str) -> Mount:
    mount = parse_mount(text)
    return replace(mount, source=os.path.realpath(mount.source))


def _choose_reference(name: str, references: Sequence[str]) -> str:
    """Return the `repository@digest` by which other nodes can pull the image. It may be in several repositories."""
    if "@" in name:
        return name
    prefix, slash, last_part = name.rpartition("/")
    repository = (prefix + slash + last_part.partition(":")[0]).removeprefix("docker.io/")  # Docker omits that
    return min(references, key=lambda reference: f"/{repository}@" not in f"/{reference}", default="")


def _describe_writes(pid: int) -> str:
    """Say how much the process has written. Without a terminal, podman prints no sizes."""
    with contextlib.suppress(psutil.Error, AttributeError):  # a kernel may lack I/O accounting
        if megabytes := psutil.Process(pid).io_counters().write_chars // 10**6:
            return f" ({megabytes:,} MB written)"
    return ""
