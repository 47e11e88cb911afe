"""What the front ends display: documents, tables and pages built from a snapshot of the cluster."""
