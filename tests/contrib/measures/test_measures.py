"""Each measure has its closed form, and its callback finds it on two ranks without changing the training."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import lightning_dopt as dopt
from lightning_dopt.callbacks import BackwardLens, FlowSharpness, GradientReport, Lojasiewicz
from lightning_dopt.contrib.measures import Inequality, Lens, fit_lojasiewicz, flow_sharpness
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

# ---------------------------------------------------------------------- the flow's solution


def scalar_loss(w):
    return 0.5 * (w.prod() - 1).square()


def scalar_sharpness(w):
    """The flow keeps all differences of squares, so it ends where ``prod(w^2 + c) = 1``."""
    squares = w.detach().double().square()
    low, high = -float(squares.min()), 10.0
    for _ in range(60):
        c = (low + high) / 2
        low, high = (c, high) if (squares + c).prod() < 1 else (low, c)
    return float((1 / (squares + c)).sum())


@pytest.mark.parametrize("start", [(2.0, 0.3), (0.5, 0.4, 0.3), (3.0, 1.5, 1.0, 0.9), (0.02, 0.01)])
def test_flow_sharpness_of_a_scalar_network(start):
    w = torch.tensor(start, requires_grad=True)
    end = flow_sharpness(lambda: scalar_loss(w), [w, torch.ones(2, requires_grad=True)])
    assert end.converged
    assert end.sharpness == pytest.approx(scalar_sharpness(w), rel=3e-3)
    assert torch.equal(w, torch.tensor(start))
    assert w.grad is None


def test_a_flow_that_has_not_ended_says_so():
    w = torch.tensor([2.0, 0.3], requires_grad=True)
    assert not flow_sharpness(lambda: scalar_loss(w), [w], steps=5).converged
    end = flow_sharpness(lambda: math.nan * scalar_loss(w), [w])
    assert math.isnan(end.sharpness)
    assert not end.converged


# ---------------------------------------------------------------------- the Łojasiewicz inequality


@pytest.mark.parametrize("p", [2, 4, 10])
def test_the_exponent_of_a_power_and_its_tight_bound(p):
    xs = [2.0, 1.5, 1.0, 0.5, 0.0]
    fit = fit_lojasiewicz([x**p + 3 for x in xs], [p * x ** (p - 1) for x in xs], minimum=3)
    assert fit == pytest.approx((1 - 1 / p, p, 3))
    assert [fit.path(2**p + 3, 3), fit.path(2**p + 3, 4)] == pytest.approx([2, 1])


def test_the_inequality_holds_at_every_point_and_touches_one():
    losses, norms = [4.0, 2.0, 1.0, 0.5], [3.0, 1.0, 1.5, 0.6]
    fit = fit_lojasiewicz(losses, norms)
    assert min(g / (fit.constant * v**fit.exponent) for v, g in zip(losses, norms, strict=True)) == pytest.approx(1)
    assert fit_lojasiewicz([1.0, 1.0, math.nan], [1.0, 2.0, 1.0]) is None
    assert Inequality(1.0, 1.0, 0.0).path(math.exp(-1), math.exp(-4)) == pytest.approx(3)  # the loss exp(-x)
    assert Inequality(1.0, 1.0, 0.0).path(1.0, 0.0) == math.inf
    with pytest.raises(ValueError, match=r"minimum=1.0\): must not be above any loss, but one is 0.5"):
        fit_lojasiewicz(losses, norms, 1.0)


# ---------------------------------------------------------------------- the lens


def test_inputs_times_gradients_are_the_gradient_of_a_weight():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=50, n_positions=8, n_embd=32, n_layer=3, n_head=2)
    model = transformers.GPT2LMHeadModel(config).double().eval()
    with Lens(model, "*.mlp.c_proj") as lens:
        cross_entropy(model(torch.tensor([[3, 1, 4, 15, 9]])).logits[:, -1], torch.tensor([26])).backward()
    ranks = []
    for name, layer in lens.layers.items():
        torch.testing.assert_close(lens.inputs[name].T @ lens.gradients[name], layer.weight.grad)
        ranks.append(int(torch.linalg.matrix_rank(layer.weight.grad)))
        assert not layer._forward_hooks
    assert ranks == [5, 5, 1]
    assert lens.written(1)["transformer.h.2.mlp.c_proj"] == [26]


def test_the_lens_refuses_what_it_cannot_read():
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 4), nn.Linear(4, 5))
    with pytest.raises(ValueError, match=r"^Lens\(layers='\*.mlp'\): must match"):
        Lens(model)
    with pytest.raises(ValueError, match=r"^Lens\(head='top'\): must name"):
        Lens(model, "0", "top")
    with Lens(model, "0") as lens:
        model(torch.ones(2)).sum().backward()
    with pytest.raises(ValueError, match="the head's width 4, not 3"):
        lens.written()


# ---------------------------------------------------------------------- callbacks


class OfWeights(Regressor):
    """A loss of one parameter, whatever the data."""

    def __init__(self, start, function, lr=0.01):
        super().__init__(partial(nn.ParameterList, [torch.tensor(start)]), partial(torch.optim.SGD, lr=lr))
        self.function = function

    def loss(self, batch):
        return self.function(self.net[0])


def quartic(w):
    return w.pow(4).sum()


class Words(Regressor):
    """Predicts token 2 after any input, with dropout; the unembedding is the identity."""

    def __init__(self):
        super().__init__(lambda: nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 6), nn.Linear(6, 6)))
        nn.init.eye_(self.net[2].weight)

    def loss(self, batch):
        loss = cross_entropy(self.net(batch[0]), torch.full((len(batch[0]),), 2))
        self.log("loss", loss, sync_dist=True)
        return loss


def fitted(module, strategy, devices, *callbacks, steps=4, path=None, **options):
    run = trainer(strategy, devices, max_steps=steps, callbacks=list(callbacks), **options)
    run.fit(module, regression(64), ckpt_path=path)
    return run


def conflicts(rank, corrections):
    """Ranks agree about the larger weight of each neuron, and disagree more strongly about the smaller one."""
    gradient = torch.tensor([[1.0, 3.0], [3.0, 1.0]]) * torch.tensor([[1, (-1) ** rank], [(-1) ** rank, 1]])
    module, report = OfWeights([[5.0, 1.0], [1.0, 5.0]], lambda w: (w * gradient).sum()), GradientReport(1)
    plan = dopt.Plan([dopt.Sync(what="gradients")], corrections=corrections)
    fitted(module, dopt.ReplicaStrategy(plan=plan), 2, report)
    return report.findings.values["negative_cosines"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_conflicts_in_frozen_elements_do_not_count():
    for dense, masked in on_ranks(lambda rank: (conflicts(rank, []), conflicts(rank, [dopt.NeuronMask(0.5)]))):
        assert dense == [1.0] * 4
        assert masked == [0.0] * 4


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_callbacks_on_two_ranks():
    def job(rank):
        found = []
        for strategy in (lambda: "ddp", lambda: dopt.DiLoCoStrategy(2), dopt.GossipStrategy):
            lens, ends = BackwardLens(2, "net.1", top=1), []
            for callbacks in ([], [lens, FlowSharpness(2, steps=3), Lojasiewicz(1, regression().dataset.tensors)]):
                torch.manual_seed(rank)
                module = Words()
                fitted(module, strategy(), 2, *callbacks)
                ends.append(torch.cat([flat(module), torch.rand(2)]))
            scalar = OfWeights([2.0, 0.3], scalar_loss)
            metrics = dict(fitted(scalar, strategy(), 2, FlowSharpness(3), steps=3).callback_metrics)
            found.append((torch.equal(*ends), lens.tokens, metrics))
        return found

    w = torch.tensor([2.0, 0.3])
    first, second = on_ranks(job)
    for equal, tokens, metrics in first:
        assert equal
        assert tokens == {"net.1": [2]}
        assert float(metrics["flow/sharpness"]) == pytest.approx(scalar_sharpness(w), rel=3e-3)
        assert metrics["flow/converged"] == 1
    assert [each[:2] for each in second] == [(True, {})] * 3


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_fit_continues_after_a_checkpoint_and_counts_optimizer_steps(tmp_path):
    whole, resumed, options = Lojasiewicz(1), Lojasiewicz(1), {"accumulate_grad_batches": 2}
    module = OfWeights([2.0], quartic)
    metrics = fitted(module, "auto", 1, whole, steps=6, **options).callback_metrics
    assert len(whole.losses) == 6
    found = [float(metrics[f"lojasiewicz/{name}"]) for name in ("exponent", "constant", "path")]
    assert found == pytest.approx([0.75, 4.0, 1.68 - module.net[0].item()], rel=1e-4)
    fitted(OfWeights([2.0], quartic), "auto", 1, resumed, steps=3, **options).save_checkpoint(tmp_path / "3.ckpt")
    fitted(OfWeights([2.0], quartic), "auto", 1, resumed, steps=1)
    assert len(resumed.losses) == 1
    fitted(OfWeights([2.0], quartic), "auto", 1, resumed, steps=6, path=tmp_path / "3.ckpt", **options)
    assert resumed.losses == whole.losses


def test_warnings():
    with pytest.warns(UserWarning, match=r"FlowSharpness\(steps=1\): the flow has not ended"):
        fitted(Regressor(), "auto", 1, FlowSharpness(1, steps=1), steps=1)
    with pytest.warns(UserWarning, match=r"Lojasiewicz\(minimum=9.0\): nothing is fitted"):
        fitted(Regressor(), "auto", 1, Lojasiewicz(1, minimum=9), steps=1)
    module = Words()
    module.net[1].requires_grad_(False)
    with pytest.warns(UserWarning, match="saw no gradient"):
        fitted(module, "auto", 1, BackwardLens(1, "net.1"), steps=1)


@pytest.mark.parametrize("strategy", [dopt.PipelineStrategy, dopt.SequenceParallelStrategy, dopt.ShardedStrategy])
@pytest.mark.parametrize("callback", [BackwardLens, FlowSharpness, Lojasiewicz])
def test_strategies_that_divide_the_model_are_refused(callback, strategy):
    with pytest.raises(ValueError, match=f"^{callback.__name__}: needs .* whole model .*, not {strategy.__name__}"):
        callback().on_train_start(trainer(strategy(), 2), Words())
