"""``dopt report`` averages runs that differ only in their seed, and no others."""

from __future__ import annotations

from pathlib import Path

import pytest

from lightning_dopt import cli
from lightning_dopt.cli.report_page import Options, runs


def write(folder: Path, loss: float, seed: int | None = None, lr: float = 0.1, last: int = 19) -> None:
    folder.mkdir(parents=True)
    (folder / "metrics.csv").write_text(f"step,val_loss\n0,9\n{last},{loss}\n")
    if seed is not None:
        (folder / "config.yaml").write_text(
            f"seed_everything: {seed}\ntrainer: {{strategy: ddp}}\nmodel: {{lr: {lr}}}\n"
        )


def sizes(folder: Path) -> list[int]:
    return [len(run.members) for run in runs([folder], Options(group_seeds=True))]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ({"seed": 1}, [2]),
        ({"seed": 0}, [1, 1]),
        ({"seed": 1, "lr": 1}, [1, 1]),
        ({"seed": 1, "last": 9}, [1, 1]),
        ({}, [1, 1]),
    ],
)
def test_only_the_seed_may_differ(other: dict[str, int], expected: list[int], tmp_path: Path) -> None:
    write(tmp_path / "version_0", 1.0, seed=0)
    write(tmp_path / "version_1", 2.0, **other)
    assert sizes(tmp_path) == expected


@pytest.mark.slow
def test_a_lucky_run_does_not_win(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for seed, loss in enumerate([1.0, 3.0, 5.0]):
        write(Path(f"runs/lucky-seed{seed}/version_0"), loss)
        write(Path(f"runs/steady/seed_{seed}"), 2.0)
    cli.run(["report", "runs"])
    page = Path("report.html").read_text(encoding="utf-8")
    assert "<b>steady (3 seeds)</b>" in page
    assert "<span>3 ± 2</span>" in page
    assert '"name": "Patch"' in page
    cli.run(["report", "runs", "--separate"])
    assert "<b>lucky-seed0</b>" in Path("report.html").read_text(encoding="utf-8")
