"""Run the quick cases under Wine, from the wheel. The arguments are those of pytest."""

import shutil
import subprocess
import sys

from tests.windows import wine


def main():
    if reason := wine.missing():
        sys.exit(f"python -m tests.windows: {reason}")
    wine.set_up()
    wine.install_libraries(wine.EXTRAS)
    # The tests expect the folders of a checkout, so the files of the wheel take the places of their sources.
    copy = wine.FOLDER / "checkout"
    shutil.rmtree(copy, ignore_errors=True)
    listed = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard"], cwd=wine.ROOT)
    for name in listed.decode().splitlines():
        if not name.startswith("lightning_dopt") and (wine.ROOT / name).exists():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(wine.ROOT / name, copy / name)
    for name in ("lightning_dopt", "lightning_dopt_command"):
        shutil.copytree(wine.PACKAGES / name, copy / name)
    shutil.copytree(copy / "lightning_dopt" / "recipes", copy / "recipes", dirs_exist_ok=True)
    shutil.rmtree(copy / "lightning_dopt" / "recipes")
    with wine.Sandbox() as sandbox:
        # The tests read the repository without naming an encoding. A test of the source checks that the package does.
        pytest = sandbox.start([*wine.PYTHON, "-m", "pytest", *sys.argv[1:]], None, {"PYTHONUTF8": "1"}, cwd=copy)
        sys.exit(pytest.wait())


if __name__ == "__main__":
    main()
