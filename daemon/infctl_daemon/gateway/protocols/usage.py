"""The `usage` object of responses."""

import msgspec


class PromptDetails(msgspec.Struct, omit_defaults=True):
    """Prompt tokens that the first worker found in its prefix cache, and those of each kind of media."""

    cached_tokens: int
    image_tokens: int = 0
    video_tokens: int = 0
    audio_tokens: int = 0


class CompletionDetails(msgspec.Struct):
    reasoning_tokens: int


class RecoveryUsage(msgspec.Struct):
    """Prompt and output tokens that another worker recomputed after a failover."""

    recomputed_tokens: int


class Usage(msgspec.Struct, omit_defaults=True):
    """OpenAI's usage object, plus SGLang's `reasoning_tokens` and our `infctl` extension."""

    prompt_tokens: int
    completion_tokens: int
    total_tokens: int
    prompt_tokens_details: PromptDetails
    completion_tokens_details: CompletionDetails
    reasoning_tokens: int
    infctl: RecoveryUsage | None = None

    @classmethod
    def of(cls, prompt: int, completion: int, cached: int = 0, reasoning: int = 0, recomputed: int = 0) -> Usage:
        details = PromptDetails(cached), CompletionDetails(reasoning)
        recovery = RecoveryUsage(recomputed) if recomputed else None
        return cls(prompt, completion, prompt + completion, *details, reasoning, recovery)

    @property
    def cached_tokens(self) -> int:
        return self.prompt_tokens_details.cached_tokens
