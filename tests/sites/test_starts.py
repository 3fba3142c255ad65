"""What a site compares and uploads at its start, and what it validates: Trainers of one process on a folder."""

from __future__ import annotations

import shutil
from contextlib import suppress
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn

from lightning_dopt import plans
from lightning_dopt.sites import anchors
from lightning_dopt.sites.model import read_model
from tests.support.real_sites import in_forks
from tests.support.site_fits import alone, site
from tests.support.trainer_tools import Regressor, flat, regression, trainer
from tests.support.virtual_sites import files

pytestmark = pytest.mark.slow


class Dies(Callback):
    """Keeps the weights after the round of step 6, and fails in the step after."""

    def on_train_batch_start(self, trainer, module, *_):
        if trainer.global_step == 6:
            self.state = {name: value.clone() for name, value in module.state_dict().items()}
            raise ConnectionError


def died(folder, module):
    with suppress(ConnectionError):
        alone(folder, module, max_steps=99, callbacks=[dies := Dies()])
    return dies.state


class Adapter(Regressor):
    """Checkpoints have neither its frozen layer nor its codes, but a teacher that moves."""

    def __init__(self, base=1, codes=1):
        super().__init__(seed=base)
        self.strict_loading = False
        self.net[0].requires_grad_(False)
        self.register_buffer("codes", torch.full((4,), codes, dtype=torch.int8), persistent=False)
        self.teacher = nn.Parameter(torch.zeros(3), requires_grad=False)

    def on_train_batch_end(self, *_):
        self.teacher.data.add_(1.0)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {k: v for k, v in checkpoint["state_dict"].items() if not k.startswith("net.0.")}


def test_frozen_and_quantized_weights_are_compared_at_every_start(tmp_path):
    saver = ModelCheckpoint(tmp_path, "saved", every_n_train_steps=3)
    alone(tmp_path / "run", Adapter(), max_steps=3, callbacks=[saver])
    for ckpt in (None, tmp_path / "saved.ckpt"):
        for module, name in ((Adapter(base=2), "net.0.weight"), (Adapter(codes=2), "codes")):
            with pytest.raises(ValueError, match=f"different frozen weights, such as '{name}'"):
                alone(tmp_path / "run", module, ckpt=ckpt, max_steps=6)
    alone(tmp_path / "run", Adapter(), ckpt=tmp_path / "saved.ckpt", max_steps=6).save_checkpoint(tmp_path / "6.ckpt")
    assert alone(tmp_path / "run", Adapter(), ckpt=tmp_path / "6.ckpt", max_steps=9).global_step == 9


def test_sites_that_start_from_one_checkpoint_read_other_batches(tmp_path):
    class Notes(Regressor):
        def training_step(self, batch, batch_idx):
            self.seen.append(float(batch[0].sum()))
            return super().training_step(batch, batch_idx)

    def job(name):
        def work(rank):
            module = Notes()
            module.seen = []
            made = trainer(site(tmp_path / "b", name=name, min_sites=2), 1, max_steps=21, use_distributed_sampler=False)
            made.fit(module, regression(64, shuffle=True), ckpt_path=tmp_path / "saved.ckpt")
            return module.seen

        return work, 1

    options = {
        "callbacks": [ModelCheckpoint(tmp_path, "saved", every_n_train_steps=3)],
        "use_distributed_sampler": False,
    }
    first = partial(alone, tmp_path / "a", Regressor(), data=regression(64, shuffle=True), max_steps=3, **options)
    in_forks((lambda _: first().global_step, 1))
    (one,), (other,) = in_forks(job("a"), job("b"))
    assert len(one) == 18
    assert not set(one) & set(other)


def test_another_learning_rate_is_named(tmp_path):
    alone(tmp_path, Regressor(), max_steps=3)
    with pytest.warns(UserWarning, match="the learning rate is 0.01 here and 0.1 in the run"):
        alone(tmp_path, Regressor(optimizer=lambda parameters: torch.optim.SGD(parameters, 0.01)), max_steps=6)


def test_validation_between_rounds_is_no_plateau_and_the_best_checkpoint_has_its_score(tmp_path):
    data, module = regression(32, batch=32), Regressor()
    best = ModelCheckpoint(tmp_path, monitor="val_loss")
    options = {"callbacks": [EarlyStopping("val_loss"), best], "val_check_interval": 2, "check_val_every_n_epoch": None}
    made = alone(tmp_path / "run", module, plans.diloco(20), data, data, max_steps=15, **options)
    assert made.global_step == 15
    module.load_state_dict(torch.load(best.best_model_path, weights_only=True)["state_dict"])
    assert float(module.loss(data.dataset.tensors).detach()) == pytest.approx(float(best.best_model_score))


def test_outer_momentum_waits_on_disk_while_the_model_is_copied_and_changes_no_bit(tmp_path, monkeypatch):
    held = {}

    class Looks(Regressor):
        def on_validation_start(self):
            found = self.trainer.strategy._rounds.site.history.anchors.values()
            held[anchors.IN_MEMORY, self.global_step] = sum(len(anchor._optimizer.state) for anchor in found)

    ends, usual = [], anchors.IN_MEMORY
    for limit in (usual, 0):
        monkeypatch.setattr(anchors, "IN_MEMORY", limit)
        saver = ModelCheckpoint(tmp_path / f"saved{limit}", "{step}", every_n_train_steps=7)
        options = {"max_steps": 32, "val_check_interval": 9, "check_val_every_n_epoch": None, "callbacks": [saver]}
        alone(tmp_path / str(limit), module := Looks(), plans.slow_link(8), val=regression(8), **options)
        ends.append((flat(module), read_model(str(tmp_path / str(limit)))["state_dict"]))
    assert held[0, 18] == held[0, 27] == 0 < held[usual, 18]
    torch.testing.assert_close(*ends, rtol=0, atol=0)


def wide():
    return nn.Sequential(nn.Linear(4, 256), nn.Linear(256, 256), nn.Linear(256, 256), nn.Linear(256, 1))


class Declares(Regressor):
    """All layers but the head are pretrained, and one is frozen."""

    def __init__(self, seed=1, base=1):
        super().__init__(wide, lambda parameters: torch.optim.SGD(parameters, 0.001), seed=seed)
        self.base = base
        self.load_state_dict(self.pretrained_weights(), strict=False)
        self.net[1].requires_grad_(False)

    def pretrained_weights(self):
        return {name: value for name, value in Regressor(wide, seed=self.base).state_dict().items() if "3" not in name}


def uploaded_at_start(folder):
    return sum(len(data) for key, data in files(folder).items() if key.startswith((f"parts/{0:010}", "constant")))


def test_pretrained_weights_are_not_uploaded_and_a_dead_run_still_opens(tmp_path):
    state = died(tmp_path, Declares())
    assert uploaded_at_start(tmp_path) < 6000 < 4 * flat(Declares()).numel() / 80
    torch.testing.assert_close(read_model(str(tmp_path), start=Declares)["state_dict"], state, rtol=0, atol=0)
    with pytest.raises(ValueError, match="pretrained weights, which its store does not hold"):
        read_model(str(tmp_path))
    joins = Declares(seed=2)
    joins.net[0].reset_parameters()  # as after a checkpoint
    torch.testing.assert_close(died(tmp_path, joins), state, rtol=0, atol=0)


def tunes(base):
    """Save a new model of transformers, and return the class of modules that begin with it."""
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=64, n_positions=4, n_embd=32, n_layer=1, n_head=1)
    transformers.GPT2Model(config).save_pretrained(base)

    class Tunes(LightningModule):
        def __init__(self, folder=base):
            super().__init__()
            self.model = transformers.GPT2Model.from_pretrained(folder)
            self.head = nn.Linear(32, 1)

        def training_step(self, batch, batch_idx):
            return self.head(self.model(batch[0].abs().long()).last_hidden_state).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    return Tunes


def test_a_model_of_transformers_is_known_to_be_pretrained(tmp_path):
    make = tunes(tmp_path / "base")
    state = died(tmp_path / "run", make())
    assert uploaded_at_start(tmp_path / "run") < 8000 < 4 * flat(make()).numel() / 7
    torch.testing.assert_close(read_model(str(tmp_path / "run"))["state_dict"], state, rtol=0, atol=0)
    alone(tmp_path / "run", module := make(), max_steps=9)
    shutil.rmtree(tmp_path / "base")
    torch.testing.assert_close(read_model(str(tmp_path / "run"))["state_dict"], dict(module.state_dict()))


def test_frozen_weights_from_a_folder_stay_at_the_sites(tmp_path):
    module = tunes(tmp_path / "base")()
    module.model.requires_grad_(False)
    alone(tmp_path / "run", module, max_steps=4)
    assert uploaded_at_start(tmp_path / "run") < 8000 < 4 * flat(module).numel() / 7
    state = dict(module.state_dict())
    torch.testing.assert_close(read_model(str(tmp_path / "run"))["state_dict"], state, rtol=0, atol=0)
    (tmp_path / "base").rename(tmp_path / "moved")
    with pytest.raises(ValueError, match=r"store does not hold, and .*/base cannot be loaded here"):
        read_model(str(tmp_path / "run"))
    found = read_model(str(tmp_path / "run"), start=lambda: type(module)(tmp_path / "moved"))
    torch.testing.assert_close(found["state_dict"], state, rtol=0, atol=0)
    tunes(tmp_path / "base")  # other weights at the same place
    with pytest.raises(ValueError, match="is missing or different here"):
        read_model(str(tmp_path / "run"))
