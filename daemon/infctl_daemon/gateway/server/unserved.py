"""The routes of SGLang's server that the gateway does not serve, each with the reason and what to use instead.

An admin route that is missing here is refused all the same, because no engine lists it for the relay.
"""

from aiohttp import web

from infctl_daemon.gateway.errors import not_served

_ROUTES = {
    "the gateway relays no WebSocket; use POST /v1/audio/transcriptions": "/v1/realtime",
    "it describes a single engine; use GET /metrics or `infctl top`": "/v1/loads /get_load",
    "a session lives in one worker and would not survive it; send the whole conversation with each request": """
        /open_session /close_session""",
    "an adapter must be on every worker that may continue a stream; "
    "add --lora-paths to the group's engineArgs, then use `infctl apply` and `infctl restart`": """
        /load_lora_adapter /load_lora_adapter_from_tensors /unload_lora_adapter""",
    "a stream must continue on the weights that it began with; "
    "change the group's modelPath, then use `infctl apply` and `infctl restart`": """
        /update_weights_from_disk /update_weights_from_tensor /update_weights_from_distributed /update_weights_from_ipc
        /update_weight_version /init_weights_update_group /destroy_weights_update_group /begin_weight_update
        /end_weight_update /plugin_weight_update /init_weights_send_group_for_remote_instance
        /send_weights_to_remote_instance /remote_instance_transfer_engine_info
        /get_remote_instance_transfer_engine_info""",
    "a paused worker would count as hung; use `infctl drain` and `infctl undrain`": """
        /pause_generation /continue_generation /release_memory_occupation /resume_memory_occupation /slow_down
        /checkpoint/prepare /checkpoint/restore /checkpoint/status""",
    "a worker's settings come from its group's spec; change the spec, then use `infctl apply` and `infctl restart`": """
        /set_internal_state /configure_logging /set_trace_level /freeze_gc /pd_role_switch /scale_elastic_ep
        /is_scaling_elastic_ep /hicache/storage-backend /get_hicache_l3_cache_layout /unified-cache/external-linker
        /add_external_corpus /remove_external_corpus /list_external_corpora""",
    "it inspects a single engine; use a separate SGLang server to debug a model": """
        /get_weights_by_name /weights_checker /dumper/{method}""",
}
UNSERVED = {path: reason for reason, paths in _ROUTES.items() for path in paths.split()}


async def refuse(reason: str, request: web.Request) -> web.Response:
    """Raise the ClientError for a path in UNSERVED."""
    raise not_served(request.path, reason)
