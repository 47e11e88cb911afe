"""Troubleshooting: doctors, bundles, incidents, Xids and stream replay."""
