"""etcd, the planner and the dashboard in a large cluster."""
