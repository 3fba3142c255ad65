"""Split experts through a Trainer: against one process and DDP, in the ledger, in checkpoints, and with unequal ranks."""

from __future__ import annotations

import copy
import os
from dataclasses import replace
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy

import lightning_dopt as dopt
from lightning_dopt.comm import LinkClock
from lightning_dopt.strategies.sharded.experts import profile, record_routes
from lightning_dopt.strategies.sharded.experts.dispatch import Dispatch
from tests.contracts.table import flat, whole
from tests.strategies.sharded.experts.models import WIDTH, Language, mixture, texts
from tests.support.full import FULL
from tests.support.trainer_tools import Regressor, quiet, regression, trainer
from tests.support.versions import SHARDS

pytestmark = [pytest.mark.slow, SHARDS]


def split(**options):
    return dopt.ShardedStrategy(split="experts", timeout=40, **options)


def made(world, strategy, **options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    return trainer(strategy, world.size, **{"use_distributed_sampler": False} | options)


def checkpointed(reentrant):
    model = mixture(output_router_logits=not reentrant)
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    return model


def first_experts_only():
    """All tokens choose the experts of rank 0."""
    model = mixture()
    for layer in model.model.layers:
        layer.mlp.gate.register_forward_hook(lambda _, x, y: (y[0], y[1], torch.arange(2).expand_as(y[2])))
    return model


def experts_frozen():
    model = mixture()
    for layer in model.model.layers:
        layer.mlp.experts.requires_grad_(False)
    return model


MODELS = {
    "mixtral": mixture,
    "qwen2": lambda: mixture("qwen2_moe"),
    "qwen3 with unequal shares": lambda: mixture("qwen3_moe"),
    "a rank without tokens": first_experts_only,
    "a rank without tokens, eager": first_experts_only,
    "checkpointing": lambda: checkpointed(False),
    "reentrant checkpointing": lambda: checkpointed(True),
    "frozen experts": experts_frozen,
}


class Gradients(Callback):
    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.found = {name: whole(p.grad) for name, p in module.named_parameters() if p.grad is not None}


def model_of(name):
    model = MODELS[name]()
    if name.endswith("eager"):
        model.set_experts_implementation("eager")
    return model


def gradients(world, name, options):
    seen = Gradients()
    fit = made(world, split(**options), max_steps=1, callbacks=[seen])
    module = Language(model_of(name))
    fit.fit(module, texts(2, world.rank))
    held = [len(layer.mlp.experts.down_proj.to_local()) for layer in module.model.model.layers]
    return seen.found, {label: entry.bytes for label, entry in fit.strategy.ledger.entries.items()}, held


def error(found, name, n):
    """Against one process that accumulates the batches of all ranks, relative to the largest gradient of each tensor."""
    module = Language(model_of(name))
    for rank in range(n):
        (module.training_step(next(iter(texts(2, rank))), 0) / n).backward()
    expected = {name: p.grad for name, p in module.named_parameters() if p.grad is not None}
    assert found.keys() == expected.keys()
    return max(float((found[key] - value).abs().max() / value.abs().max()) for key, value in expected.items())


CASES = [
    ("mixtral", 2, 1),
    ("qwen2", 2, 2),
    ("qwen3 with unequal shares", 2, 3),
    ("a rank without tokens", 2, 2),
    ("checkpointing", 2, "auto"),
]
if FULL:
    CASES = [(name, 2, chunks) for name in MODELS for chunks in (1, 3, "auto")] + [("qwen2", 3, 40)]


@pytest.mark.parametrize(("name", "n", "chunks"), CASES)
def test_gradients_are_those_of_one_process(name, n, chunks, ranks):
    results = ranks(gradients, n, name, {"chunks": chunks})
    assert error(results[-1][0], name, n) < 1e-5
    assert sum(held[0] for _, _, held in results) == model_of(name).model.layers[0].mlp.experts.num_experts


def test_a_token_travels_once_to_each_other_rank_with_a_choice_and_experts_never_do(ranks):
    model, copies = mixture(), []
    for rank in range(2):
        with record_routes(model) as routes:
            model(next(iter(texts(2, rank))))
        copies.append(int((routes.choices // 2 != rank).any(-1).sum()))
    dense = sum(p.nbytes for name, p in model.named_parameters() if ".experts." not in name)
    for rank, (_, sent, _) in enumerate(ranks(gradients, 2, "mixtral", {"chunks": 2, "after_forward": "keep"})):
        assert sent["experts/tokens"] == copies[rank] * 4 * (WIDTH + 2 + 2)
        assert sent["experts/results"] == copies[1 - rank] * 4 * WIDTH
        assert sent["experts/results/gradients"] == copies[rank] * 4 * WIDTH
        assert sent["experts/tokens/gradients"] == copies[1 - rank] * 4 * (WIDTH + 2)
        assert sent["weights"] == sent["gradients"] == dense // 2
    found, fewer, _ = ranks(gradients, 2, "mixtral", {"activations": dopt.Int8(block=64, stochastic=True)})[1]
    assert fewer["experts/results"] < 0.3 * sent["experts/results"]
    assert 1e-4 < error(found, "mixtral", 2) < 0.1


# ---------------------------------------------------------------------- whole runs


def run(world, strategy, path=None, **options):
    module = Language(mixture(router_jitter_noise=options.pop("jitter", 0.0)))
    fit = made(world, strategy, **{"max_steps": 4} | options)
    fit.fit(module, texts(16, world.rank), texts(2, 9 + world.rank), ckpt_path=path)
    return module, fit


def as_ddp(world):
    options = {"gradient_clip_val": 0.5, "accumulate_grad_batches": 2, "max_steps": 3, "val_check_interval": 4}
    runs = [
        run(world, strategy, **options)
        for strategy in (split(chunks=2, wrap=["*.mlp", "MixtralExperts"]), DDPStrategy())
    ]
    return [(flat(module), float(fit.callback_metrics["val_loss"])) for module, fit in runs]


def test_clipping_accumulation_and_validation_are_those_of_ddp(ranks):
    ours, theirs = ranks(as_ddp, 2)[1]
    torch.testing.assert_close(ours, theirs, rtol=0, atol=2e-6)


def between(world):
    plan = dopt.plans.diloco(2, outer_momentum=0.5)
    ours, fit = run(world, split(between=plan, node_size=2))
    assert set(fit.strategy.ledger.neighbors) == {world.rank ^ 1}
    return flat(ours), flat(run(world, dopt.DiLoCoStrategy(2, outer_momentum=0.5, within=2))[0])


def test_diloco_between_groups_equals_diloco_between_sites_of_replicas(ranks):
    torch.testing.assert_close(*ranks(between, 4)[3], rtol=0, atol=5e-6)


def resumed(world, folder, one_file):
    def strategy():
        codec = dopt.Int8(stochastic=True)
        return split(chunks="auto", activations=codec, save_distributed_checkpoint=not one_file)

    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=-1)
    with mock.patch("lightning_dopt.strategies.sharded.experts.split.fastest", return_value=4):
        first, _ = run(world, strategy(), callbacks=[saver], jitter=0.1)
    second, fit = run(world, strategy(), folder / "step=2.ckpt", jitter=0.1)
    assert (fit.strategy.experts.chunks, fit.strategy.experts.seconds) == (4, {})
    assert torch.equal(flat(first), flat(second))
    batch, fit.strategy.experts.codec = next(iter(texts(2, world.rank))), None
    with fit.strategy.whole_model():
        ordinary = copy.deepcopy(second.model).eval()
    assert type(ordinary.model.layers[0].mlp.experts) is type(mixture().model.layers[0].mlp.experts)
    with torch.no_grad():  # after the fit, and outside of a step
        torch.testing.assert_close(second.model.eval()(batch).logits, ordinary(batch).logits)
    return {name: whole(p) for name, p in first.named_parameters()}


@pytest.mark.parametrize("one_file", [False, True][: 1 + FULL])
def test_checkpoints_hold_ordinary_weights_and_resume_exactly_with_the_chosen_chunks(one_file, ranks, tmp_path):
    weights = ranks(resumed, 2, tmp_path, one_file)[0]
    loaded = Language.load_from_checkpoint(tmp_path / "step=4.ckpt", model=mixture())
    assert all(torch.equal(p, weights[name]) for name, p in loaded.named_parameters())


# ---------------------------------------------------------------------- unequal ranks


class Generates(Language):
    """Each rank makes another number of calls in a step."""

    def setup(self, stage):
        self.allow_zero_length_dataloader_with_multiple_devices = True

    def test_step(self, batch, batch_idx, dataloader_idx=0):
        self.calls += [self.model(batch).logits for _ in range(1 + self.global_rank)]


def unequal(world, options, precision):
    module, plain = Generates(mixture()), mixture().eval()
    module.calls, own = [], texts(2 + 4 * world.rank, world.rank)
    fit = made(world, dopt.ShardedStrategy(timeout=40, **options), max_epochs=2, precision=precision)
    fit.fit(module, texts(2, world.rank), own)
    with fit.strategy.whole_model():
        plain.load_state_dict(module.model.state_dict())
    with torch.no_grad(), fit.precision_plugin.forward_context():
        expected = torch.cat([plain(batch).logits for batch in own])
    close = {"rtol": 0, "atol": 1e-5 if precision == "32-true" else 0.1}
    torch.testing.assert_close(torch.cat(fit.predict(module, own)), expected, **close)
    fit.test(module, [own, texts(2 * world.rank)], verbose=False)
    torch.testing.assert_close(
        torch.cat(module.calls[: len(own) * (1 + world.rank) : 1 + world.rank]), expected, **close
    )
    return float(fit.validate(module, own, verbose=False)[0]["val_loss"])


@pytest.mark.parametrize(
    ("options", "precision"),
    [({"split": "experts"}, "32-true"), *FULL * [({"split": "experts"}, "bf16-mixed"), ({}, "32-true")]],
)
def test_ranks_may_evaluate_unequal_numbers_of_batches_and_calls(options, precision, ranks):
    first, second = ranks(unequal, 2, options, precision)
    assert first == second > 0


class Twice(Language):
    def training_step(self, batch, batch_idx):
        return sum(Language.training_step(self, batch, 0) for _ in range(1 + self.global_rank))


class DropsOne(Language):
    def training_step(self, batch, batch_idx):
        return [Language.training_step(self, batch, 0) for _ in range(2)][self.global_rank]


class Limited(torch.nn.Module):
    """Experts that start at zero, and drop the tokens beyond their capacity."""

    num_experts = 4

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4, 4, 4))

    def forward(self, tokens, choices, weights):
        places = torch.nn.functional.one_hot(choices, self.num_experts).sum(1).cumsum(0).gather(1, choices)
        kept = weights * (places <= 1.25 * choices.numel() / self.num_experts)
        return torch.einsum("nk,nkij,nj->ni", kept, self.weight[choices], tokens)


class WithCapacity(Regressor):
    def __init__(self):
        super().__init__()
        self.experts = Limited()

    def loss(self, batch):
        weights, choices = batch[0].topk(2)
        return super().loss([self.experts(batch[0], choices, weights), batch[1]])


REFUSED = {
    "capacity": (WithCapacity, "'experts' gives another result"),
    "calls": (lambda: Twice(mixture()), "differ in their use of 'model.model.layers.0.mlp.experts'"),
    "backward": (lambda: DropsOne(mixture()), "differ in their use of 'model.model.layers.1.mlp.experts'"),
    "dense": (Regressor, "has no mixture with stacked experts"),
    "few": (lambda: Language(mixture(num_local_experts=1, num_experts_per_tok=1)), "leave one of 2 ranks without any"),
}


def refused(world, name):
    make, words = REFUSED[name]
    with pytest.raises(ValueError, match=words):
        made(world, split(), max_steps=1).fit(make(), regression() if name in ("dense", "capacity") else texts(2))


@pytest.mark.parametrize("name", REFUSED)
def test_what_cannot_work_is_refused_on_all_ranks(name, ranks):
    ranks(refused, 2, name)


# ---------------------------------------------------------------------- chunks, on the virtual clock


def profiled(world, link):
    """Experts take 0.1 ms for a token in each pass; 4,000 tokens take as long on a link of 5 Mbit/s, there and back."""
    clock = world.clock = LinkClock(link)

    def experts(tokens, choices, weights):
        clock.compute(1e-4 * len(tokens))
        output = tokens * weights
        output.register_hook(lambda _: clock.compute(1e-4 * len(tokens)))
        return output

    tokens, layer = torch.randn(4000, WIDTH, requires_grad=True), Dispatch(world, experts, 1)
    choices, weights = torch.arange(4000)[:, None] % 2, torch.ones(4000, 1)
    with mock.patch.object(profile, "_now", side_effect=lambda _: clock.now):
        seconds = profile.profile(layer, tokens, choices, weights)
    start = clock.now
    torch.testing.assert_close(replace(layer, chunks=4)(tokens, choices, weights), tokens)
    return seconds, profile.fastest(seconds), clock.now - start


def test_chunks_hide_the_messages_of_both_passes_and_the_profile_takes_the_fastest(ranks):
    (seconds, chosen, forward), other = ranks(profiled, 2, dopt.Link(5.0, 0.0))
    assert other[:2] == (seconds, chosen)
    assert seconds[1] == pytest.approx(2 * 0.4 + 8e-6 / 5 * 2000 * 4 * (4 * WIDTH + 3))
    assert forward < 0.65 * seconds[1] / 2
    assert seconds[4] - forward < 0.65 * seconds[1] / 2
    assert chosen == 8
    assert ranks(profiled, 2, dopt.Link(0.0, 200.0))[0][1] == 1  # each chunk costs a latency
