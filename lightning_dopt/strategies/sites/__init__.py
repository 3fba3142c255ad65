"""Separate jobs that train one model, and share only a bucket or a folder."""

from lightning_dopt.strategies.sites.strategy import ShardedSiteStrategy, SiteStrategy

__all__ = ["ShardedSiteStrategy", "SiteStrategy"]
