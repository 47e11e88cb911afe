"""GPU health: from kernel log lines and NVML samples to findings and their consequences."""
