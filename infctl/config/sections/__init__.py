"""Schemas of the sections of node.yaml and gateway.yaml."""
