"""`infctl cluster` and `infctl login`: sets hosts up under systemd, and keeps them in the cluster (ADR 33)."""
