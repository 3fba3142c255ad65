"""``dopt`` with sites: an address as the strategy, and forecasts of time and bill."""

from __future__ import annotations

import re

import pytest
import yaml

from lightning_dopt.cli import main


def test_an_address_is_the_strategy_and_takes_its_options(capsys):
    options = "--trainer.strategy.name lab --trainer.strategy.plan slow_link --trainer.strategy.plan.sync_every 64"
    with pytest.raises(SystemExit):
        main(["fit", "--trainer.strategy", "s3://bucket/run.1", *options.split(), "--print_config"])
    strategy = yaml.safe_load(capsys.readouterr().out)["trainer"]["strategy"]
    assert strategy["class_path"].endswith(".SiteStrategy")
    given = strategy["init_args"]
    assert (given["url"], given["name"], given["plan"]["init_args"]["sync_every"]) == ("s3://bucket/run.1", "lab", 64)


def numbers(capsys, words):
    main(words.split())
    rows = (re.split(r"\s{2,}", line.strip()) for line in capsys.readouterr().out.splitlines()[2:])
    return dict(rows)


def test_simulate_has_the_bill_of_the_downloads(capsys):
    """Three sites read two messages of 100 MB each, in 10 rounds: 6 GB."""
    words = "simulate diloco --sync_every 100 -n 3 --parameters 25M --mbit 50 --down_mbit 200 --step_seconds 6 --store"
    s3, r2 = numbers(capsys, f"{words} s3"), numbers(capsys, f"{words} r2")
    assert (s3["download per site"], s3["bill"], s3["averaging"]) == ("2 GB", "$0.55", "all read all")
    assert r2["bill"] == "$0.01"
    assert 16 + 8 < float(s3["from send to result"].split()[0]) < 16 + 8 + 3
    assert numbers(capsys, f"{words} s3 -n 64")["averaging"] == "by pieces"


def test_tune_takes_longer_rounds_behind_a_slower_link(capsys):
    def chosen(mbit):
        main(f"tune -n 4 --parameters 100M --step_seconds 1 --mbit {mbit} --store s3".split())
        return int(capsys.readouterr().out.split()[-1])

    assert 8 == chosen(1000) < chosen(50) < chosen(5)
