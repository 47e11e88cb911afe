"""Forty prompts that an operator might choose for the canary. Most have near ties among their next tokens."""

PROMPTS = (
    "The quick brown fox jumps over", "Hello", "Once upon a time", "The capital of France is", "def fibonacci(n):",
    "What is the meaning of life?", "ping", "Are you there?", "Tell me a joke.", "The weather today is",
    "My favourite colour is", "In the beginning", "Write a poem about the sea.", "SELECT * FROM", "2 + 2 =",
    "Translate to German: good morning", "This is a health check.", "Dear Sir or Madam,", "Lorem ipsum dolor",
    "A random number:", "Her name was", "import numpy as", "To be or not to be,", "The three primary colours are",
    "Explain gravity in one sentence.", "Bonjour, je m'appelle", "你好，请介绍一下", '{"name": "', "Breaking news:",
    "Ingredients:\n-", "I think that", "The best way to learn is", "test", "Yesterday I went to", "xq7 zzkv 0x",
    "Q: Who wrote Hamlet?\nA:", "<html><body>", "It was a dark and stormy night", "List five animals:", "The",
)  # fmt: skip
