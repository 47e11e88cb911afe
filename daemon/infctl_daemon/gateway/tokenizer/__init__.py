"""Loads tokenizers, counts tokens and turns token ids into text."""
