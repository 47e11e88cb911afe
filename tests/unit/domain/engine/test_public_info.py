"""An engine's settings reach clients without its secrets and addresses."""

import pytest

from infctl.domain.engine.public_info import make_public


@pytest.mark.parametrize(
    "fields",
    [
        {"admin_api_key": "hidden", "ssl_keyfile_password": "hidden", "a_future_token": "hidden"},
        {"launch_command": "sglang serve --api-k hidden", "env_vars": {"A": "hidden"}},
        {"model_loader_extra_config": {"a": "hidden"}, "modelexpress_config": '{"a": "hidden"}'},
        {"preferred_sampling_params": {"watermark": {"key": "hidden"}}, "watermark_keys": ["hidden"]},
        {"preferred_sampling_params": '{"watermark": {"key": "hidden"}}'},
        {"model_path": "https://hidden@models.example/a?signature=hidden"},
        {"dist_init_addr": "hidden:1", "dp_listeners": [{"at": "hidden"}], "encoder_urls": ["hidden"]},
    ],
)
def test_a_secret_is_hidden_at_any_depth_and_its_field_stays(fields):
    public = make_public({"internal_states": [fields]})
    assert "hidden" not in str(public) and public["internal_states"][0].keys() == fields.keys()


def test_other_fields_are_unchanged():
    fields = {
        "api_key": None,
        "tokenizer_path": "org/model@v1.2",
        "version": "1.0.1.2",
        "max_total_tokens": 9,
        "bucket_time_to_first_token": [0.1],
        "cuda_graph_config": {"decode": {"bs": [1, 2]}},
        "memory_usage": {"token_capacity": 9},
    }
    assert make_public(fields) == fields
