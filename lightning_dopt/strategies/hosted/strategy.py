"""SiteStrategy: separate jobs that train one model, and share only a bucket or a folder."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeVar, cast

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_choice, check_duration
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.resumable_loader import standing_for
from lightning_dopt.checkpoints.resume import ExactResume
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.engine.placement import Offload
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    Precision,
    Trainer,
    TrainerFn,
    _private,
    rank_zero_info,
    rank_zero_warn,
)
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.processes import launcher
from lightning_dopt.sites import stored
from lightning_dopt.sites.layout import check_plan
from lightning_dopt.sites.options import OWNER, Averaging, SiteOptions
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.driver import MachineEngine
from lightning_dopt.strategies.base.outer_momentum import few_rounds
from lightning_dopt.strategies.hosted import trials
from lightning_dopt.strategies.hosted.callback import RoundsCallback
from lightning_dopt.strategies.hosted.epochs import HostedLoop
from lightning_dopt.strategies.hosted.metrics.later import share_evaluation
from lightning_dopt.strategies.hosted.restart import SiteRestart
from lightning_dopt.strategies.machine.leader import Leader, StoppedError
from lightning_dopt.strategies.machine.options import begin_fit, store_url
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sharded import ShardedStrategy
from lightning_dopt_command.store import series
from lightning_dopt_command.store.log import SECRET

T = TypeVar("T")


class SiteResume(ExactResume):
    """Adds the site's own state to the file of each rank."""

    site: dict[str, Any] | None = None
    """The site's state that the present save adds."""
    loaded: dict[str, Any] | None = None
    loop: dict[str, Any] | None = None
    """The place of the loaded checkpoint in the calendar of its run."""
    run_number: int | None = None
    """Which of the launcher's runs the present or the last fit has; ``None`` without a launcher."""

    @override
    def save_state(self, trainer: Trainer) -> dict[str, Any]:
        return {**super().save_state(trainer), "site": self.site, "run_number": self.run_number}

    @override
    def load_state(self, state: dict[str, Any], checkpoint: dict[str, Any]) -> None:
        super().load_state(state, checkpoint)
        # The checkpoint of an earlier fit only gives this run its start.
        is_of_earlier_fit = (state.get("run_number") or 1) < (self.run_number or 1)
        self.loaded = None if is_of_earlier_fit else state.get("site")
        self.loop = (state.get("site") or {}).get("loop")

    def forget(self) -> None:
        """Drop what a checkpoint was about to restore."""
        self._pending = self.loaded = self.loop = None

    def reseed(self, *numbers: int) -> None:
        """Derive other random numbers from the present ones, or from those that a checkpoint is about to restore."""
        state = self._pending
        if state is not None:
            set_rng_state(state["rng"])
        seed = key(int(torch.randint(2**62, (), device="cpu")), *numbers)
        torch.manual_seed(seed)
        if state is not None:  # the order of the present epoch follows from its start
            starts = {place: torch.Generator().manual_seed(key(seed, place)).get_state() for place in state["starts"]}
            self._pending = {**state, "rng": rng_state(), "starts": starts}


def _refuse_pruning(trainer: Any) -> None:
    for callback in trainer.callbacks:
        if any(kind.__name__ == "ModelPruning" for kind in type(callback).__mro__):
            raise RefusalError(
                "ModelPruning: replaces parameters during training, but all machines of a run share one set of tensors; prune "
                "before or after the fit"
            )


class AtSite(BaseStrategy):
    """The rounds between sites, on top of the strategy that trains within one. See :class:`SiteStrategy`."""

    run_shapes: dict[str, list[int]] | None = None
    """See :attr:`LinkRounds.shapes`."""
    _joins_hosted_runs = True

    def __init__(
        self,
        url: str | Path | None = None,
        plan: Plan | str | None = None,
        *,
        inside: Literal["ddp", "sharded"] = "ddp",
        name: str | None = None,
        min_sites: int = 1,
        quorum: float = 0.5,
        grace: float | None = None,
        shares: int | None = None,
        closer: str | None = None,
        averaging: Averaging = "auto",
        pace: bool = True,
        weight: float | Literal["samples"] | None = None,
        offload: Offload = "auto",
        store_options: Mapping[str, Any] | None = None,
        sharding: Mapping[str, Any] | None = None,
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        log_metrics: bool = True,
    ) -> None:
        self.url = store_url(OWNER, url)
        if plan is None:
            plan = plans.slow_link()
        self.between: Plan = as_part(OWNER, "plan", plan, Plan, plans.published())
        """The plan between the sites."""
        check_plan(self.between)
        self.inside = check_choice(OWNER, "inside", inside, ("ddp", "sharded"))
        seconds = check_duration(OWNER, "timeout", timeout).total_seconds()
        if name is None:
            name = launcher.site_name()
        if weight is None:
            weight = launcher.weight()
        self.site_options = SiteOptions(
            name,
            min_sites,
            quorum,
            grace,
            shares,
            closer,
            averaging,
            pace,
            seconds,
            folder=launcher.folder(),
            weight=weight,
            offload=offload,
        )
        self.store_options = dict(store_options or {})
        self.site_number: int | None = None
        """The number that the run has given this site's name, from the hooks ``prepare_data`` and ``setup`` on."""
        self._rounds: SiteRounds | None = None
        self._callback: RoundsCallback | None = None
        self._fit_cleanup = ExitStack()
        self._script_process = os.getpid()
        self._has_tuned = False
        self._restart: SiteRestart | None = None
        self._is_in_round = False
        self._evaluation_patches = ExitStack()
        of_lightning = {
            "accelerator": accelerator,
            "parallel_devices": parallel_devices,
            "cluster_environment": cluster_environment,
            "checkpoint_io": checkpoint_io,
            "precision_plugin": precision_plugin,
        }
        options = {option: value for option, value in of_lightning.items() if value is not None}
        options |= self._inner_options(dict(sharding or {}), start_method)
        super().__init__(
            timeout=timeout, process_group_backend=process_group_backend, log_metrics=log_metrics, **options
        )
        self._checkpoints.resume = self._resume = SiteResume()
        _private.let_scale_batch_size(SiteStrategy)
        _private.let_take_mps(SiteStrategy)

    def _inner_options(self, sharding: dict[str, Any], start_method: StartMethod) -> dict[str, Any]:
        """Return the options of the strategy within the site."""
        raise NotImplementedError

    # ------------------------------------------------------------------ start

    @override
    def setup_environment(self) -> None:
        """Enter the run, before model and data are loaded: a wrong address, secret or plan is refused at once."""
        super().setup_environment()
        trainer = self._trainer
        if trainer.state.fn != TrainerFn.FITTING:
            return
        _refuse_pruning(trainer)
        self._has_tuned = False
        self._resume.site = self._resume.loaded = self._resume.loop = None
        loop = HostedLoop(trainer)
        leader = Leader(self.timeout, self._is_signaled)
        self._rounds = rounds = SiteRounds(loop, self.between, leader, self._run)
        self._callback = RoundsCallback(rounds, loop)
        url = self.url
        options = replace(self.site_options, secret=os.environ.get(SECRET))
        if trainer.fast_dev_run:
            url = self._fit_cleanup.enter_context(tempfile.TemporaryDirectory())
            options = SiteOptions(options.name, shares=options.shares)
            rank_zero_info(f"fast_dev_run uses a temporary folder instead of {self.url}")
        url, options = begin_fit(url, options, self._script_process)
        _, self._resume.run_number = series.split(url)
        rounds.enter(url, options, self.store_options)
        self.site_number = rounds.loaders.number
        self.run_shapes = self._run(partial(self._of_stored_model, "shapes"))
        rounds.loaders.shares_epochs = rounds.options.has_launcher
        self._fit_cleanup.callback(rounds.loaders.watch(trainer))
        if options.folder is not None:
            loop.enter(rounds, lambda: self._resume.loop or {})
            self._restart = SiteRestart(options.folder / "restart", trainer, rounds)

    @override
    def agree_on_checkpoint(self, trainer: Any, path: Any) -> Any:
        """Let a launched machine resume from its own checkpoint of this run."""
        if self._restart is not None and not self._has_tuned:
            assert self._rounds is not None
            if self._rounds.is_undone(path):
                path = None
            path = self._restart.choose(path, self._run(partial(self._of_stored_model, "creator")))
        return super().agree_on_checkpoint(trainer, path)

    def stored_facts(self) -> dict[str, Any] | None:
        """Return the ``shared_facts()`` that the run began with; ``None`` for a new run. Collective, from ``setup`` on."""
        return self._run(partial(self._of_stored_model, "facts"))

    async def _of_stored_model(self, entry: str) -> Any:
        """Return an entry of the description of the run's model; ``None`` if the run has no model yet."""
        assert self._rounds is not None
        model = await stored.description(self._rounds.entry)
        return None if model is None else model[entry]

    @override
    def setup(self, trainer: Any) -> None:
        """Let the rounds come before all callbacks, so that these see their result."""
        super().setup(trainer)
        if self._callback is None:
            return
        trainer.callbacks.insert(0, self._callback)
        if self._restart is None:
            return
        self._callback.loop.note_schedulers()
        self._restart.attach(position=1)
        if not self._restart.fits_optimizers():
            _private.resume_from(trainer, {})
            self._resume.forget()

    @override
    def on_train_start(self) -> None:
        """Begin to keep what a restart needs."""
        super().on_train_start()
        if self._restart is not None and not self._is_tuning:
            self._restart.begin()

    @override
    def process_dataloader(self, dataloader: object) -> object:
        """Give a training loader this site's order or share."""
        if self._rounds is None or not self._rounds.loaders.training:
            return super().process_dataloader(dataloader)
        adapted = self._rounds.loaders.adapt(dataloader)
        return standing_for(super().process_dataloader(adapted), dataloader)

    @override
    def batch_to_device(self, batch: Any, device: torch.device | None = None, dataloader_idx: int = 0) -> Any:
        """Let the self-check see the batch while it is in CPU memory."""
        if self._callback is not None:
            self._callback.loop.observe(batch)
        return super().batch_to_device(batch, device, dataloader_idx)

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Gather from the ranks of this machine. In training, where that leaves other machines out, say so."""
        if self._callback is not None and self._trainer.training:
            self._callback.loop.note_gather()
        return super().all_gather(tensor, group, sync_grads)

    @override
    def _start_training(self) -> None:
        """Join with the module as checkpoints and the user's hooks have left it."""
        super()._start_training()
        assert self._rounds is not None
        if self._is_tuning:
            self._begin_trial()
            return
        saved, self._resume.loaded = self._resume.loaded, None
        assert self._callback is not None
        if self._rounds.options.has_launcher:
            self._callback.loop.start()
        else:
            self._callback.loop.start_with_own_epochs()
        self._rounds.join(saved, self._resume.reseed, self.ledger)
        if self._restart is not None:
            self._callback.loop.joined()
            self._restart.best.restore(self._trainer, self._rounds.loaders.run)

    @property
    def _is_tuning(self) -> bool:
        """Whether a tuner runs the loop, for which it removes all callbacks."""
        return self._callback not in self._trainer.callbacks

    def _begin_trial(self) -> None:
        assert self._rounds is not None
        if self._rounds.active:
            raise RefusalError(
                "a tuner's search in the middle of a fit would train the run of all machines; "
                "end the fit there, and search before the next one"
            )
        self._has_tuned = True

    @override
    def broadcast(self, obj: T, src: int = 0) -> T:
        """Send an object to the ranks of this machine. The result of a search for the learning rate is that of all machines."""
        sent: Any = super().broadcast(obj, src)
        if self._rounds is not None and self._has_tuned and not self._rounds.active and trials.is_curve(sent):
            rounds, curve = self._rounds, sent
            sent = self._run(lambda: trials.shared_curve(rounds.entry, self._trainer, curve))
        return cast(T, sent)

    @override
    def _warn_at_start(self) -> None:
        if self._is_tuning or not self._trainer.lightning_module.automatic_optimization:
            return
        advice = few_rounds(self.between, self._trainer.estimated_stepping_batches)
        if advice:
            rank_zero_warn(advice)

    def _is_signaled(self) -> bool:
        return self._signal is not None and self._signal.noted and not self._signal.requeues

    def _run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a part of the protocol on rank 0, while the other ranks assist. Collective."""
        assert self._rounds is not None
        self._is_in_round = True
        try:
            with self._name_failed_rank("round between machines"):
                result = self._rounds.leader.run(make)
        except StoppedError:
            assert self._signal is not None
            self._signal.agreed = True
            self._signal.stop()
        self._is_in_round = False
        return result

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Look for weights that hooks have written since the last step, then run the module's training step."""
        if self._rounds is not None and self._rounds.active:
            self._rounds.before_forward()
        return super().training_step(*args, **kwargs)

    # ------------------------------------------------------------------ the run's model

    @property
    def _has_all_ranks(self) -> bool:
        return self.world_size == 1 or not self.interrupted

    @override
    def on_validation_start(self) -> None:
        """Let ``trainer.validate`` cover the data of all machines."""
        super().on_validation_start()
        if self._trainer.state.fn == TrainerFn.VALIDATING:
            share_evaluation(self._trainer, self._evaluation_patches)

    @override
    def on_test_start(self) -> None:
        """Let ``trainer.test`` cover the data of all machines."""
        super().on_test_start()
        share_evaluation(self._trainer, self._evaluation_patches)

    @override
    def on_validation_end(self) -> None:
        """Continue with the site's own weights."""
        super().on_validation_end()
        if self._rounds is not None:
            self._rounds.after_validation()

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The state dict of the run's model after the last round. Collective during ``fit``."""
        rounds = self._rounds
        if rounds is None or not rounds.active or rounds.module_is_as_validated or not self._has_all_ranks:
            return self._inner_state_dict()
        return rounds.tensors.copy_of(self._inner_state_dict, rounds.anchors())

    def _inner_state_dict(self) -> dict[str, Any]:
        return super().lightning_module_state_dict()

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Save the run's model, and in the file of rank 0 what only this site knows."""
        rounds = self._rounds
        if rounds is not None and rounds.active and "optimizer_states" in checkpoint:
            self._resume.site = rounds.own_state(self._has_all_ranks, copies=not self.store.accepts_live_views)
        try:
            super().save_checkpoint(checkpoint, filepath, storage_options)
        finally:
            # Frees the copy of the weights; the rest serves checkpoints that are saved later.
            if self._resume.site:
                self._resume.site = {**self._resume.site, "own": None}

    # ------------------------------------------------------------------ end

    @override
    def finish_training(self) -> None:
        """Leave the run's model in the module of every rank."""
        if self._rounds is not None and self._rounds.active and not self.interrupted:
            self._rounds.finish()
            self._resume.site = self._rounds.own_state(collective=False)
            launcher.finished()
        super().finish_training()

    @override
    def on_train_end(self) -> None:
        """Leave one model on all machines, also after the hooks of callbacks and of the module."""
        # A machine that came after the end has no checkpoint yet.
        if self._restart is not None and not self._is_tuning:
            self._restart.best.save_if_missed(self._trainer)
        super().on_train_end()
        if self._rounds is not None and not self.interrupted:
            self._rounds.after_last_hooks()

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Tell the launcher whether a restart can help, and save what it needs."""
        launcher.failed(exception)
        restart = self._restart
        if restart is not None and restart.is_resuming and isinstance(exception, Exception):
            rank_zero_warn(f"resuming from {restart.path} has failed; the next start loads only the run's model")
            restart.remove()
            launcher.joined()
        elif restart is not None and self._can_save_after_error:
            restart.save_at_exit()
        super().on_exception(exception)

    @property
    def _can_save_after_error(self) -> bool:
        lacks_shards = self.inside == "sharded" and self.interrupted
        return self._has_all_ranks and not lacks_shards and not self._is_in_round

    def _end_fit(self, rounds: SiteRounds) -> None:
        """Leave in the machine's folder what the launcher and a later start need."""
        trainer = self._trainer
        restart, self._restart = self._restart, None
        if restart is None:
            return
        restart.detach()
        if trainer.interrupted:
            return
        has_joined = bool(rounds.loaders.run)
        if has_joined and rounds.leader.leads and not rounds.site.stopped:
            self.store.after_saves(restart.remove)
        # A fit that its checkpoint has left nothing to train counts too, but the call of a tuner does not.
        if not self._has_tuned:
            launcher.joined()
        launcher.finished()

    @override
    def teardown(self) -> None:
        """Say goodbye if training was interrupted, and release the store."""
        self._evaluation_patches.close()
        rounds, self._rounds = self._rounds, None
        callback, self._callback = self._callback, None
        if callback is not None:
            callback.loop.close()
        if rounds is not None:
            self._end_fit(rounds)
            rounds.close(self.interrupted)
            self._trainer.callbacks[:] = [c for c in self._trainer.callbacks if c is not callback]
        self._fit_cleanup.close()
        super().teardown()


class SiteStrategy(AtSite, ReplicaStrategy):
    """Sites that share only a bucket or a folder: no open port, no server, no common start.

    .. code-block:: python

        strategy = SiteStrategy("s3://bucket/run", plans.diloco(100, outer_momentum=0.5, codec=Int8()))
        Trainer(devices=8, strategy=strategy, max_steps=100_000).fit(model, data)

    ``dopt host`` and ``dopt join`` create this strategy for ``slow_link``, with the host as the store.

    A site is an ordinary Lightning job. The first one creates the run; others join and leave at any time, with any number of ranks
    and any speed. ``max_steps`` and ``global_step`` count the steps of the run, so a site that joins or is slow skips some.
    Validation, checkpoints and the result of ``fit`` are the run's model after the last round. Sites with the same data count by
    their samples, or by what the module's ``loss_count(batch)`` returns.
    With ``DOPT_SECRET`` in the environment every object is encrypted.
    Module and data module may have a method ``shared_facts()`` that returns JSON values by name, such as the classes. A site
    with other values than the run's first is refused. The weights that the module's ``pretrained_weights()`` returns by name, or
    else those of its pretrained models of ``transformers``, are not uploaded at the start.

    Args:
        url: A folder, or ``s3://``, ``gs://`` or ``az://`` with a bucket and a path; ``None`` reads ``DOPT_STORE``.
        plan: What sites exchange: changes of the parameters over ``Complete()``, with one period, such as ``plans.diloco()``,
            ``streaming_diloco``, ``sparseloco``, ``muloco`` or ``isoloco``. ``None`` means ``plans.slow_link()``, whose rounds
            fit the link by themselves.
        inside: How the ranks of this site train: ``"ddp"`` averages gradients in every step, ``"sharded"`` is FSDP2.
        name: Name of this site, unique among the running ones; ``None`` reads ``DOPT_SITE``, or takes the host's name.
        min_sites: Sites that must have offered before this one closes a round; those that have ended count too.
        quorum: Part of the expected samples from which on a round waits only ``grace`` for the rest.
        grace: Seconds of that wait; ``None`` means a quarter of a round, and at least one second.
        shares: Divide the training samples into so many parts, of which each name claims one. ``None``: each site reads all of
            its samples, in an order of its own.
        closer: The site that decides all rounds, for stores that cannot create an object only if it is absent.
        averaging: ``"all"``: each site reads the changes of all. ``"pieces"``: the best-connected ones average them for the
            others, whose traffic then does not grow with the number of sites. ``"auto"`` takes the faster.
        pace: Whether a slow site skips steps, so that rounds do not wait for it, and a site that is cut off trains alone.
        weight: How much this site's data count if others have different data; ``None`` reads ``DOPT_WEIGHT``, or takes the number
            of its ranks, as DDP does. ``"samples"`` on all sites says that their data are random parts of one data set.
        offload: Whether the shared model and its state are kept in main memory; ``"auto"`` if the device is short of memory.
        store_options: For ``obstore``, such as ``endpoint``, ``proxy_url`` or ``credential_provider``; or an AWS ``profile``.
            Keys also come from the usual environment variables and files.
        sharding: With ``inside="sharded"``: options of :class:`ShardedStrategy`, such as ``wrap``.
        timeout: How long the ranks of this site wait for each other; a number means seconds. Without a launcher, it also
            limits how long failing requests are repeated.
        process_group_backend: See ``DDPStrategy``.
        start_method: See ``DDPStrategy``.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an option or a plan that cannot work; before training, a run with another secret, plan or model.
    """

    _takes_within = False
    _engine_class = MachineEngine
    _can_be_single = True

    @classmethod
    @override
    def _replacement(cls, *args: Any, **options: Any) -> Any:
        """Create a :class:`ShardedSiteStrategy` for ``inside="sharded"``, which needs another base class in Lightning."""
        if cls is SiteStrategy and options.get("inside") == "sharded":
            return ShardedSiteStrategy(*args, **options)
        return None

    @override
    def _inner_options(self, sharding: dict[str, Any], start_method: StartMethod) -> dict[str, Any]:
        if self.inside == "sharded":
            raise RefusalError(f"{type(self).__name__}(inside='sharded'): derive this class from ShardedSiteStrategy")
        if sharding:
            raise RefusalError(f"{OWNER}(sharding={sharding!r}): has no effect without inside='sharded'")
        return {"start_method": start_method}

    @override
    def set_world_ranks(self) -> None:
        """Several ranks average their gradients in every step."""
        if self.num_nodes * self.num_processes > 1:
            self.plan = Plan([Sync(what="gradients")])
        else:
            self.plan = Plan([])
        super().set_world_ranks()

    @property
    def _ranks_are_equal(self) -> bool:
        """Whether all hold the run's model, or there is one. Then their mean would only be another copy."""
        if self._rounds is None or not self._rounds.active:
            return False
        return self.world_size == 1 or self._rounds.tensors.shown

    @override
    def before_validation(self) -> None:
        """Swap the mean of the ranks in, if they may differ."""
        if not self._ranks_are_equal:
            super().before_validation()

    @override
    def _inner_state_dict(self) -> dict[str, Any]:
        if self._ranks_are_equal and self.store.accepts_live_views:
            return self._trainer.lightning_module.state_dict()
        state = super()._inner_state_dict()
        self._checkpoints.hide()
        return state


class ShardedSiteStrategy(AtSite, ShardedStrategy):
    """A site with FSDP2 over its ranks, as ``SiteStrategy(inside="sharded")`` creates it. See :class:`SiteStrategy`."""

    @override
    def _inner_options(self, sharding: dict[str, Any], start_method: StartMethod) -> dict[str, Any]:
        self.inside = "sharded"
        if start_method != "popen":
            raise RefusalError(
                f"{OWNER}(inside='sharded', start_method={start_method!r}): sharded ranks start by 'popen' only"
            )
        if "between" in sharding:
            raise RefusalError(
                f"{OWNER}(sharding={sharding!r}): a machine has one replica; let each node join separately instead"
            )
        if sharding.get("split") == "tensor":
            raise RefusalError(
                f"{OWNER}(sharding={sharding!r}): the ranks of a machine must read different batches; remove split"
            )
        return sharding

    @override
    def setup_environment(self) -> None:
        """Refuse gloo between GPUs, where gathering a DTensor kills the process (pytorch/pytorch#152645)."""
        if self.process_group_backend == "gloo" and self.num_processes > 1 and self.root_device.type == "cuda":
            raise RefusalError(
                f"{OWNER}(inside='sharded', process_group_backend='gloo'): gloo cannot gather shards on GPUs; "
                "remove process_group_backend"
            )
        super().setup_environment()
