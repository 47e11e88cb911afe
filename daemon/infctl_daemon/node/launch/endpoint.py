"""Builds a launch's endpoint record for gateways."""

from collections.abc import Sequence

from infctl.domain.engine.flags import (
    AUTO_TRUNCATE,
    INCREMENTAL_OUTPUT,
    attention_ranks,
    count_of,
    preferred_sampling,
    value_of,
    values_of,
)
from infctl.domain.engine.settings import choose_max_running
from infctl.store.records.cluster import EndpointRecord, HttpOptions
from infctl.store.stamp import now_text
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.engine_info import adapters_of
from infctl_daemon.node.launch.state import Launch


def build_record(context: NodeContext, launch: Launch, generation: int, state: str) -> EndpointRecord:
    """Build the record of a prepared launch."""
    model = launch.model
    spec = launch.spec
    assert model is not None
    plain_defaults = value_of(spec.engine_args, "--sampling-defaults") == "openai"  # the model's own are ignored
    return EndpointRecord(
        group=spec.name,
        pool=spec.pool,
        node=context.node,
        generation=generation,
        launch=launch.name,
        url=launch.url_at(context.advertise),
        model=launch.pool.model,
        # the same weights may also generate text, and requests must not move between the two
        revision=f"{model.published}+{launch.task}" if launch.task else model.published,
        legacy_revision="" if launch.task else model.legacy,
        tokenizer=model.tokenizer,
        tokenizer_digest=model.tokenizer_digest,
        context_length=launch.token_limit or model.context_length,
        vocab_size=model.vocab_size,
        eos_ids=list(model.eos_ids),
        prompt_affixes=model.prompt_affixes,
        sampling_defaults={} if plain_defaults else model.sampling_defaults,
        max_running=choose_max_running(spec.max_running, launch.running_limit),
        max_queued=spec.max_queued,
        kv_tokens=launch.kv_tokens,
        cache_tokens=launch.cache_tokens,
        prefix_cache=launch.prefix_cache,
        role=launch.task or spec.role,
        bootstrap_port=launch.bootstrap_port,
        state=state,
        deterministic=spec.deterministic and bool(launch.version),  # exact replay needs the engine version
        adapters=list(adapters_of(spec.engine_args)),
        engine_version=launch.version,
        reasoning_parser=launch.parsers.reasoning if launch.parsers else "",
        tool_call_parser=launch.parsers.calls if launch.parsers else "",
        read_api=context.read_api,
        published_at=now_text(),
        hang_seconds=spec.health.hang,
        replicas=spec.dp,
        attention_ranks=attention_ranks(spec.engine_args),
        kv_feed=launch.kv_feed is not None,
        kv_identity=launch.kv_identity,
        kv_in_memory=launch.has_store_in_memory,
        cuts_slices=launch.cuts_slices,
        has_recurrent_state=launch.has_recurrent_state,
        incremental_output=value_of(spec.engine_args, INCREMENTAL_OUTPUT) is not None,
        http_options=read_http_options(spec.engine_args),
        auto_truncate=value_of(spec.engine_args, AUTO_TRUNCATE) is not None,
        routes=launch.routes,
        capabilities=launch.capabilities,
        plugin_problem=launch.plugin_problem,
        rank_stopped=launch.rank_stopped,
        cache_salt=launch.engine.cache_salt if launch.engine else "",
        template_hash=spec.template_hash,
        # a pipeline takes turns between as many batches as it has stages
        silent_steps=(count_of(spec.engine_args, "--stream-interval") - 1) * spec.pp,
    )


def read_http_options(arguments: Sequence[str]) -> HttpOptions:
    return HttpOptions(
        include_usage=value_of(arguments, "--stream-response-default-include-usage") is not None,
        return_input_ids=value_of(arguments, "--return-input-ids") is not None,
        return_output_ids=value_of(arguments, "--return-output-ids") is not None,
        logit_processors=value_of(arguments, "--enable-custom-logit-processor") is not None,
        preferred_sampling=preferred_sampling(arguments) or {},
        labels=values_of(arguments, "--tokenizer-metrics-allowed-custom-labels"),
        labels_header=value_of(arguments, "--tokenizer-metrics-custom-labels-header") or HttpOptions().labels_header,
    )
