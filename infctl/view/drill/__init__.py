"""Drill reports as JSON, JUnit XML, HTML and trends."""
