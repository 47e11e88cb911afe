"""Schemas and loading of Pool, Group, Policy and Drill documents."""
