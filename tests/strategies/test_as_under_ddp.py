"""What a script may do around a fit under DDP, it may do under the advised names."""

import copy
import threading

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, TQDMProgressBar
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import grad_norm
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.pipeline import absent
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow
NAMES = ("slow_link", "fast_gossip", "adaptive_ddp")


@pytest.mark.smoke
@pytest.mark.parametrize("place", ["the logger's last version", "another name in the folder"])
def test_last_takes_no_other_experiment(place, tmp_path):
    class Starts(Regressor):
        def on_train_start(self):
            self.first_step = self.global_step

    def job(_):
        for version in range(2):
            has_versions = "version" in place
            saver = ModelCheckpoint(None if has_versions else tmp_path, save_last=has_versions)
            logger = CSVLogger(tmp_path, version=version)
            made = trainer("slow_link", max_epochs=1 + version, logger=logger, callbacks=[saver])
            made.fit(module := Starts(), regression(), ckpt_path="last")
        return module.first_step

    assert on_ranks(job) == [0, 0]


class Apart(Regressor):
    """Keeps its weights in a file of their own."""

    def on_save_checkpoint(self, checkpoint):
        weights = checkpoint.pop("state_dict")
        if self.global_rank == 0:
            torch.save(weights, self.file)

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = torch.load(self.file)

    def on_train_start(self):
        self.first = flat(self)

    def on_train_batch_end(self, *_):
        if self.global_step == 3:
            self.saved = flat(self)
            self.trainer.save_checkpoint(self.file.with_suffix(".ckpt"))


@pytest.mark.smoke
def test_a_checkpoint_without_its_weights_resumes_each_replica(tmp_path):
    def fit(name, path=None):
        module = Apart()
        module.file = tmp_path / "weights.pt"
        strategy = dopt.SlowLinkStrategy(8) if name == "slow_link" else name
        trainer(strategy, max_steps=6).fit(module, regression(64), ckpt_path=path)
        return module

    def job(rank):
        for name in NAMES:
            whole, resumed = fit(name), fit(name, tmp_path / "weights.ckpt")
            assert torch.equal(resumed.first, whole.saved), name
            assert torch.equal(flat(resumed), flat(whole)), name
        fit("slow_link")
        if rank == 0:
            edited = {name: torch.zeros_like(value) for name, value in torch.load(tmp_path / "weights.pt").items()}
            torch.save(edited, tmp_path / "weights.pt")
        torch.distributed.barrier()
        assert not fit("slow_link", tmp_path / "weights.ckpt").first.any()

    on_ranks(job)


@pytest.mark.smoke
def test_callbacks_can_be_copied_in_a_fit_and_no_thread_outlives_its_failure():
    class Copies(Regressor):
        def on_fit_start(self):
            assert len(copy.deepcopy(self.trainer.callbacks)) == len(self.trainer.callbacks)

        def on_train_batch_end(self, *_):
            raise KeyError("a fault of the module")

    def job(_):
        for name in NAMES:
            # A progress bar refers to the Trainer.
            made = trainer(name, max_steps=4, callbacks=[TQDMProgressBar(0)], enable_progress_bar=True)
            with pytest.raises(KeyError, match="a fault of the module"):
                made.fit(Copies(), regression())
            assert not [thread.name for thread in threading.enumerate() if thread.name.startswith("dopt-")], name

    on_ranks(job)


def test_the_gradient_norm_of_a_single_stage_is_refused():
    stages = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    absent.empty_out(stages[1].weight, "1.weight", torch.device("cpu"))
    with pytest.raises(RefusalError, match=r"grad_norm\(\) would miss the gradient of '1.weight'"):
        grad_norm(stages, 2)


class Lean(Regressor):
    """Leaves constant buffers out of its checkpoints."""

    def __init__(self):
        super().__init__()
        self.strict_loading = False
        self.register_buffer("codes", torch.arange(250_000, dtype=torch.int32))
        self.register_buffer("features", torch.linspace(0, 1, 250_000))

    def on_save_checkpoint(self, checkpoint):
        del checkpoint["state_dict"]["codes"], checkpoint["state_dict"]["features"]


def test_constant_buffers_that_a_hook_drops_are_in_no_file(tmp_path):
    def job(_):
        for name in NAMES:
            made = trainer(name, 3, max_steps=3, callbacks=[ModelCheckpoint(tmp_path / name)])
            made.fit(Lean(), regression(96))
            made.save_checkpoint(tmp_path / name / "after.ckpt")

    on_ranks(job, 3)
    sizes = {file.relative_to(tmp_path): file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()}
    assert len(sizes) == len(NAMES) * 2 * (1 + 3)
    assert not {name: size for name, size in sizes.items() if size > 500_000}


class WithoutArguments(Regressor):
    def state_dict(self):
        return super().state_dict()


def test_a_state_dict_may_take_no_arguments(tmp_path):
    def fit(name, kind, path=None):
        torch.manual_seed(0)
        made = trainer(name, max_steps=6, callbacks=[ModelCheckpoint(tmp_path / name, "{step}", save_top_k=-1)])
        made.fit(module := kind(), regression(32), ckpt_path=path)
        return flat(module)

    def job(_):
        for name in NAMES:
            assert torch.equal(fit(name, WithoutArguments), fit(name, Regressor)), name
            fit(name, WithoutArguments, min((tmp_path / name).glob("*.ckpt")))

    on_ranks(job)


def test_a_state_dict_of_a_hosted_machine_may_take_no_arguments(tmp_path):
    def script(machine):
        machine.trainer([ModelCheckpoint("saved")], max_steps=12).fit(module := WithoutArguments(), regression(32))
        return flat(module)

    one, other = (outcome.result for outcome in hosted(script, tmp_path))
    assert torch.equal(one, other)
