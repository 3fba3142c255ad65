"""Marks of tests that need more than the oldest versions of ``make oldest``."""

from __future__ import annotations

import pytest
import torch
from packaging.version import Version


def needs_torch(version: str, reason: str) -> pytest.MarkDecorator:
    """Skip a test with a torch before ``version``."""
    return pytest.mark.skipif(Version(torch.__version__) < Version(version), reason=f"{reason} needs torch {version}")


SHARDS = needs_torch("2.9", "ShardedStrategy")
