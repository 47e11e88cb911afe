"""What clients may see of an engine's `/server_info` and `/model_info`: every field, but no secret or address.

SGLang redacts only some secrets, and each release adds fields. So the rules go by the form of a name, at any depth.
"""

import re
from functools import lru_cache
from typing import Any

from infctl.domain.redaction import REDACTED, remove_secrets

_SECRET = re.compile(
    r"(^|_)(keys?|key_b|apikey|keyfile|token|headers|env|env_vars|command|sidecar_args|extra_config|linker_config)$"
    r"|secret|passw|passphrase|credential|authorization|watermark_config"
)
# These become null, because SGLang's tools would connect to them and bypass the gateway.
_ADDRESS = re.compile(r"(^|_)(hosts?|ports?|addrs?|address|ips?|urls?|endpoints?|listeners|ipc_name|kv_events)$")
_URL_CREDENTIALS = re.compile(r"(?<=://)[^\s/]+(?=@)|(?<=\?)\S+")


def make_public(value: Any, name: str = "") -> Any:
    """Return a copy of the JSON `value` of the field `name`."""
    if not value or value is True:
        return value
    is_secret, is_address = _classify(name)
    if is_address:
        return None
    if is_secret:
        return REDACTED
    if isinstance(value, dict):
        return {key: make_public(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [make_public(item, name) for item in value]
    if not isinstance(value, str):
        return value
    if name.endswith("_config") or ("watermark" in value and value.lstrip().startswith("{")):
        return REDACTED  # JSON inside a string, whose fields we cannot judge
    if "://" in value:
        value = _URL_CREDENTIALS.sub(REDACTED, value)
    return remove_secrets(value)


def may_hold_secret(flag: str) -> bool:
    """Check whether clients may not see the value of this flag of SGLang, other than for an address."""
    name = flag.lstrip("-")
    is_secret, _ = _classify(name)
    return is_secret or name.endswith("-config")


@lru_cache(4096)  # every rank repeats the same several hundred names
def _classify(name: str) -> tuple[bool, bool]:
    name = name.lower().replace("-", "_")
    is_about_tokens = name.endswith(("_per_token", "_first_token"))
    return bool(_SECRET.search(name)) and not is_about_tokens, bool(_ADDRESS.search(name))
