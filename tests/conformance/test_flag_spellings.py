"""infctl reads every spelling of a flag as the installed SGLang's own parser does."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from infctl.client.serve.arguments import _ALIASES, _SWITCHES
from infctl.domain.engine.flags import BREAKS_RECOVERY, RESERVED, meanings, spells
from tests.support.engines.real_engine import SGLANG_PYTHON, need_sglang

pytestmark = pytest.mark.sglang

DUMP = """
import argparse, json
from sglang.srt.server_args import ServerArgs
parser = argparse.ArgumentParser()
ServerArgs.add_cli_args(parser)
print(json.dumps([[action.option_strings, action.nargs] for action in parser._actions]))
"""


def flags_in_daemon():
    daemon = Path(__file__).parents[2] / "daemon/infctl_daemon"
    sources = [*daemon.glob("engine/*.py"), *daemon.glob("node/launch/*.py")]
    return {flag for source in sources for flag in re.findall(r'"(--[-a-z0-9]+)"', source.read_text())}


def test_each_accepted_spelling_means_what_it_means_to_sglang():
    need_sglang()
    process = subprocess.run([SGLANG_PYTHON, "-c", DUMP], capture_output=True, text=True, timeout=200, check=True)
    options = json.loads(process.stdout.splitlines()[-1])
    all_flags = [name for names, _ in options for name in names]
    allowed = [name for name in all_flags if not meanings(name)]
    assert not [(name, flag) for flag in flags_in_daemon() for name in allowed if name != flag and spells(name, flag)]
    for names, nargs in options:
        reserved = bool({*RESERVED, *BREAKS_RECOVERY} & set(names))
        prefixes = {name[:end] for name in names for end in range(3, len(name))}
        unique = {prefix for prefix in prefixes if sum(name.startswith(prefix) for name in all_flags) == 1}
        for spelling in (*names, *unique):
            meant = meanings(spelling)
            assert bool(set(meant) & set(names)) == bool(meant) == reserved, spelling
            if names[0] in RESERVED:
                assert [_ALIASES.get(flag, flag) for flag in meant] == names[:1], spelling
                assert (nargs == 0) == (names[0] in _SWITCHES), spelling
