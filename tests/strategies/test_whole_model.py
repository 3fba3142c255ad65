"""Code outside of a step sees a whole model under pipelines and shards, or gets one line with the way to one."""

from __future__ import annotations

import copy
import io
from datetime import timedelta
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from torch import nn

from lightning_dopt import PipelineStrategy, ShardedStrategy
from lightning_dopt.comm import SyncError
from lightning_dopt.strategies.base import whole
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow
WAY = r"^(Pipeline|Sharded)Strategy: [^\n]*`with trainer.strategy.whole_model\(\):` on all ranks[^\n]*$"
FAMILIES = [
    pytest.param(lambda **options: PipelineStrategy(network="net", whole_at_end=False, **options), id="pipeline"),
    pytest.param(lambda **options: ShardedStrategy(wrap=["net.2"], **options), id="sharded", marks=SHARDS),
]
X = torch.ones(3, 4)


def net():
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 1))


def saved(module):
    file = io.BytesIO()
    torch.save(module.state_dict(), file)
    return torch.load(io.BytesIO(file.getvalue()))


def by_layers(module):
    x = X
    for layer in module.net:
        x = layer(x)
    return x


def refuses_what_needs_all_weights(module):
    with pytest.raises(ValueError, match=WAY):
        saved(module)
    if module.global_rank == 0 or isinstance(module.trainer.strategy, PipelineStrategy):
        with pytest.raises(ValueError, match=WAY), mock.patch.object(whole, "PATIENCE", 0.0):
            by_layers(module)
    module.trainer.strategy.barrier()


@pytest.mark.parametrize("make", FAMILIES)
def test_the_block_has_the_model_of_the_checkpoint_and_leaves_training_unchanged(make, tmp_path):
    class Looks(Regressor):
        def look(self):
            with self.trainer.strategy.whole_model():
                assert all(type(p) is nn.Parameter for p in self.parameters())
                assert all(type(m) in (nn.Linear, nn.Tanh) for m in self.net)
                if self.global_rank == 0:  # nothing in the block needs the others
                    torch.testing.assert_close(copy.deepcopy(self.net)(X), by_layers(self))
                return saved(self)

        def on_train_epoch_end(self):
            refuses_what_needs_all_weights(self)
            self.seen = self.look()

        def validation_step(self, batch, batch_idx):
            super().validation_step(batch, batch_idx)
            self.look()

        def on_save_checkpoint(self, checkpoint):
            self.look()

    def job(rank):
        ends = []
        for kind in (Looks, Regressor):
            module, made = kind(net), trainer(make(), max_epochs=2, limit_train_batches=2, num_sanity_val_steps=1)
            made.fit(module, regression(), regression(4))
            made.save_checkpoint(tmp_path / "end.ckpt")
            refuses_what_needs_all_weights(module)
            with made.strategy.whole_model():
                ends.append(saved(module))
                with pytest.raises(ValueError, match="save checkpoints after the block"):
                    made.save_checkpoint(tmp_path / "no.ckpt")
            ends += [module.seen] if kind is Looks else []
        return ends

    found = [state for states in on_ranks(job) for state in states]
    wanted = Regressor.load_from_checkpoint(tmp_path / "end.ckpt", net=net).state_dict()
    assert not torch.equal(wanted["net.0.weight"], Regressor(net).net[0].weight)
    for state in found:
        torch.testing.assert_close(state, wanted, rtol=0, atol=0)


class WithBuffer(Regressor):
    def __init__(self, seed):
        super().__init__(net, lambda parameters: torch.optim.SGD(parameters, 0.0), seed=seed)
        self.register_buffer("shift", torch.full((2,), float(seed)))


@pytest.mark.parametrize("make", FAMILIES)
def test_training_starts_from_what_rank_0_has_loaded_in_any_hook(make):
    pretrained = WithBuffer(7).state_dict()

    def load(made, module):
        if made.is_global_zero:
            module.load_state_dict(pretrained)

    def load_within_the_block(made, module):
        with made.strategy.whole_model():
            load(made, module)

    hooks = {
        "setup": lambda made, module, stage: load(made, module),
        "on_fit_start": load,
        "on_train_start": load,
        "on_train_epoch_start": load_within_the_block,
    }

    def job(rank):
        ends = []
        for name, hook in hooks.items():
            callback, module = Callback(), WithBuffer(rank)
            setattr(callback, name, hook)
            made = trainer(make(), max_steps=1, callbacks=[callback], num_sanity_val_steps=1)
            made.fit(module, regression(), regression(4))
            with made.strategy.whole_model():
                ends.append(flat(module))
        return torch.stack(ends)

    for ends in on_ranks(job):
        assert torch.equal(ends, flat(WithBuffer(7)).expand_as(ends))


@pytest.mark.parametrize("make", FAMILIES)
def test_only_rank_0_needs_weights_also_to_resume(make, tmp_path):
    def job(rank):
        ends = []
        for device, steps, path in (("cpu", 3, None), ("meta", 2, None), ("meta", 3, tmp_path / "2.ckpt")):
            with torch.device(device if rank else "cpu"):
                module = Regressor(net)
            made = trainer(make(), max_steps=steps)
            made.fit(module, regression(), regression(4), ckpt_path=path)
            made.save_checkpoint(tmp_path / f"{steps}.ckpt")
            with made.strategy.whole_model():
                ends.append(flat(module))
        assert torch.equal(ends[0], ends[2])

    on_ranks(job)


@pytest.mark.parametrize("make", FAMILIES)
def test_a_penalty_on_weights_is_refused_on_all_ranks_before_any_update(make):
    class Penalized(Regressor):
        def training_step(self, batch, batch_idx):
            return self.loss(batch) + sum(p.square().sum() for p in self.parameters())

    class Enters(Regressor):
        def training_step(self, batch, batch_idx):
            with self.trainer.strategy.whole_model():
                return self.loss(batch)

    class Mixes(Regressor):
        def on_train_batch_start(self, batch, batch_idx):
            for p in self.parameters():
                torch.ones(p.shape).add_(p)

    def job(rank):
        with pytest.raises(ValueError, match=r"^(Pipeline|Sharded)Strategy: [^\n]*weight_decay[^\n]*$"):
            trainer(make(), max_steps=1).fit(Penalized(net), regression())
        with pytest.raises(ValueError, match=WAY):
            trainer(make(), max_steps=1).fit(Mixes(net), regression())

    def alone(rank):
        with pytest.raises(ValueError, match="would get no gradient in training_step"):
            trainer(make(), 1, max_steps=1).fit(Enters(net), regression())

    on_ranks(job)
    on_ranks(alone, 1)


def test_a_rank_that_comes_alone_names_the_others():
    def job(rank):
        if rank == 0:
            with pytest.raises(SyncError, match=r"^block on rank 0 waits for rank\(s\) 1: all ranks must call it$"):
                whole.wait_for_all("block", timedelta(seconds=0.01))
        torch.distributed.barrier()

    on_ranks(job)


@pytest.mark.parametrize("make", FAMILIES)
def test_a_language_model_generates_and_is_exported_within_the_block(make, tmp_path):
    transformers = pytest.importorskip("transformers")
    prompt = torch.tensor([[5, 6, 7]])

    def llama():
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, tie_word_embeddings=True, **sizes))

    def generate(model):
        return model.generate(prompt, max_new_tokens=2, min_new_tokens=2, do_sample=False)

    class Exports(Regressor):
        def loss(self, batch):
            return nn.functional.cross_entropy(self.net(batch[:, :-1]).logits.transpose(1, 2), batch[:, 1:])

        def on_train_epoch_end(self):
            sharded = isinstance(self.trainer.strategy, ShardedStrategy)
            tokens = generate(self.net) if sharded else None  # on all ranks, shards are gathered for it
            uses = [] if sharded else [generate]
            uses += [lambda model: model.save_pretrained(tmp_path / "part")] * self.trainer.is_global_zero
            for use in uses:
                with pytest.raises(ValueError, match=r"^(Pipeline|Sharded)Strategy[^\n]*whole_model\(\)[^\n]*$"):
                    use(self.net)
            with self.trainer.strategy.whole_model():
                if self.trainer.is_global_zero:
                    self.net.save_pretrained(tmp_path / "whole")
                self.found = generate(self.net), flat(self.net, buffers=False)
            assert tokens is None or torch.equal(tokens, self.found[0])

    def job(rank):
        module, strategy = Exports(llama), make()
        strategy.wrap = None
        rows = torch.utils.data.DataLoader(torch.arange(48).view(8, 6) % 16, 4)
        trainer(strategy, max_epochs=1, limit_val_batches=0).fit(module, rows)
        return module.found

    llama()  # imports once for both ranks
    found = on_ranks(job)
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    assert not list(tmp_path.glob("part*/*.safetensors"))
    for tokens, weights in found:
        assert torch.equal(tokens, generate(exported))
        assert torch.equal(weights, flat(exported, buffers=False))
