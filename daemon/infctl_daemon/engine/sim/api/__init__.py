"""The simulator's HTTP process: SGLang's routes, and the admin port that injects faults."""
