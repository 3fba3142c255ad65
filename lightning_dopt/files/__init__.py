"""Read files as people save them. Each error is one line with the file, the place and the cause."""

from lightning_dopt.files.folders import is_hidden, walk
from lightning_dopt.files.grids import Grid, read_grid
from lightning_dopt.files.numbers import NumberStyle
from lightning_dopt.files.tables import Table, read_table
from lightning_dopt.files.text import (
    COMPRESSED,
    CutOffError,
    EncodingError,
    FileError,
    first_line,
    lines,
    read_bytes,
    read_text,
    suffix,
)
from lightning_dopt.files.yaml_files import check_yaml, read_yaml, yaml_text

__all__ = [
    "COMPRESSED",
    "CutOffError",
    "EncodingError",
    "FileError",
    "Grid",
    "NumberStyle",
    "Table",
    "check_yaml",
    "first_line",
    "is_hidden",
    "lines",
    "read_bytes",
    "read_grid",
    "read_table",
    "read_text",
    "read_yaml",
    "suffix",
    "walk",
    "yaml_text",
]
