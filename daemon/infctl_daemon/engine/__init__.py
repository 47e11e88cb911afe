"""The daemon's interface to SGLang: command line, HTTP client, model identity and canary."""
