"""Match the two halves of Python's docstrings with sentence-transformers, whose own batch sampler avoids duplicates."""

import ast
import random
import sys
import sysconfig
from pathlib import Path

import torch
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from sentence_transformers.sentence_transformer.modules import StaticEmbedding
from transformers import AutoTokenizer

import lightning_dopt as dopt

HELD_OUT, FEWEST_WORDS = 300, 12


def docstrings() -> list[str]:
    """Return the longer docstrings of the standard library's top modules, shuffled."""
    found = set()
    for file in Path(sysconfig.get_path("stdlib")).glob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                found.add(ast.get_docstring(node) or "")
    texts = sorted(text for text in found if len(text.split()) >= FEWEST_WORDS)
    random.Random(0).shuffle(texts)
    return texts


def halves(texts: list[str]) -> Dataset:
    """Return a pair for each text."""
    split = [text.split() for text in texts]
    first = [" ".join(words[: len(words) // 2]) for words in split]
    second = [" ".join(words[len(words) // 2 :]) for words in split]
    return Dataset.from_dict({"anchor": first, "positive": second})


def reciprocal_rank(model: SentenceTransformer, pairs: Dataset) -> float:
    """Return the mean reciprocal rank of each text's second half among those of all texts."""
    scores = model.similarity(model.encode(list(pairs["anchor"])), model.encode(list(pairs["positive"])))
    ranks = (scores >= scores.diagonal()[:, None]).sum(dim=1)
    return float(ranks.reciprocal().mean())


if __name__ == "__main__":
    torch.manual_seed(0)
    texts = docstrings()
    tokenizer = AutoTokenizer.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")
    model = SentenceTransformer(modules=[StaticEmbedding(tokenizer, embedding_dim=64)], device="cpu")
    arguments = SentenceTransformerTrainingArguments(
        "embeddings",
        num_train_epochs=6,
        per_device_train_batch_size=32,
        learning_rate=0.1,
        batch_sampler="no_duplicates",
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    loss = MultipleNegativesRankingLoss(model)
    trainer = SentenceTransformerTrainer(model, arguments, train_dataset=halves(texts[HELD_OUT:]), loss=loss)
    if sys.argv[1] == "slow_link":
        dopt.attach_trainer(trainer)  # the one new line
    trainer.train()
    if trainer.is_world_process_zero():
        print(f"mean reciprocal rank: {reciprocal_rank(model, halves(texts[:HELD_OUT])):.3f}")
