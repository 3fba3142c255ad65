"""Marks of tests that need more than the oldest versions of ``make oldest``."""

from __future__ import annotations

import re
from importlib import metadata

import pytest
from packaging.version import Version

_WITH_SHARDS = re.compile(r"\[(.*\W)?(shards|sharded|ShardedStrategy)\b")


def needs(package: str, version: str, reason: str) -> pytest.MarkDecorator:
    """Skip a test if an earlier version of a package is installed."""
    installed = [Version(found.version) for found in metadata.distributions(name=package)]
    return pytest.mark.skipif(
        any(v < Version(version) for v in installed[:1]), reason=f"{reason} needs {package} {version}"
    )


def needs_torch(version: str, reason: str) -> pytest.MarkDecorator:
    """Skip a test with a torch before ``version``."""
    return needs("torch", version, reason)


SHARDS = needs_torch("2.9", "ShardedStrategy")
RESUMES = needs("lightning", "2.5", "resuming its own strategies without repeating a batch")
QUANTIZES = needs("transformers", "4.53", "quantizing on a CPU")
SPLIT_MODELS = needs("transformers", "5", "cutting its models into stages or segments")


def mark_shards(items: list[pytest.Item]) -> None:
    """Give :data:`SHARDS` to the cases of tables that name shards."""
    for item in items:
        if _WITH_SHARDS.search(item.name):
            item.add_marker(SHARDS)
