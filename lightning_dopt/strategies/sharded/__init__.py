"""One model in shards over the processes."""

from lightning_dopt.strategies.sharded.strategy import ShardedStrategy

__all__ = ["ShardedStrategy"]
