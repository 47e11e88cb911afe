"""Runs in SGLang's interpreter. Reads pairs of GPU memory and arguments, and prints what SGLang resolves each to."""

import json
import os
import sys
from unittest.mock import patch

from sglang.srt.arg_groups import memory_hook
from sglang.srt.runtime_context import override_platform
from sglang.srt.server_args import prepare_server_args

results = []
for gibibytes, arguments in json.load(sys.stdin):
    with (
        patch.dict(os.environ),
        patch.object(memory_hook, "get_device_memory_capacity", return_value=gibibytes * 1024),
        override_platform(is_cuda=True, is_sm90=True, device_sm=90, device_capability=(9, 0)),
    ):
        settings = prepare_server_args([*arguments, "--device", "cuda"])
        settings.resolve_once()
        results.append(settings.resolved_dict())
print(json.dumps(results, default=str))
