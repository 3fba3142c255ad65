"""Programs and rights that some tests need. Without them a test is skipped, but with ``REQUIRE_TOOLS=1``, as in CI, it fails."""

from __future__ import annotations

import os
import shutil
from typing import NoReturn

import pytest

from lightning_dopt_command import system


def are_required() -> bool:
    return os.environ.get("REQUIRE_TOOLS", "0") != "0"


def missing(reason: str) -> NoReturn:
    """End the present test, for which this machine lacks something."""
    if are_required():
        pytest.fail(f"REQUIRE_TOOLS is set: {reason}", pytrace=False)
    pytest.skip(reason, allow_module_level=True)


def need_linux(feature: str) -> None:
    """End the present test on other systems."""
    if not system.IS_LINUX:
        missing(f"only Linux has {feature}")


def needs_program(name: str) -> pytest.MarkDecorator:
    """Return the mark of a test that fails without a program."""
    return pytest.mark.skipif(shutil.which(name) is None and not are_required(), reason=f"needs the program {name}")
