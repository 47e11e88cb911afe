"""Parses the GPU driver's messages in the kernel log."""
