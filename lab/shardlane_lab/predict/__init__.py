"""A fast model of a shard and its readers. It runs experiments, supplies the planner's latencies,
and is validated against the published measurement."""
