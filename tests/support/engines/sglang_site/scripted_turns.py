"""An SGLang plugin for tests: it dictates the tiny model's turns in a chat whose prompts the test does not write.

The script is a JSON object of cue to answer, and the first cue that the prompt contains wins. Only the sampled token is
replaced, and it depends only on the tokens before it, so a replay continues the answer. The first scheduler that comes
to `KILL` in an answer removes that mark from the script, and dies of SIGKILL.
"""

import json
import os
import signal
import time
from pathlib import Path

SCRIPT = "SGLANG_TEST_SCRIPTED_TURNS"  # an environment variable with the script's path
KILL = "[kill the scheduler]"
TURN = "<|assistant|>"  # the last token of every chat's prompt
STEP_SECONDS = 0.01  # so that tokens reach the client one by one


def _next_token(request, tokenizer):
    """Return the token that the script dictates, or None."""
    ids = [*request.origin_input_ids, *request.output_ids]
    turn = tokenizer.convert_tokens_to_ids(TURN)
    if turn not in ids:
        return None
    position = ids[::-1].index(turn)
    prompt = tokenizer.decode(ids[: len(ids) - position])
    script = Path(os.environ[SCRIPT])
    answer = next((text for cue, text in json.loads(script.read_text()).items() if cue in prompt), "")
    answer_ids = tokenizer.encode(answer.replace(KILL, ""), add_special_tokens=False)
    if KILL in answer and len(tokenizer.decode(answer_ids[:position])) >= answer.index(KILL):
        script.write_text(script.read_text().replace(KILL, ""))
        os.kill(os.getpid(), signal.SIGKILL)
    return answer_ids[position] if position < len(answer_ids) else tokenizer.eos_token_id


def dictate(original, worker, batch, *args, **kwargs):
    result = original(worker, batch, *args, **kwargs)
    for row, request in enumerate(batch.reqs):
        if request.grammar is None and (token := _next_token(request, worker.tokenizer)) is not None:
            result.next_token_ids[row] = token
            time.sleep(STEP_SECONDS)
    return result


def install():
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    if SCRIPT in os.environ:
        target = "sglang.srt.managers.tp_worker.TpModelWorker.forward_batch_generation"
        HookRegistry.register(target, dictate, HookType.AROUND)
