"""The data module of ``llm/finetune``: it holds examples out, shares the others among the ranks, and loads them."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset
from typing_extensions import override

from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.data import PartitionSampler, PoissonSampler
from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.tools import check_float, check_int

from ..._common.account import Account
from ..._common.continuing import continuing
from ..._common.data_sets import hub
from ..._common.data_sets.choice import Wanted
from ..._common.data_sharing import PAD, Shares, can_compare, gather, on_every_rank
from ..._common.errors import InputError
from ..._common.history import FRACTION
from ..._common.resuming import allows_changes, another_run, compare
from ..._common.splits import NO_TEST_SPLIT, split_of
from ..._common.survey import Marks
from ..._common.wording import listed, warn
from . import files, preview, private_data, sources
from .copies import Copies
from .dataset import Split, collate
from .packing import Packs
from .pretrained import Tokenization
from .reader import TextReader
from .stored import Examples

EXAMPLE = Path(__file__).with_name("chats.jsonl")
"""Model-written chats about this package."""
Choice = Callable[[Examples, Tensor], tuple[Tensor, Tensor]]
"""Takes examples and the digests that may be scored. Marks those that are not trained on, and those that are scored."""
_MOST_SCORED = "counted_max_val"
"""The entry of the state with the first ``max_val`` of a run. Checkpoints of 0.9.0 or earlier lack it."""


class TextData(TextReader):
    """Reads and tokenizes files for a :class:`CausalLM`.

    Ranks with equal data divide it; a rank with other data reads all of its own. An epoch ends when every rank has read its
    examples, and ranks with fewer repeat theirs meanwhile.

    With :class:`~lightning_dopt.callbacks.DifferentialPrivacy` batches are drawn by Poisson sampling, and ranks tell each other
    only how many examples they have.

    Args:
        path: A file (JSONL, JSON, CSV, TSV, parquet, Arrow or text), a folder, a pattern, a list of these, or a data set
            of the Hugging Face hub. ``None`` takes the example chats.
        val_path: Files for validation; ``None`` takes a folder's ``val`` split, or else holds some examples out.
        val_fraction: About this share of the examples is held out, each by its own hash, and in a private run by count;
            0 trains without validation.
        max_val: The largest number of these that is scored. The others are not trained on either.
        columns: One column with texts or chats, or those that are joined into the prompt and then that of the answer.
            ``None`` recognizes the usual names. For a table without a header, their positions from 0.
        context: The largest number of tokens in an example; ``None`` means 1024, or the model's limit if that is lower.
        batch_size: Examples in a batch of each rank.
        encoding: Encoding of the files that are not UTF-8 and have no byte order mark.
        seed: Seed of the order of the examples; a private run draws them from a secret.
        same_data: In a private run, which cannot compare examples: whether ranks with equally many examples in different places
            hold the same ones. Needed only if there are such ranks.
        cache: The folder that keeps tokenized files. ``None`` means ``~/.cache/lightning_dopt/tokens``, and keeps neither files
            below 1 MB nor those of a private run.
        config: The configuration of a data set.
        split: Its split for training, such as ``train[:1000]``. For files, ``all`` trains on each, whatever its name is.
        val_split: Its split for validation; ``None`` takes one that is named so.
        weights: A CSV file of ``dopt recipes run weigh``. Examples are repeated or left out in proportion to their weights.
        test_path: Files for ``dopt test``; ``None`` uses the test split of ``path``.
        packing: Put several short examples into each row of a batch. A row has up to ``context`` tokens.
        split_by: The column that has the splits, or ``none``. ``None`` recognizes it by its values.
        allow_missing_shards: Use the shards that are there. Otherwise one that no node has stops a run, unless it is hosted.

    Raises:
        ValueError: an option out of range, or files that cannot be used; with the file, the place and the cause.
    """

    _split: type[Split] = Split

    def __init__(
        self,
        path: str | list[str] | None = None,
        *,
        val_path: str | list[str] | None = None,
        val_fraction: float = 0.1,
        max_val: int = 500,
        columns: list[str | int] | None = None,
        context: int | None = None,
        batch_size: int = 4,
        encoding: str | None = None,
        seed: int = 0,
        same_data: bool | None = None,
        cache: str | None = None,
        config: str | None = None,
        split: str | None = None,
        val_split: str | None = None,
        weights: str | None = None,
        test_path: str | list[str] | None = None,
        packing: bool = False,
        split_by: str | None = None,
        allow_missing_shards: bool = False,
    ) -> None:
        name = type(self).__name__
        paths = files.as_list(str(EXAMPLE) if path is None else path)
        self.weights = weights
        self.packing = packing
        self.allow_missing_shards = allow_missing_shards
        self.val_fraction = check_float(name, "val_fraction", val_fraction, 0.0, 1.0, open_high=True)
        self.max_val = check_int(name, "max_val", max_val, 1)
        self.context = None if context is None else check_int(name, "context", context, 2)
        self.batch_size = check_int(name, "batch_size", batch_size, 1)
        self.seed = check_int(name, "seed", seed, 0)
        self.same_data = same_data
        self.cache = cache
        self.private = False
        """Whether the Trainer has the callback ``DifferentialPrivacy``."""
        self.tokens_per_example = 1.0
        """The mean number of tokens with a loss in the training examples of all ranks."""
        self.has_chats = False
        """After ``setup``: whether any rank has chats."""
        self._counted_max_val = self.max_val
        """The run's first ``max_val``. A run by count has trained on all further examples."""
        self._own_val = True
        """Whether validation has its own rows, so that none were held out."""
        super().__init__(paths, val_path, test_path, Wanted(config, split, val_split), split_by, columns, encoding)

    # ------------------------------------------------------------------ setup

    @override
    def setup(self, stage: str) -> None:
        """Tokenize the files, and agree with the other ranks on who reads what. Collective."""
        self._look_at_run(stage)
        assert self.trainer is not None
        module: Any = self.trainer.lightning_module
        callbacks: list[Any] = self.trainer.callbacks  # type: ignore[attr-defined]
        privacy = next((callback for callback in callbacks if isinstance(callback, DifferentialPrivacy)), None)
        self.private = privacy is not None
        if stage == "test":
            self._setup_test(module.tokenization)
            return
        if self.private and self.weights is not None:
            raise InputError(
                "--data.weights repeats examples, which breaks the bound of DifferentialPrivacy; remove it"
            )
        if self.private and self.packing:
            raise InputError(
                "--data.packing does not work with DifferentialPrivacy, which clips each example; remove it"
            )
        self.train, self.val = on_every_rank(
            self.trainer, lambda: self._read(module.tokenization), tell_cause=not self.private
        )
        self._pack()
        if privacy is None:
            self._refuse_missing_on_all_nodes()
        else:
            fingerprint = private_data.fingerprint(self.trainer, len(self.train), self.path, self.same_data)
            self.train.fingerprint = self.val.fingerprint = fingerprint
            # Without files of its own, validation reads examples that were held out of the private ones.
            has_own_files = self._val_files and self._validated == self._val_files
            privacy.private_validation |= any(gather(self.trainer, not has_own_files))
        self._declare()
        self._shares = Shares(self.trainer, self.train.fingerprint, len(self._rows), at_random=True)
        self.examples_of_all = self._shares.total
        """The number of distinct training examples on all ranks."""
        self._val_shares = Shares(self.trainer, self.val.fingerprint, len(self.val))
        self._shares.training()  # refuses too little data
        self._compare_ranks()

    def _declare(self) -> None:
        """Tell a hosted run, and the budget of a private one, which ranks have the same data."""
        self._rows.dopt_data_id = f"{self.train.fingerprint}, packed: {self.packing and self.row_length}"
        self.val.dopt_data_id = self.val.fingerprint

    def _pack(self) -> None:
        self._rows: Split | Packs = Packs(self.train, self.row_length) if self.packing else self.train

    def _setup_test(self, model: Tokenization) -> None:
        assert self.trainer is not None
        if self.private and self.trainer.world_size > 1:
            raise InputError("a test would tell other ranks about private examples; run `dopt test MODEL DATA` instead")
        self.test = on_every_rank(self.trainer, lambda: self._read_test(model))
        self._refuse_missing_on_all_nodes()
        self._test_shares = Shares(self.trainer, self.test.fingerprint, len(self.test))

    def _read_test(self, model: Tokenization) -> Split:
        paths = self._paths if self.test_path is None else files.as_list(self.test_path)
        is_named = self.test_path is not None
        has_config = paths == self._paths or hub.name_in(paths[0])
        config = self._wanted.config if has_config else None
        found = sources.for_testing(paths, config, self._kept, is_named)
        division = self._divided(found.train, found.val, found.left_out)
        # The options of training say nothing about the splits of other files.
        other = Account("none" if self.split_by == "none" else None, split="train")
        division.judge(self.path, other if is_named else self._account)
        is_named |= all(split_of(Path(path).stem) == "test" and Path(path).is_file() for path in paths)
        use = next(filter(division.files_for, ("test", "val")), "train") if is_named else "test"
        chosen = division.files_for(use)
        self.tested_split = "val" if not chosen else "all" if use == "train" else use
        if not chosen:
            _, held_out = self._read(model)
            if not len(held_out):
                raise InputError(f"{self.path} has no test or validation data; pass --data.test_path")
            warn(f"{self.path} {NO_TEST_SPLIT}")
            return held_out
        self._own_val = True
        self._refuse_missing(found.missing, [use] if division.files[use] else ["train"])
        self._choose_context(model)
        examples = self._examples(chosen, model, str(chosen[0]), division, use)
        rank_zero_info(f"Testing on {len(examples):,} examples of {listed(chosen, 3)} (split: {self.tested_split})")
        return self._split(examples, torch.arange(len(examples)))

    def _compare_ranks(self) -> None:
        """Gather what the loss and checkpoints need to know about the data of all ranks, and print a summary. Collective."""
        # The lengths of private examples must not reach other ranks.
        mean_tokens = 1.0
        if not self.private:
            mean_tokens = self._rows.targets[self._shares.own].double().mean().item()
        own = {
            "replica": self._shares.replica,
            "fingerprint": self.train.fingerprint,
            "tokens": mean_tokens,
            "chats": any(split.examples.about.get("chats") for split in (self.train, self.val)),
            "batch_size": self.batch_size,
            "line": self._counts(),
        }
        ranks = gather(self.trainer, own)
        if len({rank["batch_size"] for rank in ranks}) > 1:
            raise InputError(f"--data.batch_size must be equal on all ranks, not {[r['batch_size'] for r in ranks]}")
        self.tokens_per_example = sum(rank["tokens"] for rank in ranks) / len(ranks)
        self._fingerprints = {rank["replica"]: rank["fingerprint"] for rank in ranks}
        self.has_chats = any(rank["chats"] for rank in ranks)
        for line in self._sources(3):
            rank_zero_info(printable(line))
        for fingerprint, line in {rank["fingerprint"]: rank["line"] for rank in ranks}.items():
            readers = [str(k) for k, rank in enumerate(ranks) if rank["fingerprint"] == fingerprint]
            rank_zero_info(printable(f"rank {', '.join(readers)}: {line}"))

    @override
    def training_sets(self) -> set[str]:
        """A test has not read the training data, and does so here unless it has files of its own."""
        assert self.trainer is not None
        if self.trainer.state.fn != "test":
            return set(self._fingerprints.values())
        if self.test_path is None and not self.private:
            module: Any = self.trainer.lightning_module
            with suppress(InputError):  # a new run would be refused
                train, _ = on_every_rank(self.trainer, lambda: self._read(module.tokenization))
                return set(gather(self.trainer, train.fingerprint))
        return set()

    def _read(self, model: Tokenization) -> tuple[Split, Split]:
        self._choose_context(model)
        division = self._division()
        examples = self._examples(self._files, model, self.path, division, "train")
        present, marks, division.uses, roles = examples.about["division"]
        division.marks = Marks(*marks)
        self._account.roles = roles | self._account.roles
        self._overlap: list[str] = []
        self._validated = self._val_files if self.val_path else division.files_for("val")
        self._own_val = bool(self._validated)
        if self._validated:
            val = self._examples(self._validated, model, str(self._validated[0]), division, "val")
            splits = self._split(examples, torch.arange(len(examples))), self._split(val, torch.arange(len(val)))
            self._note_overlap(examples, val)
        else:
            # The size of a private training set is public, so it must not depend on the hash of an example.
            splits = self._hold_out(examples, self._by_count if self.private else self._by_threshold, self._overlap)
        for note in self._overlap:
            warn(note)
        self._note_columns(examples, present)
        self._sample = model.tokenizer.decode(splits[0].row(0)[0])[:200]
        return splits

    def _note_overlap(self, train: Examples, val: Examples) -> None:
        hashes = {"example": (val.digests, train.digests), "document": (val.documents[:, 0], train.documents[:, 0])}
        for kind, (held, trained) in hashes.items():
            if count := int(np.isin(held, trained).sum()):
                self._overlap.append(f"{count:,} {kind}(s) for validation are also trained on")

    def _hold_out(self, examples: Examples, choose: Choice, notes: list[str]) -> tuple[Split, Split]:
        """Divide examples into training and validation, such that no copy of a scored text is trained on."""
        held_out, scored = choose(examples, examples.digests)
        if held_out.all():
            raise InputError(
                f"{self.path}: {len(examples.digests.unique())} distinct example(s) are too few to hold some out; add "
                "data, or set --data.val_fraction 0 or a smaller --data.context"
            )
        if unscored := int((held_out & ~scored).sum()):
            advice = "--data.val_fraction and --data.max_val limit the score; a lower fraction trains on more"
            self._account.note("held out but not scored", [f"{unscored:,} example(s) ({advice})"])
        copies = Copies(examples)
        if self.private:
            private_data.refuse_overlap(examples, copies, held_out)
        if copies.count and scored.any():
            note = f"{copies.count:,} document(s) are duplicates"
            # A share of all blocks would cover nearly all of a text that is repeated often.
            others, originals = choose(examples, examples.digests[copies.mostly_new()])
            passages = copies.of(originals)
            trained = ~others & (passages.counts < examples.targets)
            # In a private run no example may depend on the content of another.
            if not self.private and originals.any() and trained.any():
                cut = int(passages.counts[~originals].sum())
                notes.append(f"{note}; {cut:,} of their tokens are not trained on, since validation has them")
                return Split(examples, _indices(trained), passages), Split(examples, _indices(originals))
            notes.append(
                f"{note}, so text for validation may also be trained on; pass separate text as --data.val_path"
            )
        return self._split(examples, _indices(~held_out)), self._split(examples, _indices(scored))

    def _by_threshold(self, examples: Examples, candidates: Tensor) -> tuple[Tensor, Tensor]:
        """Hold out by each example's own hash; see :class:`DividedData`.

        Private runs, and those of 0.9.0 or earlier, train on all but a number of examples. Nothing tells their exports from
        other models, so only examples that both rules hold out are scored.
        """
        fraction = self._of_rule(FRACTION)
        limit = int(fraction * 2**64) - 2**63  # digests have a sign
        below = examples.digests < limit
        count = max(len(candidates[candidates < limit].unique()), math.ceil(fraction))
        chosen = self._lowest_hashes(examples, candidates, min(count, self.max_val))
        counted, _ = self._by_count(examples, candidates)
        if not self._is_alone:
            return below | chosen, below & chosen & counted
        # No other machine scores the rest, so a prompt that is trained on keeps all of its answers.
        below &= ~torch.isin(examples.prompts, examples.prompts[~below])
        held_out = self._without_needed(examples, chosen if (below | chosen).all() else below | chosen)
        return held_out, chosen & held_out & counted

    def _by_count(self, examples: Examples, candidates: Tensor) -> tuple[Tensor, Tensor]:
        count = min(math.ceil(self.val_fraction * len(candidates.unique())), self._counted_max_val)
        held_out = self._without_needed(examples, self._lowest_hashes(examples, candidates, count))
        return held_out, held_out

    def _lowest_hashes(self, examples: Examples, candidates: Tensor, count: int) -> Tensor:
        """Choose examples by their hashes, so that equal ones are on one side, and ranks agree without a seed."""
        distinct = candidates.unique()
        return torch.isin(examples.digests, distinct[:count] if self.private else examples.of_prompts(distinct, count))

    def _without_needed(self, examples: Examples, held_out: Tensor) -> Tensor:
        """Return the held-out examples that training can do without."""
        return held_out

    def _as_at_first(self, split: Split) -> tuple[Split, Shares]:
        """Keep the examples that the run's first ``max_val`` has scored. Collective."""
        if not (self._own_val or self.private):
            _, counted = self._hold_out(split.examples, self._by_count, [])
            split = self._split(split.examples, split.indices[torch.isin(split.indices, counted.indices)])
        return split, Shares(self.trainer, split.fingerprint, len(split))

    # ------------------------------------------------------------------ reports

    def preview(self, model: Tokenization, examples: int = 3, sheet: str | None = None) -> str:
        """Read the files, and return the report of ``dopt data``.

        Args:
            model: From :meth:`CausalLM.without_weights`.
            examples: The number of training examples that are shown, spread over the files.
            sheet: Not used; the recipe for images draws into this file.
        """
        self.train, self.val = self._read(model)
        self._pack()
        train = self.train
        lines = [*self._sources(20), self._counts()]
        for name, split in (("training", train), ("validation", self.val)):
            if len(split):
                lengths = preview.spread(split.examples.lengths[split.indices] - 1)
                trained = preview.spread(split.targets)
                lines.append(f"tokens in an example for {name}: {lengths}; with a loss: {trained}")
        stops = model.stops_after_training(chats=train.examples.about["chats"] > 0)
        lines += self._notes(f"the trained model stops at: {listed(model.tokenizer.decode([stop]) for stop in stops)}")
        for index in preview.chosen(len(train), examples):
            row = train.row(index)
            lines += [
                "",
                f"example {index + 1:,} of {len(train):,}; {preview.LEGEND}",
                preview.marked(*row, model.tokenizer),
            ]
        return "\n".join(lines)

    def card_facts(self) -> dict[str, Any]:
        """After ``setup``: what the model card says about the data. It names no folder of this machine."""
        local = listed(os.path.basename(os.path.abspath(path)) for path in self._paths)
        return {
            "source on the first machine": self._source.on_hub.get("train", local),
            "packed training rows" if self.packing else "training examples": self._shares.total,
            "validation examples": self._val_shares.total,
            "context": self.row_length,
            "batch size of a rank": self.batch_size,
        }

    def _notes(self, *more: str) -> list[str]:
        """Say whether validation has examples of training, then ``more``, then what was cut or left out."""
        notes = [*self._overlap, *more, *self.train.examples.about["notes"], *self.val.examples.about["notes"]]
        return list(dict.fromkeys(notes))

    def _sources(self, most: int) -> list[str]:
        """Name the files, and the columns if there are any."""
        train = self._source.on_hub.get("train") or listed(self._files, most)
        val = self._source.on_hub.get("val") or listed(self._validated, most)
        if self._of_rule(FRACTION) and not self._validated:
            val = "held out from the training data"
        lines = [f"training: {train}; validation: {val}"]
        if self._source.left_out:
            lines[-1] += f"; left out: {listed(self._source.left_out, most)}"
        sample = "" if self.private else f"the first example: {self._sample!r}"
        return list(filter(None, [*lines, str(self._account), sample]))

    def _counts(self) -> str:
        """Return a line with the size of the data. Other ranks get it, so in a private run it does not count tokens."""
        tokens = "" if self.private else f" with {int(self.train.targets.sum()):,} tokens"
        if self.packing:
            tokens += f", packed into {len(self._rows):,} rows,"
        return f"{self.path}: {len(self.train):,} examples{tokens} to train on, {len(self.val):,} for validation"

    # ------------------------------------------------------------------ loaders

    @override
    def train_dataloader(self) -> DataLoader:
        """Return a loader of full batches, with equally many on all ranks."""
        shares = self._shares
        longest = shares.largest_share
        if self.private:
            fewest = shares.smallest_share
            if self.batch_size >= fewest:
                raise InputError(
                    f"--data.batch_size={self.batch_size}: must be below the {fewest} examples of a rank in a private run"
                )
            return self._loader(self.train, PoissonSampler(shares.own, self.batch_size, length=longest))
        seed = self.seed * shares.replicas + shares.replica
        sampler = PartitionSampler(shares.own, seed, length=self._in_full_batches(longest))
        return self._loader(self._rows, continuing(sampler, self.trainer, self.batch_size))

    @override
    def val_dataloader(self) -> DataLoader | list[DataLoader]:
        """Return a loader that reads each example once, on one replica. Examples without targets fill the batches."""
        if not self._val_shares.total:
            return []
        return self._each_once(self.val, self._val_shares)

    @override
    def test_dataloader(self) -> DataLoader:
        return self._each_once(self.test, self._test_shares)

    def _each_once(self, split: Split, shares: Shares) -> DataLoader:
        indices = shares.validation().indices
        if self.private and not self._own_val:
            # The model may begin as that of a run by threshold. Its rows are masked, since their number is private.
            held_out, _ = self._by_threshold(split.examples, split.examples.digests)
            indices = indices.where(torch.isin(indices, _indices(held_out[split.indices])), PAD)
        filling = torch.full((self._in_full_batches(len(indices)) - len(indices),), PAD)
        return self._loader(split, PartitionSampler(torch.cat([indices, filling]), shuffle=False))

    def _in_full_batches(self, examples: int) -> int:
        return math.ceil(examples / self.batch_size) * self.batch_size

    def _loader(self, split: Dataset[Any], sampler: PartitionSampler) -> DataLoader:
        return DataLoader(split, self.batch_size, sampler=sampler, collate_fn=collate)

    def prompts_with_answers(self, count: int) -> list[tuple[list[int], list[int]]]:
        """Return beginnings of validation examples, or else of training examples, each with the answer or text that follows."""
        split = self.val if len(self.val) else self.train
        by_hash = split.examples.digests[split.indices].argsort()
        return [split.prompt_and_answer(index) for index in by_hash[:count].tolist()]

    # ------------------------------------------------------------------ checkpoints

    @override
    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run must have in common with this one."""
        options = {"context": self.row_length, "batch_size": self.batch_size, "seed": self.seed}
        if self.packing:
            options["packing"] = True
        return {"options": options, "fingerprints": self._fingerprints, _MOST_SCORED: self._counted_max_val}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Refuse to continue a run with other data. If the package has changed the examples, the epoch begins again.

        Raises:
            InputError: an option or the examples differ.
        """
        trainer = self.trainer
        if trainer is None or trainer.state.fn == "predict":
            return
        self._counted_max_val = state_dict.get(_MOST_SCORED, self.max_val)
        if any(gather(trainer, self._counted_max_val < self.max_val)):
            warn(f"the run began with --data.max_val {self._counted_max_val}, and scores no more examples than that")
            if trainer.state.fn == "test":
                self.test, self._test_shares = self._as_at_first(self.test)
            else:
                self.val, self._val_shares = self._as_at_first(self.val)
                self._declare()
        if trainer.state.fn != "fit":
            return
        then, now = ({"packing": False} | state["options"] for state in (state_dict, self.state_dict()))
        compare(trainer, *({f"--data.{name}": options[name] for name in then} for options in (then, now)))
        stored = state_dict["fingerprints"]
        changed = [replica for replica in stored if self._fingerprints.get(replica, stored[replica]) != stored[replica]]
        before = set(stored.values())
        if not changed and (not can_compare(trainer) or before == self.training_sets()):
            return
        is_older = _MOST_SCORED not in state_dict
        are_same_files = is_older and before == set(gather(trainer, self._fingerprint_by_count()))
        # The user can restore changed files, but not the package's example chats.
        if not (are_same_files or state_dict.get("other_rules") or self._paths == [str(EXAMPLE)]):
            # An update may have read the same files differently, which only the user can tell.
            module: Any = trainer.lightning_module
            can_continue = is_older and not module.resume.is_finished
            if not changed:
                self._require_same_sets(before, "examples")
            elif not (can_continue and allows_changes(trainer)):
                raise another_run(trainer, f"other training examples on rank {changed[0]}", can_continue=can_continue)
        self._history.change_rows(f"{trainer.ckpt_path} was trained on different examples", are_same_files)

    def _fingerprint_by_count(self) -> str:
        """Return the name that 0.9.0 has for the training set of these files."""
        if self._own_val or self.private:
            return self.train.fingerprint
        return self._hold_out(self.train.examples, self._by_count, [])[0].fingerprint


def _indices(mask: Tensor) -> Tensor:
    return mask.nonzero()[:, 0]
