"""Environment variables that a group may not set: reserved ones, those that break supervision, and secrets.

Specs are stored and displayed in plain text, so a name that looks like a secret is rejected whatever its value.
"""

import re
from collections.abc import Mapping

NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
PROXIES = ("http_proxy", "https_proxy", "all_proxy")

_SLOW_CRASH = "the daemon sets it: by default a crashing engine keeps its sockets open for up to 100 s"
_GPUS = "use spec.hosts[].gpus"
_SYSTEMD = "systemd would mistake the engine for the daemon"
_CUT = "a planned stop would interrupt the engine's running streams"

RESERVED = {
    "SGLANG_PYSPY_DUMP_BEFORE_CRASH": _SLOW_CRASH,
    "SGLANG_CUDA_COREDUMP_BEFORE_CRASH": _SLOW_CRASH,
    "PYTHONUNBUFFERED": "the daemon sets it, so that an engine's final output reaches its log",
    "SGLANG_ADMIN_API_KEY": "each launch gets a new key; infctl serve takes --admin-api-key",
    "CUDA_VISIBLE_DEVICES": _GPUS,
    "NVIDIA_VISIBLE_DEVICES": _GPUS,
    "CUDA_DEVICE_ORDER": _GPUS,
}
BREAKS_RECOVERY = {
    "PROMETHEUS_MULTIPROC_DIR": "two engines that share it merge their metrics",
    "NOTIFY_SOCKET": _SYSTEMD,
    "WATCHDOG_PID": _SYSTEMD,
    "WATCHDOG_USEC": _SYSTEMD,
    "LISTEN_FDS": _SYSTEMD,
    "LISTEN_PID": _SYSTEMD,
    "SGLANG_GRPC_PORT": "gateways use the HTTP API, and this opens a second entry point",
    "SGLANG_RUST_SERVER": "the engine would run other processes than those the daemon monitors",
    "SGL_FORCE_SHUTDOWN": _CUT,
    "SGLANG_FORCE_SHUTDOWN": _CUT,
    "SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES": "a header could override the request id used by aborts and replays",
}
_SECRET_WORDS = frozenset({"SECRET", "PASSWORD", "PASSWD", "PASSPHRASE", "CREDENTIAL", "CREDENTIALS", "APIKEY"})
_SECRET_SUFFIXES = ("TOKEN", "API_KEY", "ACCESS_KEY", "SECRET_KEY", "PRIVATE_KEY", "AUTH_KEY")


def refusal(name: str) -> str:
    """Return why a group may not set this variable, or "" if it may."""
    if is_secret(name) and not name.startswith("INFCTL_"):
        return "looks like a secret, and specs are stored and shown in plain text; put it in a file"
    return why_reserved(name)


def why_reserved(name: str) -> str:
    """Return why no engine may get this variable from a user, or ""."""
    if not NAME.fullmatch(name):
        return "not a valid environment variable name"
    if name in RESERVED:
        return RESERVED[name]
    if name.startswith("INFCTL_"):
        return "the INFCTL_ prefix is reserved"
    if name in BREAKS_RECOVERY:
        return f"breaks recovery: {BREAKS_RECOVERY[name]}"
    return ""


def inherit(variables: Mapping[str, str], address: str) -> dict[str, str]:
    """Return what an engine that listens on `address` gets of a user's environment."""
    env = {name: value for name, value in variables.items() if not why_reserved(name)}
    if any(name.lower() in PROXIES for name in env):  # SGLang calls itself, at an address that the user did not choose
        exempt = env.get("no_proxy") or env.get("NO_PROXY")
        if exempt != "*":
            env["no_proxy"] = env["NO_PROXY"] = f"{exempt},{address}" if exempt else address
    return env


def is_secret(name: str) -> bool:
    """Match whole words: HF_TOKEN is a secret, TOKENIZERS_PARALLELISM is not."""
    upper = name.upper().removesuffix("_PER_TOKEN")
    has_secret_suffix = any(upper == end or upper.endswith(f"_{end}") for end in _SECRET_SUFFIXES)
    return has_secret_suffix or not _SECRET_WORDS.isdisjoint(upper.split("_"))
