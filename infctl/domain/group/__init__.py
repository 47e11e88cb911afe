"""A worker group's life cycle and health."""
