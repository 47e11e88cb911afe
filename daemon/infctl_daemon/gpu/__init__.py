"""GPU monitoring and diagnostics: kernel log, NVML, canaries and incident bundles."""
