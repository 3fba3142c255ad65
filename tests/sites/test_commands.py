"""``dopt`` with sites: an address as the strategy, and forecasts of time and bill."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

from benchmarks.gpu import tasks
from lightning_dopt.cli import main
from tests.support.trainer_tools import on_ranks
from tests.support.virtual_sites import files, records


@pytest.mark.slow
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
    assert (s3["download per machine"], s3["bill"], s3["averaging"]) == ("2 GB", "$0.55", "all read all")
    assert r2["bill"] == "$0.01"
    assert 16 + 8 < float(s3["from send to result"].split()[0]) < 16 + 8 + 3
    assert numbers(capsys, f"{words} s3 -n 64")["averaging"] == "by pieces"


HOSTED = "--store host --parameters 135M --mbit 10 --down_mbit 100 --step_seconds 0.5 --ms 20"


def test_simulate_forecasts_a_hosted_run_whose_download_does_not_follow_its_machines(capsys):
    def forecast(machines):
        main(f"simulate slow_link {HOSTED} --host_mbit 1000 --steps 4800 -n {machines}".split())
        return dict(re.split(r"\s{2,}", line.strip()) for line in capsys.readouterr().out.splitlines()[2:11])

    eight, ten = forecast(8), forecast(10)
    assert (eight["steps in a round"], eight["averaging"]) == ("48", "one mean")
    # 100 rounds of 135M weights in four bits, with their scales.
    assert 6.75 < float(eight["download per machine"].removesuffix(" GB")) < 7.5
    assert ten["download per machine"] == eight["download per machine"]
    assert forecast(2)["averaging"] == "all read all"


def test_a_forecast_names_the_capacity_of_a_host_at_home_and_a_bucket(capsys):
    main(f"simulate slow_link {HOSTED} --host_mbit 10 -n 6".split())
    assert "these lines are fastest with 2 machines; at a bucket, 6 machines would be" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("simulate diloco --store host", "forecasts `slow_link` with its default rounds"),
        ("simulate slow_link --store s3 --host_mbit 10", "needs --store host"),
        ("simulate slow_link --store host --host_mbit -1", "must be a number of at least 0"),
    ],
)
def test_a_hosted_forecast_refuses_in_one_line(words, line, capsys):
    with pytest.raises(SystemExit) as ended:
        main([*words.split(), "--parameters", "1M"])
    assert line in f"{ended.value} {capsys.readouterr().err}"


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["llm", "llm with LoRA, sharded", "vision"])
def test_a_recipe_takes_an_address_continues_at_another_site_and_exports(recipe, tmp_path):
    for package in ("timm",) if recipe == "vision" else ("transformers", "peft"):
        pytest.importorskip(package)
    if recipe == "vision":
        tasks.write_pictures(tmp_path / "data")
        words = ["vision/finetune", "--model.name=resnet10t", "--model.pretrained=false", "--model.image_size=32"]
        words += ['--model.model_args={"channels": [4, 4, 4, 4], "stem_width": 4}', "--data.num_workers=0"]
        words += [f"--data.path={tmp_path}/data", "--data.batch_size=4"]
    else:
        tasks._write_llama(tmp_path)
        words = ["llm/finetune", f"--model.name={tmp_path}/model", f"--data.path={tmp_path}/texts.jsonl"]
        words += ["--model.samples=0", f"--model.lora={2 * ('LoRA' in recipe)}"]
    ranks, inside = (2, "sharded") if "sharded" in recipe else (1, "ddp")
    words.append(f"--trainer.devices={ranks}")

    def sites(rank):
        for name, steps in (("a", 2), ("b", 4)):
            os.makedirs(tmp_path / name, exist_ok=True)
            os.chdir(tmp_path / name)
            site = [f"--trainer.strategy={tmp_path}/run", f"--trainer.strategy.name={name}"]
            site.append(f"--trainer.strategy.inside={inside}")
            main(["fit", "-c", *words, *site, f"--trainer.max_steps={steps}", "--trainer.enable_progress_bar=false"])
        if rank == 0:
            main(["export", str(tmp_path / "run"), str(tmp_path / "of_run")])
            main(["export", str(next(Path().rglob("last.ckpt"))), str(tmp_path / "of_checkpoint")])

    on_ranks(sites, ranks, 110.0)
    assert {o["name"] for record in records(files(tmp_path / "run")) for o in record["counted"]} == {"a", "b"}
    assert set(os.listdir(tmp_path / "of_run")) == set(os.listdir(tmp_path / "of_checkpoint"))
    ours, theirs = (load_file(next((tmp_path / f).glob("*.safetensors"))) for f in ("of_run", "of_checkpoint"))
    counters = [name for name in theirs if name.endswith("num_batches_tracked")]  # integers stay at each site
    torch.testing.assert_close(ours | dict.fromkeys(counters, 0), theirs | dict.fromkeys(counters, 0), rtol=0, atol=0)
