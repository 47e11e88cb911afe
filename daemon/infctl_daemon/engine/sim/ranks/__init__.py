"""The processes behind the HTTP process: the ranks with their scheduler and KV cache, and the detokenizer."""
