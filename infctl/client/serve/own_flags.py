"""The flags of infctl's own programs, which `serve` and `deploy` would otherwise pass on to SGLang.

SGLang would refuse most of them only after a download and its imports, and take some for abbreviations of its own.
"""

import re

from infctl.domain.engine.flags import flag_name
from infctl.domain.errors import UsageError

# by program: what to do instead, and the flags that SGLang does not have itself
_FLAGS = {
    "infctl-gateway": (
        "in a cluster, use infctl cluster config set gateway.KEY=VALUE; infctl serve --help lists what serve takes",
        "--accept-any-model --access-log --admin --admin-token-file --advertise --anonymous --cors-origins "
        "--default-model --keys-file --listen --lone-model-takes-any-name --media-url-hosts --open-operator-routes "
        "--owner-only --peer --public-metrics --replace --share-port --snapshot-max-age --state-dir --stream-ids "
        "--tls-cert --tls-client-ca --tls-key --traces-endpoint --traces-ratio --workers",
    ),
    "infctl-noded": (
        "in a cluster, use infctl cluster config set node.KEY=VALUE",
        "--address --etcd-ca --etcd-cert --etcd-key --inherit-env --node --once --read-api --run-dir --simulated-gpus "
        "--stop-groups-on-exit",
    ),
    "infctl deploy": (
        "see infctl serve --help",
        "--cluster --endpoints --gpus --idle --max --min --min-stay --name --no-input --no-standby --no-wait "
        "--no-warm-up --reason --selector --timeout --unset --wait --yes",
    ),
    "infctl serve": ("see infctl deploy --help", "--gateway-limits --install --runtime --stop"),
    "other infctl commands": ("see --help", "--allow-below-min --confirm --deadline --force --watch"),
}
_PROGRAMS = {flag: program for program, (_, flags) in _FLAGS.items() for flag in flags.split()}
_SHORT_FLAG = re.compile(r"-(?!h$)[A-Za-z][A-Za-z-]*")  # SGLang has none but -h


def refuse_own_flag(word: str) -> None:
    """Raise UsageError if this word of a command line is meant for one of our programs."""
    if program := _PROGRAMS.get(flag := flag_name(word)):
        hint, _ = _FLAGS[program]
        raise UsageError(f"{flag} is a flag of {program}, not of this command or SGLang", hint=hint)
    if _SHORT_FLAG.fullmatch(word):
        raise UsageError(f"neither this command nor SGLang has the flag {word}", hint="SGLang's flags begin with --")
