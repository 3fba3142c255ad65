"""Runs a case under each method beside its control, in new processes, and gives a verdict."""

import io
import math
import re
import sys
import tempfile
import warnings
from dataclasses import replace
from functools import cached_property, partial

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy

from lightning_dopt import GossipStrategy, lowrank
from lightning_dopt._utils.patch import patched
from lightning_dopt.callbacks import LowRank
from lightning_dopt.engine.codec_ladder import CodecLadder
from lightning_dopt.errors import Refusal
from lightning_dopt.lowrank.choice import Request
from lightning_dopt.lowrank.convert import apply
from lightning_dopt.migrations.low_rank import before_0_6
from tests.support.trainer_tools import on_ranks
from tests.sweeps.cases import fit, seed

WORKS, REFUSED, CRASHES, WRONG, NO_CONTROL = VERDICTS = ("work", "refused", "crash", "wrong", "control fails")
COPIES = ("ax", "x0", "lookahead_slow_buff")
"""The states that are weights, by the sources of ASGD, MADGRAD and Lookahead."""
ADAM = partial(torch.optim.AdamW, weight_decay=0.0)
SGD = partial(torch.optim.SGD, momentum=0.9)


def sgd_from_the_second_step(weights, lr):
    """Take two gradients at the same weights. In an untrained deep network, the smallest difference grows within one step."""
    optimizer = SGD(weights, lr)
    scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer, 1e-12, total_iters=1)
    return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class ByHand(DDPStrategy):
    """Gossip of two ranks: a step, then the mean of the weights and buffers. Copies of the weights get the same change."""

    def configure_ddp(self):
        pass

    def optimizer_step(self, optimizer, *args, **options):
        super().optimizer_step(optimizer, *args, **options)
        for weight in self.lightning_module.parameters():
            before = weight.data.clone()
            weight.data.copy_(_mean(before))
            for key, value in getattr(optimizer, "_base_optimizer", optimizer).state.get(weight, {}).items():
                if key in COPIES:
                    value.add_(weight.data - before)
        for layer in self.lightning_module.modules():
            if getattr(layer, "running_mean", None) is not None and getattr(layer, "running_var", None) is not None:
                # The variance of all samples includes that between the ranks' means.
                mean = layer.running_mean.double()
                layer.running_var.copy_(_mean(layer.running_var + mean.square()) - _mean(mean).square())
        for buffer in self.lightning_module.buffers():
            if buffer.is_floating_point() and not buffer.is_sparse and not torch.equal(mean := _mean(buffer), buffer):
                buffer.data.copy_(mean)


def _mean(tensor):
    half = tensor.contiguous().to(torch.promote_types(tensor.dtype, torch.float32)) / 2
    dist.all_reduce(half)
    return half.to(tensor.dtype)


class VerdictError(Exception):
    """Has a verdict other than that it works, and the reason."""


def require(condition, reason):
    if not condition:
        raise VerdictError(WRONG, reason)


def require_close(found, wanted, what, **tolerance):
    try:
        torch.testing.assert_close(found, wanted, equal_nan=True, **tolerance)
    except AssertionError as error:
        raise VerdictError(WRONG, f"{what}: {error}") from None


def in_eight_bits():
    """Keep ``adaptive_ddp`` from taking the load of the machine for a slow link."""
    return patched(CodecLadder, observe=lambda *_: None)


def flat(tensors):
    return torch.cat([tensor.float().flatten() for tensor in tensors.values()])


def in_processes(job, ranks, is_control=False):
    """Return the result of ``job(folder)`` on each rank."""

    def caught(folder, _):
        warnings.simplefilter("ignore")
        sys.stdout = sys.stderr = io.StringIO()  # for progress bars
        try:
            return job(folder)
        except Refusal as refusal:
            return str(refusal)

    with tempfile.TemporaryDirectory() as folder:
        try:
            results = on_ranks(partial(caught, folder), ranks, timeout=200)
        except AssertionError as error:
            raise VerdictError(NO_CONTROL if is_control else CRASHES, str(error)) from None
    if isinstance(results[0], str):
        raise VerdictError(REFUSED, results[0])
    return results


class Trial:
    """The runs of one case."""

    def __init__(self, case):
        self.case = case

    def verdict(self, method):
        """Return the verdict and its reason. A refusal counts as a crash unless its advice works."""
        try:
            getattr(self, method.lower())()
        except VerdictError as error:
            verdict, reason = error.args
        else:
            return WORKS, ""
        if verdict == REFUSED:
            words, remedy = self.case.advice.get(method, (None, None))
            if words is None or words not in reason or "\n" in reason:
                return CRASHES, f"refused without known advice: {reason}"
            fields, advised_method = ({}, remedy) if isinstance(remedy, str) else (remedy, method)
            advised, why = Trial(replace(self.case, advice={}, **fields)).verdict(advised_method)
            if advised != WORKS:
                return CRASHES, f"the advice fails: {why}"
        return verdict, reason

    @cached_property
    def model(self):
        """Each fork trains its own copy."""
        seed(0)
        try:
            return self.case.model()
        except Exception as error:
            raise VerdictError(NO_CONTROL, repr(error)) from None

    def run(self, optimizer, strategy, is_control=False, devices=2, **options):
        job = partial(fit, self.case, self.model, optimizer, strategy=strategy, devices=devices, **options)
        results = in_processes(job, devices, is_control)
        if not (flat(results[0].weights).isfinite().all() and math.isfinite(results[0].loss)):
            raise VerdictError(NO_CONTROL if is_control else WRONG, "the result is not finite")
        return results

    @cached_property
    def by_hand(self):
        return self.run(ADAM, ByHand, is_control=True)

    def replicas(self, name, optimizer, control, **options):
        """Run a strategy, and check what holds for all."""
        # The control takes the plain steps of its optimizer.
        make = partial(GossipStrategy, scale_tables=False) if name == "gossip" else lambda: name
        results = first, second = self.run(optimizer, make, **options)
        require_close(first.weights, second.weights, "the ranks' weights", rtol=0, atol=0)
        require_close(first.buffers, second.buffers, "the ranks' buffers", rtol=0, atol=0)
        require_close(first.rates, control.rates, "the learning rates")
        self._check_resume(first)
        return results

    def gossip(self):
        for found, wanted in zip(self.replicas("gossip", ADAM, self.by_hand[0]), self.by_hand, strict=True):
            require_close(found.weights, wanted.weights, "the weights", rtol=0, atol=0)
            require_close(found.states, wanted.states, "the optimizer", rtol=0, atol=0)
            require_close(found.loss, wanted.loss, "the validation", rtol=1e-3, atol=1e-5)

    def adaptive_ddp(self):
        optimizer = sgd_from_the_second_step if self.case.is_large else SGD
        wanted, _ = self.run(optimizer, lambda: "ddp_find_unused_parameters_true", is_control=True)
        with in_eight_bits():
            found, _ = self.replicas("adaptive_ddp", optimizer, wanted)
        distance = (flat(found.weights) - flat(wanted.weights)).norm()
        change = flat(wanted.changes).norm()
        require(distance <= 0.05 * change, f"the distance from DDP is {distance / change:.2f} of its change")

    def slow_link(self):
        self._check_direction("slow_link")

    def fast_gossip(self):
        # Ranks add opposite rounding errors to an idle weight. In their mean these cancel only as far as floats do.
        self._check_direction("fast_gossip", idle_change=1e-7)

    def _check_direction(self, method, idle_change=0.0):
        wanted, _ = self.by_hand
        found, other = self.replicas(method, ADAM, wanted, resumes=True)
        changes = found.changes
        for name, change in wanted.changes.items():
            if not (found.gradients.get(name) or other.gradients.get(name)):
                require(change.any() or (changes[name].abs() <= idle_change).all(), f"{name} has moved")
            elif change.abs().max() > max(wanted.rates) / 2:
                require(changes[name].any(), f"{name} has not moved")
        cosine = torch.cosine_similarity(flat(changes), flat(wanted.changes), dim=0)
        require(cosine > 0.3, f"the cosine to the change under gossip is {cosine:.2f}")

    def lowrank(self):
        dense, _ = self.by_hand
        if self.case.low_rank is None:
            return
        options = {"rank": 0.25, "init": "random"} | self.case.low_rank
        (found,) = self.run(ADAM, lambda: "auto", devices=1, callbacks=lambda: [LowRank(**options)], resumes=True)
        self._check_resume(found)
        layers = {_layer(name) for name, has_values in dense.gradients.items() if has_values}
        layers &= set(map(_layer, found.weights))
        lost = layers - set(map(_layer, found.gradients))
        require(not lost, f"{sorted(lost)} get no gradient")
        # With other weights, a detector picks other boxes, and a router other experts.
        idle = layers - {_layer(name) for name, has_values in found.gradients.items() if has_values}
        require(len(idle) <= len(layers) / 5, f"{sorted(idle)} get gradients of zero")
        ((before, after),) = in_processes(self._losses_around_a_full_svd, 1)
        require_close(after, before, "the loss at full rank", rtol=1e-3, atol=1e-5)

    def _losses_around_a_full_svd(self, _):
        def loss():
            seed(0)
            with torch.no_grad():
                return float(self.case.loss(self.model.eval()))

        before = loss()
        # `convert` would leave all layers dense, since factors of full rank are larger than their matrices.
        request = Request(**self.case.low_rank | {"method": lowrank.Factored(), "rank": 1.0})
        assert apply(self.model, request, before_0_6(self.model, request), "svd")
        return before, loss()

    def _check_resume(self, found):
        if found.resume_error and not self.run(ADAM, ByHand, is_control=True, resumes=True)[0].resume_error:
            raise VerdictError(CRASHES, f"resuming: {found.resume_error}")


def _layer(name):
    return re.sub(r"\.block\b|\.\w+_factors", "", name).rpartition(".")[0]
