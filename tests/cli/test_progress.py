"""``dopt fit`` says how far it is, in a file and in a terminal, and how it has ended."""

import csv
import logging
import os
import re
import shlex
import signal
import struct
import sys
import threading
import warnings
from pathlib import Path

import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem
from jsonargparse import Namespace
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_dopt import cli
from lightning_dopt.callbacks import Progress, progress
from lightning_dopt.cli import training
from lightning_dopt.cli.opening import given_name
from lightning_dopt.cli.report_page import runs
from lightning_dopt.export import export_checkpoint
from tests.support.forked import Forked, run
from tests.support.status import samples_of
from tests.support.trainer_tools import trainer

DOPT = [sys.executable, "-m", "lightning_dopt.cli"]
FIT = f"fit --model {__name__}.Task --trainer.accelerator cpu --trainer.logger CSVLogger --trainer.logger.save_dir logs"
FIT += " --trainer.limit_train_batches 4 --trainer.limit_val_batches 1 --trainer.log_every_n_steps 2"
LAST = "--trainer.callbacks ModelCheckpoint --trainer.callbacks.dirpath saved --trainer.callbacks.save_last true"


class Task(BoringModel):
    """Does what ``DO`` says in the step from 5 to 6, so that the command line stays the same."""

    def training_step(self, batch, batch_idx):
        loss = self.step(batch)
        self.log("train/loss", loss, prog_bar=True)
        do = os.environ.get("DO") if self.global_step == 5 and self.global_rank == 0 else None
        if do == "fail":
            raise RuntimeError("on purpose")
        if do == "stop":
            self.trainer.should_stop = True
        elif do == "print":
            print("from the module")
        elif do:
            signal.raise_signal(getattr(signal, do))
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val/loss", self.step(batch), sync_dist=True)


class Talks(Task):
    def setup(self, stage):
        for name in ("lightning.pytorch", "lightning.pytorch.utilities.rank_zero"):
            logging.getLogger(name).setLevel(logging.INFO)
        logging.getLogger("lightning.pytorch").handlers = [logging.StreamHandler(sys.stdout)]


@pytest.fixture(autouse=True)
def _clean(monkeypatch, tmp_path):
    monkeypatch.setattr("sys.argv", ["dopt"])
    monkeypatch.setattr("sys.path", list(sys.path))
    monkeypatch.chdir(tmp_path)


def last_lines(text):
    """Return the first of them, and the others by their first word."""
    head, *rows = re.search(r"^(Finished|Stopped|Failed|Nothing).*(\n  .*)+", text, re.MULTILINE)[0].splitlines()
    return head, dict(row.split(maxsplit=1) for row in rows)


def logged(name, version=0):
    with open(f"logs/lightning_logs/version_{version}/metrics.csv") as file:
        return [float(row[name]) for row in csv.DictReader(file) if row[name]]


@pytest.mark.slow
def test_a_log_file_has_lines_and_the_end_of_the_run(tmp_path):
    options = "--trainer.devices 2 --trainer.strategy local_sgd --trainer.strategy.sync_every 2 --trainer.max_epochs 2"
    text = run([*DOPT, *shlex.split(f"{FIT} {LAST} {options} --ckpt_path last")], tmp_path)
    line = r"^step {}/8 \| train/loss [\d.e-]+ \| [\d.,]+ samples/s \| \d+:\d\d left \| [\d.]+ k?B sent \| \d+% waiting"
    assert len(re.findall(line.format(1), text, re.MULTILINE)) == 1  # of one rank
    assert re.search(line.format(8) + r" \| val/loss", text, re.MULTILINE)
    assert not re.search("Tip|HINT|deprecated|weights_only|[\r\x1b]", text)
    head, rows = last_lines(text)
    assert head.startswith("Finished at step 8, after ")
    assert float(rows["val/loss"]) == pytest.approx(logged("val/loss")[-1], rel=1e-3)
    assert text.count("Training 66 weights with local_sgd on 1 machine (CPU, 2 ranks)\n") == 1
    assert not re.search("PU available|FLOPs|Trainable params|processes registered|Initializing|Seed set", text)
    # 8 steps of 66 floats
    assert float(rows["sent"].removesuffix(" kB by rank 0; DDP would have sent 2.11 kB")) == pytest.approx(
        logged("comm/total_bytes")[-1] / 1e3, 0.01
    )
    assert rows["checkpoint"] == "saved/last.ckpt"
    cli.main(shlex.split(text.splitlines()[-1])[2:])
    assert Path("my_model/model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("do", "status", "how", "saved"),
    [
        ("SIGTERM", 143, "Stopped by SIGTERM at step 6 of 12", "saved/last.ckpt"),
        ("SIGINT", 1, "Stopped by Ctrl-C at step 6 of 12", "saved/last.ckpt"),
        ("fail", 1, "Failed with RuntimeError at step 5 of 12", "saved/last.ckpt (of step 4)"),
    ],
)
def test_a_stopped_run_prints_the_command_that_finishes_it(do, status, how, saved, tmp_path):
    words = shlex.split(f"{FIT} {LAST} --trainer.strategy local_sgd --trainer.devices 1 --trainer.max_epochs 3")
    with open("first", "w") as out:
        assert Forked([*DOPT, *words], os.environ | {"DO": do}, tmp_path, out, out).wait(60) == status
    head, rows = last_lines(Path("first").read_text())
    assert head.startswith(how)
    assert rows["checkpoint"] == saved
    assert rows["val/loss"].endswith("(of step 4)")
    assert "export" not in rows
    head, _ = last_lines(run([*DOPT, *shlex.split(rows["resume"])[1:]], tmp_path))
    assert head.startswith("Finished at step 12")
    if do == "SIGTERM":
        (whole,) = runs([Path("logs")])
        assert logged("time/elapsed_s", 1)[0] > logged("time/elapsed_s")[-1]
        assert len(whole.val.against(whole.seconds)) == 3
        assert not [note for note in whole.notes if "not logged" in note]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "sent"),
    [
        ("ddp", "~1.06 kB"),  # 4 steps of 66 floats
        *((name, r"[\d.]+ k?B") for name in ("gossip_notebook", "sharded", "async_gossip", "zeroth_order")),
    ],
)
def test_each_kind_of_strategy_ends_with_its_bytes(strategy, sent, tmp_path):
    options = f"--trainer.devices 2 --trainer.strategy {strategy} --trainer.max_epochs 1"
    text = run([*DOPT, *shlex.split(f"{FIT} {options}")], tmp_path)
    head, rows = last_lines(text)
    assert "step 4/4 | train/loss" in text
    assert head.startswith("Finished at step 4")
    assert re.fullmatch(f"{sent} by rank 0(; DDP would have sent 1.06 kB)?", rows["sent"])
    assert Path(rows["checkpoint"]).exists()


@pytest.mark.parametrize(
    ("strategy", "given", "taken"),
    [("slow_link", ("auto", 1), (4, 2)), ("ddp", (4, 1), (4, 2)), ("ddp", (2, 1), (2, 1)), ("auto", (4, 1), (4, 1))],
)
def test_devices_and_nodes_follow_torchrun(strategy, given, taken, monkeypatch):
    for name, value in {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4"}.items():
        monkeypatch.setenv(name, value)
    config = Namespace(strategy=strategy, devices=given[0], num_nodes=given[1])
    training._follow_torchrun(config)
    assert (config.devices, config.num_nodes) == taken


@pytest.mark.parametrize(("strategy", "nodes"), [("slow_link", 2), ("lightning_dopt.SiteStrategy", 1)])
def test_nodes_follow_dopt_slow_also_with_keep_going(strategy, nodes, monkeypatch):
    monkeypatch.delenv("TORCHELASTIC_RUN_ID", raising=False)
    for name, value in {"GROUP_RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    config = Namespace(strategy=strategy, devices="auto", num_nodes=1)
    training._follow_torchrun(config)
    assert config.num_nodes == nodes


@pytest.mark.slow
@pytest.mark.parametrize("chosen", ["", "--trainer.strategy local_sgd"])
def test_a_first_run_of_a_recipe_on_one_rank_has_no_advice(chosen, monkeypatch):
    pytest.importorskip("sklearn")
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        cli.main(shlex.split(f"fit -c vision/diloco --trainer.devices 1 --trainer.max_steps 2 {chosen}"))
    assert any("there is one rank" in str(warning.message) for warning in caught) == bool(chosen)


@pytest.mark.slow
def test_a_mismatch_with_torchrun_is_one_line(tmp_path):
    launcher = {
        "TORCHELASTIC_RUN_ID": "none",
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
        "RANK": "0",
        "LOCAL_RANK": "0",
    }
    words = shlex.split(f"{FIT} --trainer.strategy local_sgd --trainer.devices 3")
    with open("log", "w") as out:
        assert Forked([*DOPT, *words], os.environ | launcher, tmp_path, out, out).wait(60) == 2
    assert Path("log").read_text().splitlines()[-1].startswith("dopt fit: You set `devices=3`")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("do", "options", "how"),
    [
        ("stop", "", "Stopped early at step 6 of 12"),
        ("", "--trainer.max_time 00:00:00:00", "Stopped by max_time at step 0 of 12"),
        ("", "--trainer.enable_progress_bar false --trainer.max_steps 3", "Finished at step 3"),
    ],
)
def test_an_early_end_is_not_called_finished(do, options, how, monkeypatch, capsys):
    monkeypatch.setenv("DO", do)
    cli.main(shlex.split(f"{FIT} --trainer.max_epochs 3 {options}"))
    text = capsys.readouterr().out
    assert last_lines(text)[0].startswith(how)
    assert ("train/loss" in text) == (do == "stop")


@pytest.mark.slow
def test_under_lightnings_own_strategies_a_save_is_known_as_unfinished_and_a_denied_one_raises(monkeypatch):
    pytest.importorskip("safetensors")
    words = shlex.split(f"{FIT} {LAST} --trainer.callbacks.save_top_k -1 --trainer.max_epochs 2")
    cli.main(words)
    assert "had not finished: saved at epoch 1 of 2" in export_checkpoint("saved/epoch=0-step=4.ckpt", "first")
    assert "finished" not in export_checkpoint("saved/last.ckpt", "last")

    def deny(*_, **__):
        raise PermissionError("the storage cap is exceeded")

    for method in ("_open", "pipe_file", "put_file"):
        monkeypatch.setattr(MemoryFileSystem, method, deny)
    with pytest.raises((PermissionError, SystemExit)):
        cli.main([word.replace("saved", "memory://denied") for word in words])


@pytest.mark.slow
def test_a_finished_run_says_so_again_and_an_own_bar_stays(capsys):
    words = shlex.split(f"{FIT} {LAST} --trainer.max_epochs 1 --ckpt_path last --trainer.callbacks+=TQDMProgressBar")
    cli.main(words)
    first = capsys.readouterr().out
    assert "Epoch 0" in first
    assert "step 1/4" not in first
    cli.main(words[:-1])
    head, rows = last_lines(capsys.readouterr().out)
    advised = shlex.split(rows.pop("extend"))
    assert (head, rows) == ("Nothing left to train at step 4", last_lines(first)[1])
    cli.main(advised[1:])
    assert last_lines(capsys.readouterr().out)[0].startswith("Finished at step 8")


@pytest.mark.slow
@pytest.mark.parametrize("columns", [80, 40])
def test_a_terminal_has_one_line_below_other_output(columns, tmp_path):
    import fcntl
    import pty
    import termios

    screen, terminal = pty.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))
    words = shlex.split(f"{FIT} --trainer.strategy local_sgd --trainer.devices 1 --trainer.max_epochs 3")
    program = Forked([*DOPT, *words], os.environ | {"DO": "print", "TERM": "xterm"}, tmp_path, terminal, terminal)
    os.close(terminal)
    written = b""
    with pytest.raises(OSError, match="Input/output"):  # noqa: PT012
        while chunk := os.read(screen, 4096):
            written += chunk
    os.close(screen)
    assert program.wait(60) == 0
    text = written.decode()
    assert max(len(bar) for bar in re.findall(r"\x1b\[K([^\r]*)", text)) < columns
    seen = [line.rpartition("\x1b[K")[2] for line in text.split("\r\n")]
    (bar,) = [line for line in seen if "/12" in line]
    assert seen.index("from the module") < seen.index(bar)
    assert re.search(r"12/12  loss \S+  \S+ samples/s" + r"  0:00 left" * (columns == 80), bar)
    assert "wait" not in bar  # one process sends nothing


def test_lines_continue_while_a_step_hangs(monkeypatch):
    said = threading.Event()

    class Log:
        isatty = flush = staticmethod(bool)

        def write(self, text):
            if re.fullmatch(r"step 1/2 \| loss .* \| in this step for 0:0\d\n", text):
                said.set()

    class Hangs(BoringModel):
        def training_step(self, batch, batch_idx):
            assert batch_idx == 0 or said.wait(60)
            return self.step(batch)

    monkeypatch.setattr("sys.stdout", Log())
    options = {"max_steps": 2, "enable_progress_bar": True, "callbacks": [Progress(every=0.02)]}
    trainer("auto", 1, **options).fit(Hangs())
    assert "progress" not in [thread.name for thread in threading.enumerate()]


def test_the_numbers_of_a_line():
    first, now = progress._Mark(100.0, 10, 1000, 1.0), progress._Mark(140.0, 30, 81_000, 11.0)
    shown = progress._Shown(first, now, 130, None, "tokens", "13.2 MB", "train/loss", 2.31449)
    expected = "step 30/130, train/loss 2.314, 2,000 tokens/s, 3:20 left, 13.2 MB sent, 25% waiting"
    assert ", ".join(shown.words(short=False)) == expected


@pytest.mark.parametrize(
    ("batch", "counted"),
    [
        ((torch.zeros(2, 5).long(), torch.zeros(2, 5).long()), (10, "tokens")),
        ({"labels": torch.zeros(2), "input_ids": torch.zeros(2, 5).long()}, (10, "tokens")),
        ([torch.zeros(3, 1, 8, 8), torch.zeros(3).long()], (3, "images")),
        (torch.zeros(4, 5), (4, "samples")),
        (["text", torch.tensor(1.0)], (0, "")),
    ],
)
def test_what_a_batch_counts_as(batch, counted):
    assert progress._counted(batch) == counted


def test_the_last_step_with_two_optimizers(capsys):
    class Two(BoringModel):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, batch_idx):
            for optimizer in self.optimizers():
                optimizer.step()

        def configure_optimizers(self):
            return [torch.optim.SGD([p], lr=0.1) for p in self.parameters()]

    options = {"max_epochs": 2, "limit_train_batches": 3, "enable_progress_bar": True, "callbacks": [Progress()]}
    trainer("auto", 1, **options).fit(Two())
    assert re.findall(r"^step (\S+)", capsys.readouterr().out, re.MULTILINE) == ["2/12", "12/12"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan", ["slow_link --trainer.strategy.plan.sync_every 8", "diloco --trainer.strategy.plan.sync_every 4"]
)
def test_the_status_of_an_ended_run(plan, tmp_path, capsys):
    store = f"--trainer.strategy {tmp_path}/store --trainer.strategy.name office --trainer.strategy.plan {plan}"
    cli.main(shlex.split(f"{FIT} --trainer.devices 1 --trainer.max_steps 10 {store}"))
    assert last_lines(capsys.readouterr().out)[1]["export"] == f"dopt export {tmp_path}/store my_model"
    cli.main(["status", "store"])
    text = capsys.readouterr().out
    assert re.search(r"66 values; a machine sends \d+ B per round\n", text)
    assert re.search(rf"rounds +{plan[-1]} steps\n", text)
    assert "Finished at step 10 of 10," in text
    assert re.search(r"snapshot +step 10\n", text)
    assert samples_of(text) == {"office": 10}
    assert "a day" not in text
    cli.main(["status", "store", "--plan"])
    assert capsys.readouterr().out.startswith("Plan(")


@pytest.mark.parametrize(
    "name", ["adaptive_ddp", "compressed_ddp", "fast_gossip", "gossip", "a2cid2", "qsdp", "zeropp", "sharded", "k_gt"]
)
def test_a_run_has_the_name_that_was_typed(name, monkeypatch):
    found = []
    monkeypatch.setattr(
        training.DoptCLI, "instantiate_classes", lambda self: found.append(self.config["fit"]) or sys.exit()
    )
    with pytest.raises(SystemExit):
        cli.main(shlex.split(f"{FIT} --trainer.strategy {name}"))
    assert given_name(found[0].trainer.strategy) == name


@pytest.mark.slow
def test_adaptive_ddp_says_in_words_what_it_sends_and_reports_its_bytes_once(tmp_path):
    options = "--trainer.devices 2 --trainer.strategy adaptive_ddp --trainer.max_epochs 1"
    options += f" --model {__name__}.Talks"
    text = run([*DOPT, *shlex.split(f"{FIT} {options}")], tmp_path)
    assert "Training 66 weights with adaptive_ddp on" in text
    assert "adaptive_ddp: at step 4 it sends 8 bits for each gradient" in text
    assert "In 4 steps the run waited for messages" in text
    assert text.count("DDP would have sent") == 1
