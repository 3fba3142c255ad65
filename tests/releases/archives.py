"""The archives in ``frozen/``."""

import tempfile
import zipfile
from pathlib import Path

FROZEN = Path(__file__).with_name("frozen")


def contents(folder, *patterns):
    files = [file for pattern in patterns for file in sorted(folder.glob(pattern)) if file.is_file()]
    return {str(file.relative_to(folder)): file.read_bytes() for file in files}


def freeze(file, make):
    """Write the contents that ``make(folder)`` returns by their paths, unless the archive exists."""
    if file.exists():
        return
    with tempfile.TemporaryDirectory() as folder:
        files = make(Path(folder))
    file.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(file, "x", zipfile.ZIP_DEFLATED) as archive:
        for path, content in files.items():
            archive.writestr(str(path), content)
    print(file.name, flush=True)
