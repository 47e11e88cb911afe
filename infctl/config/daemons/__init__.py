"""Schemas and loading of node.yaml and gateway.yaml."""
