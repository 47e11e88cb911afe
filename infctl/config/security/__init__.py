"""Access settings, API keys, tokens and TLS files."""
