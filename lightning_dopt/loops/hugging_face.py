"""``attach_trainer``: a plan in the Trainer of transformers, and in those of TRL that derive from it.

A callback could neither keep DDP away nor save each rank, so methods of the Trainer are replaced. Only this file names them.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, update_wrapper
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import causal_lm
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn, sized_len
from lightning_dopt.loops import trainer_folders
from lightning_dopt.loops.local_gathers import with_local_gathers
from lightning_dopt.loops.loop import advance, counts_steps
from lightning_dopt.loops.run import Run
from lightning_dopt.loops.startup import before_the_run, is_relayed
from lightning_dopt.loops.trainer_epochs import TrainerEpochs
from lightning_dopt.loops.trainer_folders import FILE
from lightning_dopt.loops.trainer_metrics import SharedEvaluations
from lightning_dopt.plan import Plan
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.metrics.best import Candidate
from lightning_dopt.strategies.base import checks, outer_momentum, start
from lightning_dopt.strategies.machine.batches import length_of
from lightning_dopt.strategies.machine.features.metrics import digest_of

_ONLY_METRICS = {
    ("transformers.trainer", "Trainer"): "_track_num_input_tokens",
    ("trl.trainer.sft_trainer", "SFTTrainer"): "compute_loss",
    ("trl.trainer.dpo_trainer", "DPOTrainer"): "_compute_loss",
}
"""By module and class, the method of a training step that gathers nothing but numbers for logs."""
_COUNTERS = ("_globalstep_last_logged", "_initial_global_step")
"""The steps from which on the Trainer averages the loss."""
BEST_OF_RUN = "best-of-run"
_TESTED = "transformers 5.23 and TRL 1.20"


class _ReplacedError(Exception):
    """A Trainer without a plan has written over a checkpoint, and has left the earlier files of the ranks in it."""


class AttachedTrainer:
    """Trains one replica per process in a Trainer of transformers or TRL, instead of DDP. ``attach_trainer`` is another name.

    Under ``dopt host`` and ``dopt join``, or with an address, the Trainer's ``global_step`` follows the step of the run.

    Args:
        trainer: Before its first ``train``.
        plan: A plan, such as ``plans.slow_link(within=8)``, or the name of a method. An address means ``slow_link`` at that bucket.
        **options: ``evaluate``, ``offload``, ``timeout``, ``within``, ``url`` and ``site_options`` of :class:`Run`.
    """

    run: Any = None
    """The :class:`Run` of the present or the last ``train``."""
    _evaluations: SharedEvaluations | None = None
    _evaluates = False
    _lacks_best = False
    """Whether the run's best model is none of this machine's checkpoints."""

    def __init__(self, trainer: Any, plan: Plan | str = "slow_link", **options: Any) -> None:
        source = sys.modules.get("transformers.trainer")
        if source is None or not isinstance(trainer, source.Trainer):
            raise TypeError("attach_trainer: needs a Trainer of transformers 5 or TRL; Lightning's takes strategy=...")
        self.trainer: Any = trainer
        self.plan = plan
        self._options = options
        self._trainer_module = source
        trainer_wrappers: dict[str, Callable[..., Any]] = {
            "train": self._train,
            "_init_training_state": self._init_state,
            "_run_epoch": self._epoch,
            "training_step": self._training_step,
            "_maybe_log_save_evaluate": self._between_steps,
            "log": self._log,
            "store_flos": self._store_flos,
            "evaluate": self._evaluate,
            "evaluation_loop": self._evaluation_loop,
            "_determine_best_metric": self._determine_best,
            "predict": partial(self._on_mean, "trainer.predict()"),
            "_save": self._save_model,
            "_save_checkpoint": self._save_checkpoint,
            "_load_from_checkpoint": self._load,
            "_load_best_model": self._load_best,
        }
        callback_wrappers: dict[str, Callable[..., Any]] = {
            "on_train_begin": self._begin,
            "on_step_begin": self._step_begin,
            "on_step_end": self._step_end,
            "on_save": self._on_save,
            "on_train_end": self._end,
        }
        self._with_metrics = _classes_with_metrics(trainer)
        _require(source, "rotate_checkpoints")
        _require(source.PreTrainedModel, "should_save_on_this_rank")
        _require(trainer, *trainer_wrappers, "_get_output_dir", "_save_optimizer_and_scheduler")
        _require(trainer.callback_handler, *callback_wrappers)
        for kind, name in self._with_metrics.items():
            _require(kind, name)
        _refuse_options(trainer)
        accelerator = trainer.accelerator
        trainer.args.average_tokens_across_devices = False  # each replica's loss is a mean over its own tokens
        accelerator.dataloader_config.dispatch_batches = False  # rank 0 would send the batches of a stream
        accelerator.prepare_model = partial(accelerator.prepare_model, evaluation_mode=True)  # autocast, but no DDP
        _wrap(trainer, trainer_wrappers)
        _wrap(trainer.callback_handler, callback_wrappers)

    @property
    def _training(self) -> bool:
        return self.run is not None and not self.run.finished

    # ------------------------------------------------------------------ start

    def _train(self, train: Callable[..., Any], resume_from_checkpoint: Any = None, *args: Any, **options: Any) -> Any:
        settings = self.trainer.args
        folder = Path(settings.output_dir)
        self._disks = disks = trainer_folders.disks_of(settings.process_index, settings.world_size)
        with before_the_run("trainer.train()"):
            settings.save_on_each_node = trainer_folders.is_first_on_disk(disks, folder)
        self._checkpoint = None
        self._saved_step = None
        if resume_from_checkpoint:
            self._checkpoint = trainer_folders.to_resume(disks, folder, resume_from_checkpoint)
        with ExitStack() as self._stack:
            for kind, name in self._with_metrics.items():
                method = with_local_gathers(getattr(kind, name), self._is_between_rounds)
                self._stack.callback(patch(kind, **{name: method}))
            return train(self._checkpoint, *args, **options)

    def _is_between_rounds(self, trainer: Any) -> bool:
        """Whether a gather would wait for the link. Within one machine it would not, and evaluations gather anyway."""
        if trainer is not self.trainer or not self._training:
            return False
        return self.run.link.has_fixed_ranks and not self.run.replica.mean.shown

    def _load(self, load: Callable[..., None], folder: str, *args: Any, **options: Any) -> None:
        with _kept_types(self.trainer.model):
            self._disks.agreed(f"cannot resume from {folder}", partial(load, folder, *args, **options))

    def _begin(self, on_train_begin: Callable[..., Any], *given: Any, **options: Any) -> Any:
        trainer = self.trainer
        _require(trainer, *_COUNTERS)
        if is_relayed(self.plan, self._options.get("url")):
            raise RefusalError(
                "attach_trainer: this plan needs fixed ranks, among which transformers cannot divide its data under "
                '`dopt host` and `dopt join`; use "slow_link" without --lockstep, Lightning\'s Trainer or attach'
            )
        run = self.run = self._stack.enter_context(Run(trainer.model, trainer.optimizer, self.plan, **self._options))
        named = run.model.named_parameters(remove_duplicate=False)
        run.left_out = frozenset(name for name, p in named if not p.requires_grad)
        run.store.paths = trainer_folders.OwnFolders()
        run.save_alone = self._save_alone
        self._check_plan()
        if self._checkpoint:
            self._resume(self._checkpoint)
        run.loop.step = trainer.state.global_step
        run.loop.describe = self._describe
        self._announce_loop()
        self._follow_run_step()
        return on_train_begin(*given, **options)

    def _announce_loop(self) -> None:
        """Tell the run where the Trainer ends. In a hosted run the epochs, and with them the end, are the run's."""
        run = self.run
        trainer = self.trainer
        loader = trainer.callback_handler.train_dataloader
        periods = list(self._periods("save", "eval").values())
        if run.at_site and run.rounds.options.has_launcher and sized_len(loader):
            run.rounds.loaders.shares_epochs = True
            run.order_loader(loader)
            run.loop.epochs = TrainerEpochs(trainer, run.loop, run.rounds)
            run.begin(trainer.args.max_steps if trainer.args.max_steps > 0 else math.inf, periods)
        else:
            run.begin(trainer.state.max_steps, periods)
            if run.at_site:
                run.order_loader(loader)
        evaluates = run.at_site and trainer.args.eval_strategy != "no"
        self._evaluations = run.share_evaluations(evaluates) if run.at_site else None
        if evaluates:
            run.rounds.validations.count_once(sys.modules["transformers"].EarlyStoppingCallback, "on_evaluate")
            if type(trainer.lr_scheduler).__name__ == "GreedyLR":
                run.rounds.validations.count_once(type(trainer.lr_scheduler), "step")
        if evaluates and self._evaluations is None:
            rank_zero_info(
                "attach_trainer: evaluation metrics cover this machine only, and so do its best checkpoint and a plateau scheduler"
            )

    def _init_state(self, init: Callable[..., tuple[int, int]], *args: Any, **options: Any) -> tuple[int, int]:
        """Leave an epoch to a resumed machine that has repeated its data. The Trainer derives the epoch from the step."""
        epochs, batches = init(*args, **options)
        if launcher.is_launched():
            epochs = max(min(epochs, self.trainer.state.num_train_epochs - 1), 0)
        return epochs, batches

    def _check_plan(self) -> None:
        """Refuse arguments of the Trainer that the plan cannot work with, and warn of a run that is too short for it."""
        run = self.run
        args = self.trainer.args
        if args.max_grad_norm:
            checks.check_directions(run.plan, [], f"max_grad_norm={args.max_grad_norm}", "")
        if args.fp16 and any(sync.when.reads_lr for sync in run.plan):
            raise RefusalError("fp16=True: ranks would differ in the learning rate, which the plan follows; use bf16")
        if run.world_size > 1 or not run.link.has_fixed_ranks:
            advice = outer_momentum.few_rounds(run.plan, self.trainer.state.max_steps)
            if advice and not run.plan.pools:  # run.begin() warns of those
                rank_zero_warn(advice)

    def _resume(self, folder: str) -> None:
        run = self.run
        logs = self._hash_of_logs()

        def restore(state: dict[str, Any]) -> None:
            if state.get("logs", logs) != logs:
                raise _ReplacedError
            self.trainer.lr_scheduler.load_state_dict(state["lr"])
            run.weights.load_others(state)

        lacks = f"no {FILE}"
        if any(run.gather(Path(folder, FILE).exists()).values()):
            try:
                run.read(Path(folder, FILE), restore)
                return
            except _ReplacedError:
                lacks = f"only the {FILE} of an earlier run"
        rank_zero_warn(f"{folder} has {lacks}: all ranks resume from its model, and the synchronization state is reset")

    def _hash_of_logs(self) -> int:
        """Return a number that tells whether the Trainer's files and those of the ranks are of one run. Collective."""
        text = json.dumps(self.trainer.state.log_history, sort_keys=True)
        return int(self.run.gather(zlib.crc32(text.encode()))[0])

    def _describe(self) -> dict[str, Any] | None:
        """Describe the model for ``dopt export``, if it is one of transformers with at most one adapter."""
        model = self.run.weights.model
        adapters = list(getattr(model, "peft_config", ()))
        is_known = isinstance(model, self._trainer_module.PreTrainedModel) or adapters
        if not is_known or adapters not in ([], [causal_lm.ADAPTER]) or causal_lm.obstacle(model):
            return None
        prefix = "model." if self.run.weights.others else ""
        return causal_lm.describe(model, self.trainer.processing_class, prefix=prefix)

    # ------------------------------------------------------------------ steps

    def _periods(self, *kinds: str) -> dict[str, int]:
        """Return the steps between two saves, evaluations or logs, for those that go by steps."""
        periods = {}
        for kind in kinds:
            if getattr(self.trainer.args, f"{kind}_strategy") == "steps":
                steps = int(getattr(self.trainer.state, f"{kind}_steps"))
                if steps > 0:
                    periods[kind] = steps
        return periods

    def _follow_run_step(self) -> None:
        """Move the Trainer's step and its scheduler over the steps that this machine has left out."""
        trainer = self.trainer
        epochs = self.run.loop.epochs
        if epochs is not None:
            epochs.follow_step()
            self.run.loop.periods = list(self._periods("save", "eval").values())
        skipped = self.run.step - trainer.state.global_step
        if skipped <= 0:
            return
        trainer.state.global_step += skipped
        for name in _COUNTERS:  # the loss is a mean over the steps that were taken
            setattr(trainer, name, getattr(trainer, name) + skipped)
        if epochs is None and counts_steps(trainer.lr_scheduler):
            advance(trainer.lr_scheduler, trainer.state.global_step)

    def _epoch(self, run_epoch: Callable[..., None], *args: Any, **options: Any) -> None:
        """Run an epoch, unless the run has ended: the Trainer would still take one step."""
        if self.run.has_ended:
            self.trainer.control.should_training_stop = True
        elif self.run.loop.epochs is not None:
            self.run.loop.epochs.run(run_epoch, *args, **options)
        else:
            run_epoch(*args, **options)

    def _step_begin(self, on_step_begin: Callable[..., Any], *given: Any, **options: Any) -> Any:
        self._step_before = self.trainer.state.global_step
        self.run.skip()
        self._follow_run_step()
        return on_step_begin(*given, **options)

    def _training_step(
        self, training_step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **more: Any
    ) -> Any:
        """Synchronize gradients during the last backward pass of a step, and so before clipping."""
        run = self.run
        trainer = self.trainer
        run.before_step()
        if not run.link.has_fixed_ranks:
            run.count(_samples(inputs))
        backward = partial(training_step, model, inputs, *args, **more)
        is_last_batch_of_step = trainer.accelerator.sync_gradients
        loss = run.sync_gradients(backward=backward) if is_last_batch_of_step else backward()
        run.link.add_loss(loss, trainer.args.gradient_accumulation_steps)
        return loss

    def _step_end(self, on_step_end: Callable[..., Any], args: Any, state: Any, control: Any, **options: Any) -> Any:
        self._follow_run_step()
        periods = self._periods("logging", "eval", "save")
        # The Trainer looks for multiples, which this machine may have left out.
        due = {kind for kind, steps in periods.items() if state.global_step // steps > self._step_before // steps}
        control.should_log |= "logging" in due
        control.should_evaluate |= "eval" in due and args.eval_delay <= state.global_step
        control.should_save |= "save" in due
        control.should_epoch_stop |= self.run.loop.epochs is not None and self.run.loop.epochs.is_over
        if self.run.has_ended:
            control.should_training_stop = True
            self.run.complete()
        return on_step_end(args, state, control, **options)

    def _between_steps(self, log_save_evaluate: Callable[..., None], *args: Any, **options: Any) -> None:
        log_save_evaluate(*args, **options)
        if not self.run.has_ended:
            self.run.save_at_signal = self._save_at_signal
            self.run.stop_if_signaled()

    def _log(self, log: Callable[..., None], logs: dict[str, float], *args: Any, **options: Any) -> None:
        if self.run is not None and ("loss" in logs or "train_loss" in logs):
            logs.update({"comm/total_bytes": self.run.ledger.total, "comm/stall_s": self.run.ledger.stall_s})
            logs.update(self.run.link.metrics())
        if self._training:
            self.run.link.add_validation(logs)
        log(logs, *args, **options)

    def _store_flos(self, _: Any) -> None:
        """Estimate the operations of all ranks from those of this one, instead of gathering them."""
        self.trainer.state.total_flos += self.trainer.current_flos * self.trainer.args.world_size
        self.trainer.current_flos = 0

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Evaluate the mean model. With several data sets, the Trainer calls this again for each."""
        is_outermost = not self._evaluates
        with patched(self, _evaluates=True):
            metrics = self._on_mean("trainer.evaluate()", evaluate, *args, **options)
        if is_outermost and self._training and self._evaluations is not None:
            self._evaluations.end()
        return metrics

    def _evaluation_loop(self, evaluation_loop: Callable[..., Any], dataloader: Any, *args: Any, **options: Any) -> Any:
        output = evaluation_loop(dataloader, *args, **options)
        evaluations = self._evaluations
        if not self._evaluates or evaluations is None:
            return output
        prefix = options.get("metric_key_prefix", "eval")
        metrics = evaluations.merged(dataloader, output.metrics, output.num_samples or 1, prefix)
        if self._training and 0 < evaluations.datasets_of_best < self.run.rounds.validations.datasets:
            state = self.trainer.state
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None
            evaluations.datasets_of_best = 0
            rank_zero_info(
                "attach_trainer: a machine has brought evaluation data, so the earlier best score does not count"
            )
        return output._replace(metrics=metrics)

    def _determine_best(self, determine: Callable[..., bool], *args: Any, **options: Any) -> bool:
        """Save each best model that may be loaded. A later evaluation of the same weights would not be better."""
        if self._evaluations is None:
            return determine(*args, **options)
        validations = self.run.rounds.validations
        is_best = not validations.is_hidden and determine(*args, **options)
        if is_best:
            self._evaluations.datasets_of_best = validations.datasets
            self.trainer.control.should_save |= self.trainer.args.load_best_model_at_end
        return is_best

    def _on_mean(self, call: str, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if not self._training:
            return method(*args, **options)
        with self.run.mean_model(call=call):
            return method(*args, **options)

    # ------------------------------------------------------------------ files

    def _save_model(self, save: Callable[..., None], *args: Any, **options: Any) -> None:
        """Let each disk get the weights. ``save_pretrained`` writes on global rank 0 only, whatever the Trainer tells it."""
        with ExitStack() as stack:
            for module in self.trainer.model.modules():
                if isinstance(module, self._trainer_module.PreTrainedModel):
                    stack.callback(patch(module, should_save_on_this_rank=lambda is_main_process: is_main_process))
            save(*args, **options)

    def _folder(self, trial: Any) -> Path:
        return Path(self.trainer._get_output_dir(trial), f"checkpoint-{self.trainer.state.global_step}")

    def _save_checkpoint(self, save: Callable[..., None], model: Any, trial: Any) -> None:
        """Write the Trainer's checkpoint and the files of all ranks, and only then remove earlier checkpoints."""
        trainer = self.trainer
        run = self.run
        folder = self._folder(trial)
        rotate = self._trainer_module.rotate_checkpoints
        rotations: list[dict[str, Any]] = []
        with_ranks = not trainer.args.save_only_model

        def write() -> None:
            if with_ranks:
                trainer_folders.mark(folder)
            save(model, trial)

        def state() -> dict[str, Any]:
            return {"lr": trainer.lr_scheduler.state_dict(), "logs": logs, **run.weights.state_of_others()}

        postponed = patched(self._trainer_module, rotate_checkpoints=lambda **options: rotations.append(options))
        with run.model_to_save("a checkpoint"), postponed:
            run.store.writers().agreed(f"cannot write {folder}", write)
            if with_ranks:
                logs = self._hash_of_logs()
                run.write(folder / FILE, state, "a checkpoint")
        self._saved_step = trainer.state.global_step
        for options in rotations:
            rotate(**options)

    def _on_save(self, on_save: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if not self._training:
            return on_save(*args, **options)
        with self.run.model_to_save("a checkpoint"):
            return on_save(*args, **options)

    def _save_at_signal(self) -> Path:
        trainer = self.trainer
        if self._saved_step != trainer.state.global_step:
            trainer._save_checkpoint(trainer.model, None)
        return self._folder(None)

    def _save_alone(self, name: str) -> Path | None:
        trainer = self.trainer
        folder = Path(trainer.args.output_dir, name)
        if not trainer.args.should_save:
            return None
        trainer._save(str(folder))
        trainer._save_optimizer_and_scheduler(str(folder))
        trainer.state.save_to_json(str(folder / trainer_folders.STATE))
        return folder

    # ------------------------------------------------------------------ end

    def _load_best(self, load: Callable[[], None]) -> None:
        run = self.run
        file = Path(self.trainer.state.best_model_checkpoint, FILE)

        def load_own() -> None:
            with _kept_types(self.trainer.model):
                load()
            if run.weights.others and file.exists():  # the Trainer knows only the weights of its model
                run.weights.load_others(run.checkpoint_io.load_checkpoint(file))

        self._finish_with(load_own)

    def _finish_with(self, load: Callable[[], None]) -> None:
        """Finishing leaves the mean model in the module, so it must come before the best one is loaded."""
        run = self.run
        if not run.at_site or not run.rounds.options.has_launcher:
            run.finish()
            load()
            return
        state = self.trainer.state
        loaded = ""
        ranked: list[Candidate] = []

        def load_and_compare() -> None:
            nonlocal loaded, ranked
            load()
            loaded = digest_of(run.loop.module)
            if self._evaluations is not None:
                score = float(state.best_metric) if state.best_model_checkpoint else None
                ranked = self._evaluations.wait_for_better(score, self.trainer.args.greater_is_better)

        run.finish_with(load_and_compare)
        result = digest_of(run.loop.module)
        # A machine that came late or was away may have missed the best checkpoint.
        self._lacks_best = result != loaded
        if self._lacks_best and ranked:
            # The best machine may have died before it had stored its model.
            state.best_metric = next((one for one in ranked if one["hashes"][""] == result), ranked[0])["score"]

    def _end(self, on_train_end: Callable[..., Any], *args: Any, **options: Any) -> Any:
        trainer = self.trainer
        if not trainer.args.load_best_model_at_end:
            self.run.finish()
            return on_train_end(*args, **options)
        if not self.run.finished:
            self._finish_with(lambda: None)
        start.share_start(self.run.weights.module)  # a disk may lack that checkpoint
        if self._lacks_best:
            self._lacks_best = False
            trainer.state.best_model_checkpoint = os.path.join(trainer.args.output_dir, BEST_OF_RUN)
            rank_zero_info(f"attach_trainer: another machine had the run's best model; it is now in {BEST_OF_RUN}")
            if trainer.args.should_save:
                trainer._save(trainer.state.best_model_checkpoint)
        return on_train_end(*args, **options)


attach_trainer = AttachedTrainer


def _wrap(owner: Any, wrappers: dict[str, Callable[..., Any]]) -> None:
    """Replace methods by wrappers, which get the method as their first argument."""
    for name, wrapper in wrappers.items():
        method = getattr(owner, name)
        setattr(owner, name, update_wrapper(partial(wrapper, method), method))


def _require(owner: Any, *names: str) -> None:
    """Refuse a version that lacks one of the names that are replaced or read here."""
    for name in names:
        if not hasattr(owner, name):
            where = getattr(owner, "__name__", type(owner).__name__)
            raise RuntimeError(f"attach_trainer: this version's {where} has no {name}; install {_TESTED}")


def _classes_with_metrics(trainer: Any) -> dict[type, str]:
    """Return the classes of :data:`_ONLY_METRICS` that a Trainer derives from, with the names of their methods."""
    names = {kind: (kind.__module__, kind.__name__) for kind in type(trainer).__mro__}
    return {kind: _ONLY_METRICS[name] for kind, name in names.items() if name in _ONLY_METRICS}


def _refuse_options(trainer: Any) -> None:
    args = trainer.args
    accelerator = trainer.accelerator
    refused = {
        "deepspeed": trainer.is_deepspeed_enabled,
        "fsdp": trainer.is_fsdp_enabled,
        "parallelism_config": getattr(accelerator.parallelism_config, "non_data_parallel_size", 1) > 1,
        "an earlier train() with DDP": isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel),
        "dispatch_batches": accelerator.dispatch_batches,
        f"optim={args.optim.value!r}": re.search("lomo|layerwise", args.optim.value),
        "auto_find_batch_size": getattr(args, "auto_find_batch_size", False),
        "enable_jit_checkpoint": getattr(args, "enable_jit_checkpoint", False),
    }
    for name, is_set in refused.items():
        if is_set:
            raise RefusalError(f"attach_trainer: {name} does not work with replicas that train separately; remove it")
    if args.n_gpu > 1 or args.world_size < int(os.environ.get("WORLD_SIZE", "1")):
        raise RefusalError("attach_trainer: start one process for each GPU, as with torchrun, or set use_cpu=True")


@contextmanager
def _kept_types(model: nn.Module) -> Iterator[None]:
    """After the block, trained weights have the types that they had before it. peft widens the adapters that it loads."""
    types = {name: parameter.dtype for name, parameter in model.named_parameters() if parameter.requires_grad}
    yield
    for name, parameter in model.named_parameters():
        if parameter.dtype != types.get(name, parameter.dtype):
            parameter.data = parameter.data.to(types[name])


def _samples(inputs: Any) -> Any:
    """Return the number of samples in a batch. Without padding they are one row, in which positions start again."""
    if "position_ids" in inputs and "attention_mask" not in inputs and length_of(inputs) == 1:
        return (inputs["position_ids"] == 0).sum()
    return length_of(inputs) or 1
