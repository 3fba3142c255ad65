"""GradientReport: which codec, rank and method suit the gradients of a run."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_dopt._utils.checks import check_flag, check_int
from lightning_dopt.callbacks.gradient_advice import GradientFindings
from lightning_dopt.callbacks.gradient_measures import BUCKETS, GradientMeasure
from lightning_dopt.checkpoints._private_loops import accumulates
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, _private, rank_zero_info, rank_zero_warn
from lightning_dopt.optim.curvature import largest_curvature
from lightning_dopt.strategies.elastic import ElasticStrategy
from lightning_dopt.strategies.link import has_other_machines, link_of
from lightning_dopt.strategies.lockstep import check_one_loss
from lightning_dopt.strategies.replica import ReplicaStrategy


class GradientReport(Callback):
    """Measures gradients during training, and says afterwards which codec, rank and method suit them.

    .. code-block:: python

        Trainer(strategy="ddp", max_steps=200, callbacks=[GradientReport(every_n_steps=20)])

    Works with DDP, one device and every :class:`ReplicaStrategy`. Gradients are measured within backward, before ranks
    average them, as a codec would get them. Training does not change.

    Logs, every ``every_n_steps`` steps, of the gradients of rank 0:

    * ``gradients/kept/<codec>``: fraction of the energy (squared norm) that a codec keeps.
    * ``gradients/rank/<parameter>``: rank with 95 % of the energy, for the 16 largest matrices; 33 means more than 32.
    * ``gradients/slope``: change of the log-norm from one matrix to the next, in the order of the forward pass.
    * ``gradients/curvature``, with ``curvature=True``, and for SGD ``gradients/curvature_bound``, up to which it is stable.

    and of all ranks, in steps that follow an average of the parameters:

    * ``gradients/negative_cosines``: share of the pairs of ranks with gradients at an obtuse angle, up to an error of 0.03 in
      the cosine. Elements that a mask such as ``NeuronMask`` has frozen do not count. Disregard the steps before
      ``FisherMask`` has selected.
    * ``gradients/lasting_difference``: part of the difference between ranks that was there in the last measurement, too: near 0 if
      it is noise of the batches, up to 1 if their data differ.

    For this all ranks add up a table of 4 kB per rank. If they take different steps, they are not compared.

    Its advice follows these rules:

    * ``codec``: the shortest messages among the codecs that keep 95 % of the gradient's squared norm, a rule of thumb.
    * ``rank``: the range of ranks that keep 95 % of each of the 16 largest matrices.
    * ``method``: the data count as non-IID if at least 20 % of the difference between the ranks' gradients is still there at
      the next measurement. This is a rule of thumb.
    * ``depth``: printed if the norms of the first and last matrix differ by a factor of 100.
    * ``curvature``: with ``curvature=True``: a warning from 80 % of SGD's bound ``2 / lr``.

    Measure with your real batch size, which bounds the rank of a gradient. A measurement takes about as long as a training
    step. Ranks are compared only right after an average. The report skips unbiased codecs, because their errors average out,
    and it does not see the changes that local updates send.

    Args:
        every_n_steps: Optimizer steps between measurements.
        curvature: Also measure the largest eigenvalue of the Hessian of this rank's batch, in the time of about 30 backward
            passes, and with memory for a second graph.

    Raises:
        ValueError: an option out of range; when ``fit`` starts, a strategy without whole gradients on each rank, or ``curvature``
            with manual optimization.

    Sources: with one task per rank, ``negative_cosines`` is the incidence of conflicts of arXiv 2411.18615; curvature and
    learning rate, arXiv 2103.00065. :class:`BackwardLens` reads gradients as words, and :class:`FlowSharpness` measures the
    curvature where gradient flow would end.
    """

    def __init__(self, every_n_steps: int = 50, curvature: bool = False) -> None:
        self.every_n_steps = check_int("GradientReport", "every_n_steps", every_n_steps, 1)
        self.curvature = check_flag("GradientReport", "curvature", curvature)
        self.findings = GradientFindings([])
        """The findings of the current fit."""
        self._step = self._compared = 0
        self._rounds: list[int] = []
        self._measure: GradientMeasure | None = None
        self._scale = 1.0

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse strategies that divide the model or have two losses, and curvature of a loss that is not known."""
        if stage == "fit":
            check_one_loss("GradientReport", trainer)
        if stage == "fit" and self.curvature and not pl_module.automatic_optimization:
            raise RefusalError("GradientReport(curvature=True): needs automatic optimization")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin a report."""
        self.findings = GradientFindings([p.shape for p in _trained(pl_module).values()])
        self.findings.alone = _alone(trainer)
        self._step = self._compared = 0
        self._rounds = _rounds(trainer)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Watch the gradients of this batch, if they are complete with it and a measurement is due."""
        if accumulates(trainer):
            return
        self._step += 1
        codecs = self._step % self.every_n_steps == 0
        compare = self._averaged(trainer) and self._step >= self._compared + self.every_n_steps
        if codecs or compare:
            masks = _masks(trainer) if compare else {}
            self._measure = GradientMeasure(_trained(pl_module), self._step, codecs, compare, masks)
            self._scale = _scale(trainer)
        if compare:
            self._compared = self._step

    def _averaged(self, trainer: Trainer) -> bool:
        """Whether all parameters have been averaged since the last step, or are equal anyway."""
        if self.findings.alone:
            return False
        if (engine := _engine(trainer)) is not None and not engine.at_rest:
            return False  # the average comes later
        before, self._rounds = self._rounds, _rounds(trainer)
        return all(a != b for a, b in zip(before, self._rounds, strict=True))

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, loss: Tensor) -> None:
        """Measure the curvature, while there is a graph."""
        if not self.curvature or self._measure is None or not self._measure.codecs:
            return
        try:
            found = largest_curvature(loss, list(self._measure.parameters.values()))
        except RuntimeError as error:
            self.curvature = False
            rank_zero_warn(f"GradientReport(curvature=True): not measured, {str(error).splitlines()[0]}")
            return
        if math.isfinite(found):
            metrics = self.findings.add(curvature=found * trainer.accumulate_grad_batches / self._scale)
            pl_module.log_dict(metrics | self.findings.add(**_bound(trainer.optimizers)))

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Evaluate the measurement, and compare ranks."""
        measure, self._measure = self._measure, None
        if measure is None:
            return
        measure.close()
        if measure.codecs:
            pl_module.log_dict(self.findings.measured(measure))
        if measure.compare:
            rows = torch.zeros(trainer.world_size, BUCKETS)
            rows[trainer.global_rank] = measure.sketch() / self._scale
            rows = trainer.strategy.reduce(rows.to(trainer.strategy.root_device), reduce_op="sum")
            pl_module.log_dict(self.findings.compared(rows.double().cpu()))

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Print the table and the advice."""
        rank_zero_info(self.findings.text())

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Take hooks off the parameters, also after an error."""
        if self._measure is not None:
            self._measure.close()
        self._measure = None


def _trained(module: LightningModule) -> dict[str, Tensor]:
    return {name: p for name, p in module.named_parameters() if p.requires_grad}


def _engine(trainer: Trainer) -> Engine | None:
    link = link_of(trainer)
    return link.engine if link is not None else None


def _masks(trainer: Trainer) -> dict[str, Tensor]:
    """The trained elements of each parameter, if the plan has a mask."""
    if (engine := _engine(trainer)) is None or not engine.positions:
        return {}
    masks: dict[str, Tensor] = {}
    for lane, positions in zip(engine.flat.lanes, engine.positions, strict=True):
        flat = torch.zeros_like(lane.live, dtype=torch.bool).index_fill_(0, positions, True)
        masks |= {field.name: field.of(flat) for field in lane.fields}
    return masks


def _alone(trainer: Trainer) -> str:
    """Why ranks cannot be compared, if they cannot."""
    strategy = trainer.strategy
    if isinstance(strategy, ElasticStrategy):
        return "because they take different steps"
    if has_other_machines(trainer):
        return "because the machines of this run take different steps"
    if trainer.world_size == 1:
        return "because there is one"
    if not isinstance(strategy, ReplicaStrategy):
        return ""
    if not strategy.in_step or strategy.pace is not None:
        return "because they take different steps"
    return "" if tuple(strategy.plan) else "because they exchange nothing"


def _rounds(trainer: Trainer) -> list[int]:
    """Rounds so far of each sync of parameters; empty if gradients are averaged."""
    runners = [] if (engine := _engine(trainer)) is None else engine.runners
    return [runner.rounds for runner in runners if runner.sync.what.slot == "parameters"]


def _scale(trainer: Trainer) -> float:
    """The loss scale of fp16."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return float(scaler.get_scale()) if scaler is not None else 1.0


def _bound(optimizers: list[Optimizer]) -> dict[str, float]:
    """The largest curvature of a quadratic loss with which SGD converges: ``2 (1 + m) / lr`` with momentum ``m``.

    With Nesterov's momentum it is divided by ``1 + 2 m``. Empty for other optimizers.
    """
    inner = [_private.unwrap_optimizer(optimizer) for optimizer in optimizers]
    if len(inner) != 1 or type(inner[0]) is not SGD:
        return {}
    bounds = []
    for group in inner[0].param_groups:
        lr, m = float(group["lr"]), float(group["momentum"])
        if lr == 0.0 or group["dampening"]:
            return {}
        bounds.append(2 * (1 + m) / lr / (1 + 2 * m if group["nesterov"] else 1))
    return {"curvature_bound": min(bounds)}
