"""What all benchmarks share: load generators, other routers, statistics and the report."""
