"""Several groups that each split a replica, and the checkpoints of a split by tensor."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy

from lightning_dopt import DiLoCoStrategy, ErrorFeedback, Int8, ShardedStrategy, TopK, plans
from lightning_dopt.export.mean_model import mean_checkpoint
from recipes.llm import ByteGPT
from tests.contracts.table import flat
from tests.strategies.sharded.split.models import LENGTH, MODELS, Task, fitted, llama, texts

pytestmark = pytest.mark.slow
for library in ("greenlet", "transformers", "timm", "peft"):
    pytest.importorskip(library)

split = partial(ShardedStrategy, split="tensor")


def in_pairs(kind, *args, **options):
    """A strategy under which both ranks of a pair read the same batches."""
    sampler = property(lambda self: {"num_replicas": 2, "rank": self.global_rank // 2})
    return type(kind.__name__, (kind,), {"distributed_sampler_kwargs": sampler})(*args, **options)


def trained(world, strategy, name="bytes", **options):
    module = Task(MODELS[name])
    fitted(world, module, strategy, texts(24), **{"max_steps": 4} | options)
    return flat(module)


def averaged(world):
    options = {"name": "vit", "max_steps": 2, "accumulate_grad_batches": 2, "gradient_clip_val": 0.1}
    right = trained(world, in_pairs(DDPStrategy, process_group_backend="gloo"), **options)
    torch.testing.assert_close(trained(world, split(node_size=2), **options), right, rtol=0, atol=1e-6)


def test_groups_read_other_batches_and_average_their_gradients(ranks):
    ranks(averaged, 4)


class Drifts(Task):
    def on_train_batch_end(self, *_):
        whole = next(p for p in self.parameters() if p.placements[0].is_replicate())
        whole.detach().to_local().add_(1e-6 * self.global_rank)


def drifted(world):
    module = Drifts(MODELS["bytes"])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitted(world, module, split(), texts(8), max_steps=2)
    return flat(module), sum("not split differ within a group" in str(each.message) for each in caught)


def test_whole_weights_that_drift_apart_within_a_group_are_united(ranks):
    (first, warned), (second, _) = ranks(drifted, 2)
    assert torch.equal(first, second)
    assert warned == 1


def with_diloco(world):
    ours = trained(world, split(node_size=2, chunks=2, between=plans.diloco(2, outer_momentum=0.5)))
    right = trained(world, in_pairs(DiLoCoStrategy, 2, outer_momentum=0.5, within=2))
    torch.testing.assert_close(ours, right, rtol=0, atol=2e-5)
    return trained(world, split(node_size=2, between=plans.diloco(2, codec=ErrorFeedback(TopK(0.1)))))


def test_diloco_between_groups_equals_diloco_and_top_k_keeps_copies_equal(ranks):
    first, *others = ranks(with_diloco, 4)
    assert all(torch.equal(first, other) for other in others)


def resumed(world, folder, in_folder):
    def run(ckpt=None, **options):
        module = Task(partial(ByteGPT, 2, 2, 16, LENGTH, 0.2), torch.optim.AdamW)
        torch.manual_seed(world.rank + bool(ckpt))
        strategy = split(chunks=2, activations=Int8(stochastic=True), save_distributed_checkpoint=in_folder)
        fitted(world, module, strategy, ckpt=ckpt, max_steps=4, **options)
        return flat(module)

    first = run(callbacks=[ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=-1)])
    assert torch.equal(first, run(folder / "step=2.ckpt"))
    return first


@pytest.mark.parametrize("in_folder", [True, False])
def test_checkpoints_resume_exactly_and_hold_fused_matrices_in_their_order(ranks, tmp_path, in_folder):
    weights = ranks(resumed, 2, tmp_path, in_folder)[0]
    plain = Task(MODELS["bytes"])
    plain.load_state_dict(mean_checkpoint(str(tmp_path / "step=4.ckpt"))["state_dict"])
    assert torch.equal(flat(plain), weights)


def after_fit(world):
    module, plain, prompt = Task(llama), Task(llama), torch.tensor([[1, 2, 3]])
    made = fitted(world, module, split(chunks=2))
    with made.strategy.whole_model():
        plain.load_state_dict(module.state_dict())
        right = plain.model(prompt).logits
        assert torch.equal(module.model(prompt).logits, right)
    torch.testing.assert_close(module.model(prompt).logits, right)
    tokens = [task.model.eval().generate(prompt, max_new_tokens=3, do_sample=False) for task in (module, plain)]
    assert torch.equal(*tokens)


def test_the_model_generates_after_fit_and_is_ordinary_within_whole_model(ranks):
    ranks(after_fit, 2)
