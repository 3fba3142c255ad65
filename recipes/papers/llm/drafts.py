"""``dopt recipes run llm/drafts``: a device drafts tokens with a small model, and a server checks them (AI Flow).

The text is that of the large model's greedy decoding, in fewer round trips than it has tokens. Shao and Li, arXiv 2411.12469.
Needs ``transformers``, and downloads both models.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import transformers

from lightning_dopt import ProcessGroupWorld
from lightning_dopt.contrib.inference import draft_and_verify

from ..._common.processes import on_ranks
from ..experiment import Row, command


def _generate(names: tuple[str, str], prompt: str, tokens: int, draft: int, rank: int) -> Row:
    library: Any = transformers
    model, world = library.AutoModelForCausalLM.from_pretrained(names[rank]).eval(), ProcessGroupWorld()
    tokenizer = library.AutoTokenizer.from_pretrained(names[rank])
    new = draft_and_verify(model, tokenizer(prompt, return_tensors="pt").input_ids[0], world, tokens, draft)
    # The server answers each draft with 8 bytes.
    return {"text": repr(tokenizer.decode(new)), "tokens": len(new), "round trips": world.ledger.bytes // 8}


def compare(
    seed: int,
    small: str = "distilbert/distilgpt2",
    large: str = "openai-community/gpt2",
    prompt: str = "The history of the telephone begins",
    tokens: int = 20,
    draft: int = 4,
) -> list[Row]:
    """Continue the ``prompt`` by so many ``tokens``, ``draft`` at a time. Both models need the same tokenizer."""
    return on_ranks(partial(_generate, (small, large), prompt, tokens, draft), 2)[1:]


if __name__ == "__main__":
    command(compare, seeds=1)
