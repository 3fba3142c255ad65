"""The code that may send in a private run, and the logged values that may reach other ranks or steer training."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

import torch.distributed as dist
from torchmetrics import Metric

from lightning_dopt._utils import user_code
from lightning_dopt._utils.patch import patched, wrap
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import CombinedLoader, Trainer
from lightning_dopt.privacy import _private
from lightning_dopt.privacy.sampling import Sampling
from lightning_dopt.strategies.base.measured import metrics_of

_LIGHTNING = r"(lightning\.pytorch|pytorch_lightning|lightning\.fabric|lightning_fabric)"
_ALLOWED = re.compile(
    rf"({_LIGHTNING}\.(trainer|loops|strategies|plugins|overrides|utilities\.data"
    r"|callbacks\.(model_checkpoint|early_stopping|timer))"
    r"|lightning_dopt\.strategies\.(base|named|replica(?!\.logged_values)|slow_link)"
    r"|lightning_dopt\.(checkpoints|processes|lightning\._private)"
    r"|lightning_dopt\.(engine(?!\.simulate)|comm|privacy(?!\.audit)|callbacks\.(comm_report|comm_health|restart_points))"
    r"|(lightning_dopt\.)?recipes\.last_checkpoint)(\.|$)"
)
"""Modules that send the private gradients, what is computed from them, and counts, times and names."""
_FORWARDERS = re.compile(
    rf"(torch|contextlib|lightning_utilities|{_LIGHTNING}\.(core\.module|utilities\.distributed)"
    rf"|lightning_dopt\.comm\.plain|{re.escape(wrap.__module__)}|{re.escape(__name__)})(\.|$)"
)
"""Modules that send whatever their caller gives them."""
_LIBRARIES = re.compile(rf"({_LIGHTNING}|lightning_dopt)\.")
_COLLECTIVES = re.compile(r"_?(all_?(reduce|gather|to_?all)|broadcast|reduce|gather|scatter|i?send|batch_isend)")
_OF_STRATEGIES = ("reduce", "all_gather", "broadcast", "gather", "reduce_boolean_decision")
_PUBLIC_VALUES = re.compile(
    r"comm/|(privacy/(nominal_)?epsilon|consensus/distance|step|global_step|epoch)(_step|_epoch)?$"
)
"""Logged values that no sample affects, except through private gradients."""


class Senders:
    """Lets only listed code communicate while a rank holds samples that are protected.

    Logged values and metrics stay on their rank instead. Messages of other code are refused before they are sent, whether
    they go through the strategy or through ``torch.distributed``.

    Args:
        trainer: Trainer of the fit.
        is_public: Tells by its name whether the user vouches for a logged value or a function.
    """

    def __init__(self, trainer: Trainer, is_public: Callable[[str], bool]) -> None:
        self.trainer = trainer
        self.is_public = is_public
        self.has_samples = False
        """Whether a training batch has been loaded."""
        self.private_validation = False
        """Whether validation reads samples that are protected."""
        self._thread = threading.get_ident()
        self._allowed = False  # within a message that has passed
        self._overlaps: bool | None = None
        self._trained_metrics: set[int] = set()
        self._updates: dict[int, int] = {}
        self._warned: set[str] = set()

    def guard(self, patches: ExitStack) -> None:
        """Wrap the ways to other ranks."""
        strategy = self.trainer.strategy
        for name in _OF_STRATEGIES:
            if hasattr(strategy, name):
                wrap(patches, strategy, name, self._of_strategy)
        if self.trainer.world_size > 1:
            wrap(patches, Metric, "sync", self._sync_metric)
            for name in filter(_COLLECTIVES.match, list(vars(dist.ProcessGroup))):
                wrap(patches, dist.ProcessGroup, name, self._of_group)

    @property
    def closed(self) -> bool:
        """Whether the code that runs now may hold protected samples."""
        if self.trainer.validating or self.trainer.sanity_checking:
            return self.private_validation
        return self.has_samples

    # ------------------------------------------------------------------ messages

    def _of_strategy(self, send: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.check_monitors()  # their decisions are sent
        sender = _sender()
        if sender is None or self.trainer.world_size == 1:
            return send(*args, **kwargs)
        logged = _private.logged_name(sender)
        if logged is None:
            self._check(sender)
        elif not self._is_public_value(logged) and self._stays(f"self.log({logged!r}, sync_dist=True)"):
            return args[0]
        with patched(self, _allowed=True):
            return send(*args, **kwargs)

    def _of_group(self, send: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() == self._thread and not self._allowed:
            sender = _sender()
            if sender is not None:
                self._check(sender)
        return send(*args, **kwargs)

    def _check(self, sender: FrameType) -> None:
        module = sender.f_globals.get("__name__", "")
        name = f"{module}.{sender.f_code.co_name}"
        if _ALLOWED.match(module) or self.is_public(name):
            return
        if self.closed or (self.trainer.sanity_checking and self._checks_training_samples()):
            raise RefusalError(
                f"DifferentialPrivacy: {name} sends something to other ranks without noise; if it depends on no sample, "
                f"pass public=[{name!r}]"
            )

    def _checks_training_samples(self) -> bool:
        """Whether the sanity check reads training samples. Lightning has no training loader yet, so this makes one."""
        if self._overlaps is None:
            sampling = Sampling(CombinedLoader(_private.new_training_loader(self.trainer)).flattened)
            self._overlaps = sampling.overlaps(CombinedLoader(self.trainer.val_dataloaders).flattened)
        return self._overlaps

    def _sync_metric(self, sync: Callable[..., Any], metric: Metric, *args: Any, **kwargs: Any) -> Any:
        wanted = kwargs.get("should_sync", True)
        if wanted and self._stays(f"the metric {type(metric).__name__}", id(metric) in self._trained_metrics):
            return None
        return sync(metric, *args, **kwargs)

    def _stays(self, what: str, trained: bool = False) -> bool:
        """Whether a value must stay on this rank. In the sanity check all do: the training loader is not known yet."""
        if self.trainer.sanity_checking:
            return True
        if (self.closed or trained) and what not in self._warned and self.trainer.is_global_zero:
            self._warned.add(what)
            user_code.warn(f"DifferentialPrivacy: {what} could reveal samples, so each rank keeps its own value")
        return self.closed or trained

    def note_metrics(self, trained: bool) -> None:
        """Before and after a training batch: metrics that it updates stay on the rank even if validation computes them.

        Raises:
            ValueError: checkpoints would hold the state of such a metric.
        """
        metrics = metrics_of(self.trainer.lightning_module, "DifferentialPrivacy")
        before = self._updates
        self._updates = {id(m): m.update_count for m in metrics.values()}
        if not trained:
            return
        for name, metric in metrics.items():
            if metric.update_count > before.get(id(metric), 0) and not self.is_public(name):
                self._trained_metrics.add(id(metric))
                if _private.is_persistent(metric):
                    raise RefusalError(
                        f"DifferentialPrivacy: checkpoints would hold the metric {name!r} of training samples without "
                        "noise; call its persistent(False)"
                    )

    # ------------------------------------------------------------------ decisions

    def _is_public_value(self, name: str) -> bool:
        plain = name.removesuffix("_step").removesuffix("_epoch")
        return bool(_PUBLIC_VALUES.match(name)) or self.is_public(name) or self.is_public(plain)

    def check_monitors(self) -> None:
        """Refuse callbacks and schedulers that follow a value of protected samples: the model would show their decisions.

        Raises:
            ValueError: there is one.
        """
        trainer: Any = self.trainer
        followed = [(type(c.scheduler), c.monitor) for c in trainer.lr_scheduler_configs]
        for callback in (*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks):
            in_name = re.findall(r"\{([^:}]+)", getattr(callback, "filename", None) or "")
            followed += [(type(callback), name) for name in (getattr(callback, "monitor", None), *in_name)]
        for owner, name in followed:
            if name is None or self._is_public_value(name):
                continue
            validated = self.private_validation and name in _private.logged_names(trainer, validation=True)
            if validated or name in _private.logged_names(trainer, validation=False):
                raise RefusalError(
                    f"DifferentialPrivacy: {owner.__name__} follows {name!r}, which comes from protected samples without "
                    f"noise; pass private_validation=False if it is of public data, or public=[{name!r}] if of no sample"
                )


def _sender() -> FrameType | None:
    """Return the frame that has decided to send. Code that has taken the place of a collective, as a profiler does, has not.

    The guard must read the stack, since neither torch nor Lightning tells a collective who has called it. A flag that allowed code
    sets around its messages would be weaker. Lightning's own messages could be flagged only around whole loops, and these call the
    user's hooks, which would then pass as well.
    """
    frame: FrameType | None = sys._getframe()
    foreign = None
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        only_forwards = _FORWARDERS.match(module)
        if not (only_forwards or _LIBRARIES.match(module)):
            foreign = foreign or frame
        elif foreign is not None and not any(map(_COLLECTIVES.match, frame.f_code.co_names)):
            return foreign
        elif not only_forwards:
            return frame
        else:
            foreign = None
        frame = frame.f_back
    return foreign
