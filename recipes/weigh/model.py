"""The bilevel problem: choose the weights of the training data such that the trained model fits the trusted set."""

from __future__ import annotations

import hashlib
import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader
from typing_extensions import override

from lightning_dopt import BilevelModule, BilevelStrategy
from lightning_dopt.data import PartitionSampler
from lightning_dopt.strategies.bilevel.runtime import dsoba, sparkle

from .._common.data_sharing import Shares, gather, on_every_rank
from .._common.errors import InputError
from .._common.wording import listed
from .sources import Source

Read = Callable[[], tuple[Source, Source]]


class Weighing(BilevelModule):
    """Learns a weight for each item of each rank. Subclasses have the model, which is the lower level.

    Ranks with the same data divide it. They exchange the model and the weights, but no example.

    Args:
        read: Returns this rank's data and its trusted set.
        steps: The number of steps, which is raised until each item was seen a few times.
        batch_size: Examples of each level in a step of a rank.
        spread: About how far the logit of a typical weight can move in the whole run.
    """

    _visits = 4
    """The least number of times that an item is seen, on average."""

    def __init__(self, read: Read, steps: int, batch_size: int, spread: float) -> None:
        super().__init__()
        self._read = read
        self.steps = steps
        self.batch_size = batch_size
        self.spread = spread

    @abstractmethod
    def strategy(self, method: str) -> BilevelStrategy:
        """Return ``"sparkle"`` or ``"dsoba"`` with the options that suit the model."""

    @abstractmethod
    def _losses(self, rows: Tensor, trusted: bool) -> Tensor:
        """Return the loss of each of some trusted examples, or of some of this rank's share."""

    @abstractmethod
    def _lower_optimizer(self) -> torch.optim.Optimizer:
        """Return the optimizer of the model."""

    @override
    def setup(self, stage: str) -> None:
        """Read the data, and give each distinct data set its part of the weights. Collective."""
        self.data, self.trusted = on_every_rank(self.trainer, self._read)
        options = (type(self).__name__, self.steps, self.batch_size, self.spread)
        if len(set(gather(self.trainer, options))) > 1:
            raise InputError(
                "the kind of data, --method, --steps, --batch_size and --spread must be equal on all machines"
            )
        self.fingerprint = hashlib.sha256("".join(item.id for item in self.data.items).encode()).hexdigest()
        shares = Shares(self.trainer, self.fingerprint, len(self.data.inputs), at_random=True)
        shares.training()  # refuses too little data
        self._own = shares.own
        # The strategy averages the ranks' losses. With this factor each example counts the same, wherever it is.
        self._factor = len(shares.own) * shares.replicas / shares.total

        owners = torch.tensor(self.data.owners)
        sizes = dict(gather(self.trainer, (self.fingerprint, owners.bincount().tolist())))
        before = list(sizes.values())[: list(sizes).index(self.fingerprint)]
        self._first = sum(map(len, before))
        self._owners = self._first + owners[self._own]
        self._mass = torch.tensor([size for each in sizes.values() for size in each]) / shares.total
        if len(self._mass) < 2:
            raise InputError("there is only one file or example to weigh; add more, or use --per example")
        self.logits = nn.Parameter(torch.zeros(len(self._mass)))

        self._batch = min(self.batch_size, shares.largest_share)
        self._seen = min(1.0, self._batch / min(shares.largest_share, len(self._mass)))
        self.steps = max(self.steps, math.ceil(self._visits / self._seen))

    @override
    def train_dataloader(self) -> dict[str, DataLoader]:
        """Return the indices for all steps as one epoch."""

        def loader(size: int, batch: int) -> DataLoader:
            rows: Any = range(size)
            return DataLoader(rows, batch, sampler=PartitionSampler(rows, self.global_rank, length=self.steps * batch))

        trusted = len(self.trusted.inputs)
        return {"lower": loader(len(self._own), self._batch), "upper": loader(trusted, min(self.batch_size, trusted))}

    @override
    def upper_parameters(self) -> list[nn.Parameter]:
        return [self.logits]

    @override
    def lower_loss(self, batch: Tensor) -> Tensor:
        rows = batch.cpu()
        weights = self._scaled(self.logits.sigmoid())[self._owners[rows]]
        return self._factor * (weights * self._losses(rows, trusted=False)).mean()

    def _scaled(self, weights: Tensor) -> Tensor:
        """Return the factors of the losses, which start at one."""
        return 2 * weights

    @override
    def upper_loss(self, batch: Tensor) -> Tensor:
        return self._losses(batch.cpu(), trusted=True).mean()

    @override
    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        lr = self.spread / (self.steps * math.sqrt(self._seen))
        return [self._lower_optimizer(), _NormalizedSGD([self.logits], lr)]

    def weights(self) -> list[float]:
        """Return the weight of each item of this rank's data, between 0 and 1."""
        return self.logits.detach()[self._first :][: len(self.data.items)].sigmoid().tolist()


class _NormalizedSGD(torch.optim.Optimizer):
    """Takes steps with the root mean square ``lr``. Adam would hide which items have the largest hypergradients."""

    def __init__(self, parameters: Iterable[Tensor], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @override
    def step(self, closure: Any = None) -> Any:
        loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                for p in group["params"]:
                    p.sub_(functional.normalize(p.grad, dim=0, eps=1e-20), alpha=group["lr"] * math.sqrt(len(p)))
        return loss


class HeadWeighing(Weighing):
    """Weighs labeled examples with a linear head on frozen features, which are computed once.

    Args:
        read: See :class:`Weighing`, as for ``steps``, ``batch_size`` and ``spread``.
        encode: Returns the features of some inputs.
        decay: Weight decay of the head, for features with a mean squared norm of one.
    """

    def __init__(
        self,
        read: Read,
        encode: Callable[[Sequence[Any], torch.device], Tensor],
        steps: int = 200,
        batch_size: int = 1024,
        spread: float = 6.0,
        decay: float = 0.01,
    ) -> None:
        super().__init__(read, steps, batch_size, spread)
        self._encode = encode
        self.decay = decay

    @override
    def strategy(self, method: str) -> BilevelStrategy:
        # Exact diffusion needs plain SGD, which the weights do not have.
        return BilevelStrategy(sparkle(upper="gt") if method == "sparkle" else dsoba())

    @override
    def setup(self, stage: str) -> None:
        """Also agree on the classes, and compute the features. Collective."""
        super().setup(stage)
        classes = self._classes()
        own = self._own.tolist()
        inputs = [self.data.inputs[k] for k in own] + self.trusted.inputs
        labels = [self.data.labels[k] for k in own] + self.trusted.labels
        features = on_every_rank(self.trainer, lambda: self._encode(inputs, self.trainer.strategy.root_device))
        self._features = self._standardized(features)
        self._labels = torch.tensor([classes[label] for label in labels])
        self.head = nn.Parameter(torch.zeros(len(classes), features.shape[1]))
        # The curvature of the loss is at most half of this. The other half leaves room for weights above the mean.
        second_moment = torch.linalg.matrix_norm(self._features[: len(own)], 2) ** 2 / len(own)
        self.lower_lr = 1 / (max(gather(self.trainer, self._factor * float(second_moment))) + self.decay)

    def _classes(self) -> dict[str, int]:
        def of_all(source: Source) -> set[str]:
            return set().union(*gather(self.trainer, sorted(set(source.labels))))

        trusted = of_all(self.trusted)
        if missing := sorted(of_all(self.data) - trusted):
            raise InputError(
                f"--trusted: has no example of {listed(map(repr, missing))}, so all of them would look wrong; add a few"
            )
        if len(trusted) < 2:
            raise InputError(f"--path: has only the class {min(trusted)!r}; at least two are needed")
        return {name: number for number, name in enumerate(sorted(trusted))}

    def _standardized(self, features: Tensor) -> Tensor:
        """Center and scale the features alike on all ranks, so that one weight decay suits all models. Collective."""
        means = gather(self.trainer, features.mean(0).tolist())
        if len(set(map(len, means))) > 1:
            raise InputError("--model must be the same on all machines")
        centered = features - torch.tensor(means).mean(0)
        squares = gather(self.trainer, float(centered.square().sum(1).mean()))
        return centered / max(math.sqrt(sum(squares) / len(squares)), 1e-12)

    @override
    def _losses(self, rows: Tensor, trusted: bool) -> Tensor:
        if trusted:
            rows = rows + len(self._own)
        logits = functional.linear(self._features[rows].to(self.device), self.head)
        return functional.cross_entropy(logits, self._labels[rows].to(self.device), reduction="none")

    @override
    def lower_loss(self, batch: Tensor) -> Tensor:
        return super().lower_loss(batch) + self.decay / 2 * self.head.square().sum()

    @override
    def _lower_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD([self.head], lr=self.lower_lr)


class LoRAWeighing(Weighing):
    """Weighs texts or chats with LoRA adapters on a causal language model.

    Args:
        read: See :class:`Weighing`, as for ``steps``, ``batch_size`` and ``spread``.
        name: The model.
    """

    lower_lr = 1e-4

    def __init__(self, read: Read, name: str, steps: int = 40, batch_size: int = 4, spread: float = 4.0) -> None:
        super().__init__(read, steps, batch_size, spread)
        self.name = name

    @override
    def strategy(self, method: str) -> BilevelStrategy:
        # Fused attention has no second derivative, and Adam needs tracking in place of exact diffusion.
        if method == "sparkle":
            return BilevelStrategy(sparkle(upper="gt", lower="gt", order="first"))
        return BilevelStrategy(dsoba(order="first"))

    @override
    def setup(self, stage: str) -> None:
        """Also load the model. Collective."""
        from ..llm.finetune import pretrained

        super().setup(stage)
        self.model = on_every_rank(self.trainer, lambda: pretrained.load(self.name, 4, "float32", None, ()))
        self.model.eval()  # dropout would only add noise to the weights

    @override
    def _scaled(self, weights: Tensor) -> Tensor:
        # Early in training nearly any text helps, so all weights would rise together. Only their ratios may count.
        return weights / (weights @ self._mass.to(weights))

    @override
    def _losses(self, rows: Tensor, trusted: bool) -> Tensor:
        from ..llm.finetune.dataset import collate
        from ..llm.finetune.stored import IGNORED

        source = self.trusted if trusted else self.data
        indices = rows if trusted else self._own[rows]
        inputs, targets = (each.to(self.device) for each in collate([source.inputs[k] for k in indices.tolist()]))
        logits = self.model(inputs, use_cache=False).logits
        losses = functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none")
        return losses.view_as(targets).sum(1) / (targets != IGNORED).sum(1)

    @override
    def _lower_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.lower_parameters(), lr=self.lower_lr)
