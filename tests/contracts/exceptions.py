"""The cells of the contract that are not "as with DDP": refusals, and warnings of differences that are the method itself."""

from __future__ import annotations

_OWN_STEPS = "two_optimizers step_at_epoch_end"
_OTHER_OPTIMIZERS = "adam_and_schedule master_weights schedule_free"
_NO_COMMON_STEP = {"ranks write at different moments": "weights_between_batches clamped"}
_SHARDED = {
    "only shards of the weights": "model_in_a_hook",
    "only some ranks have changed": "weights_on_one_rank",
    "needs a whole model": "stochastic_weight_averaging pruning",
    "set sparse=False": "sparse_gradients",
}

REFUSED = {
    "sharded": _SHARDED,
    "expert_parallel": {"the loss uses weights outside": "penalty"},
    "tensor": {**_SHARDED, "the loss uses weights outside": "penalty", "has only shards": "late_mask"},
    "flexdemo": {
        **_SHARDED,
        "would clip the steps": "clipping_by_value",
        "other parameters are trainable": "finetuning",
        "would move the masked elements": "masked_rows late_mask",
    },
    "pipeline": {
        "has changed since it was cut": "task_heads",
        "is on another rank": "model_in_a_hook penalty pruning teacher",
        "averages a whole model": "stochastic_weight_averaging",
        "automatic optimization": _OWN_STEPS,
        "is outside of it": "tied_and_unused used_by_one_rank sparse_gradients",
        "once, not 2 times": "several_loaders",
    },
    "zeroth order": {
        "without momentum": _OTHER_OPTIMIZERS,
        "automatic optimization": _OWN_STEPS,
        "has no gradients": "clipping clipping_by_value masked_rows",
    },
    "asynchronous": {"other parameters are trainable": "finetuning"},
    **dict.fromkeys(("async_gossip", "a2cid2"), _NO_COMMON_STEP),
    "dadao": {
        **_NO_COMMON_STEP,
        "must have a weight_decay": "start_of_rank_zero weights_in_setup weights_in_fit_start weights_in_train_start "
        "weights_on_one_rank plateau",
        "needs one torch.optim.SGD": f"{_OTHER_OPTIMIZERS} still_group finetuning two_optimizers",
        "needs constant ones": "own_optimizer_step stochastic_weight_averaging",
    },
    "own steps": {"would clip the steps": "clipping_by_value"},
    "compressed steps": {"would move the masked elements": "masked_rows late_mask"},
    "pooled": {"would move the masked elements": "masked_rows late_mask"},
    "fast_gossip": {"would move the masked elements": "masked_rows"},
    "dion": {"would move the masked elements": "masked_rows late_mask"},
    "elastic": {"a hook has written": "weights_in_fit_start weights_in_train_start weights_on_one_rank"},
    "demo": {"would move the masked elements": "masked_rows late_mask"},
    "one_bit_adam": {
        "continues the moments of Adam": "schedule_free plateau master_weights",
        "one optimizer must step all": "two_optimizers",
    },
    "sites": {"share one set of tensors": "pruning"},
    "bilevel": {
        "needs a BilevelModule": f"{_OWN_STEPS} still_group own_optimizer_step logs logger_rows adam_and_schedule plateau "
        "metric_objects several_loaders",
        "belongs to two optimizers": "finetuning",
    },
}
"""By family or name of the strategy, words of the error and the rows that get it."""

_DOUBLE = {"does not support": "double"}
REFUSED_BY_LIGHTNING = {
    **dict.fromkeys(("sharded", "flexdemo"), _DOUBLE | {"to a 1D tensor": "uneven_weights"}),
    "tensor": _DOUBLE,
    "bilevel": {
        "manual optimization": "accumulation_scheduler accumulated clipping clipping_by_value",
        "works with 1": "stochastic_weight_averaging",
    },
    "dadao": {"sparse": "sparse_gradients"},  # with weight decay
}
"""The same for errors that Lightning or torch raise."""

_NO_BACKWARD = {"has no backward pass": "gradients_in_hooks order_of_hooks"}
WARNED = {
    "pipeline": {"those of stages on other ranks are None here": "gradients_in_hooks"},
    "zeroth order": _NO_BACKWARD,
    "bilevel": {
        **_NO_BACKWARD,
        "has no derivative, but weight decay moves it": "tied_and_unused",
        "does not follow the averages between ranks": "master_weights",
    },
    "dadao": {"has no gradient, but the method moves all weights": "tied_and_unused"},
    "compressed steps": {"has no gradient on this rank, but the error of": "tied_and_unused"},
}
"""The same for rows that end otherwise than with DDP: words of the warning that says so when it happens."""


def _words(table, row, subject):
    entries = table.get(subject.family, {}) | table.get(subject.name, {})
    return next((words for words, rows in entries.items() if row in rows.split()), None)


def refusal(row, subject):
    """Words of the error with which a strategy refuses a row; ``None`` if it works."""
    return _words(REFUSED, row, subject) or _words(REFUSED_BY_LIGHTNING, row, subject)


def is_refused_by_lightning(row, subject):
    return _words(REFUSED_BY_LIGHTNING, row, subject) is not None


def warning(row, subject):
    """Words of the warning that a row gets; ``None`` if there is no difference to warn of."""
    return _words(WARNED, row, subject)
