"""Count lines of code. ``python -m tests.support.code_lines PATH...`` prints the sum for files and folders."""

import ast
import sys
from pathlib import Path


def lines_of_code(source):
    """Count the lines that are not empty, no comment and no part of a docstring, so that explaining is free."""
    docstrings = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            docstrings.update(range(node.lineno, node.end_lineno + 1))
    lines = [line.strip() for number, line in enumerate(source.split("\n"), 1) if number not in docstrings]
    return sum(1 for line in lines if line and not line.startswith("#"))


if __name__ == "__main__":
    paths = [Path(argument) for argument in sys.argv[1:]]
    files = [file for path in paths for file in ([path] if path.is_file() else path.rglob("*.py"))]
    print(sum(lines_of_code(file.read_text("utf-8")) for file in files))
