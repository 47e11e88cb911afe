"""The controller's decisions: placement, replicas, rollouts and autoscaling. `plan.plan` is the entry point."""
