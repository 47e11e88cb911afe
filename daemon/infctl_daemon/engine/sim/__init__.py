"""The simulated engine: a tree of real processes that serves SGLang's HTTP API, including its quirks.

Where it differs from SGLang, the simulator is wrong; tests/conformance runs the same cases on both. Tokens flow from
rank 0 through the detokenizer to the HTTP process. Every rank takes part in every step, so a killed or frozen rank
stops generation. Imports neither SGLang nor torch.
"""
