"""Builds the detokenizer for a job."""

from collections.abc import Container

from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer

GPT_OSS_CALL_ID = 200012  # `<|call|>` is an end token, but the parser drops a call without it


def detokenizer_of(job: GenerationJob, served: ServedVariant) -> Detokenizer:
    sampling = job.request.sampling
    return Detokenizer(
        served.tokenizer,
        job.prompt_ids,
        stops=job.stops,
        skip_special_tokens=bool(sampling.get("skip_special_tokens", True)),
        no_stop_trim=bool(sampling.get("no_stop_trim", False)),
        ends=_stop_ids_to_trim(job, served),
    )


def _stop_ids_to_trim(job: GenerationJob, served: ServedVariant) -> Container[int]:
    """Return the stop ids to trim from the text. The model's EOS ids are special tokens, usually skipped anyway."""
    params = job.request.sampling
    sampling = job.sampling
    if sampling.ignore_eos or params.get("no_stop_trim"):
        return ()
    eos_ids = served.record.eos_ids
    if params.get("skip_special_tokens", True):
        eos_ids = [token for token in eos_ids if served.tokenizer.decode([token], skip_special_tokens=True)]
    stop_ids = sampling.stop_token_ids | set(eos_ids)
    if served.record.tool_call_parser == "gpt-oss":
        return stop_ids - {GPT_OSS_CALL_ID}
    return stop_ids
