"""A file is replaced whole or not at all."""

import pytest

from lightning_dopt_command import atomic, system


def test_an_interrupted_write_leaves_only_the_old_file(tmp_path):
    path = tmp_path / "new" / "secret"
    atomic.write(path, b"old", private=True)

    def write_half():
        with atomic.replacing(path) as temporary:
            temporary.write_bytes(b"ne")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write_half()
    assert list(path.parent.iterdir()) == [path]
    assert path.read_bytes() == b"old"
    if not system.IS_WINDOWS:  # which has no modes
        assert path.stat().st_mode & 0o777 == 0o600
