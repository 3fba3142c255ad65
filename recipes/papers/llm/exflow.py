"""``dopt recipes run llm/exflow``: inference of a mixture of experts with one exchange of tokens per layer.

Usually a token travels to its expert and back. In ExFlow it stays, and the next layer's attention runs where it is. So a token
with its next expert on the same rank does not travel, and a placement by affinity saves bytes. The price is that every rank needs
the context of all sequences: after each position, ranks share the new keys and values of all layers. The results are exact.

Source: Yao et al., "Exploiting Inter-Layer Expert Affinity for Accelerating Mixture-of-Experts Model Inference", arXiv 2401.08383.
Reconstructed. As there, a token has one expert in a layer. Each exchange also sends its counts, which the table leaves out. Ranks
are simulated and share one copy of the weights; each calls only its own experts. Needs transformers 5 and scipy.
"""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm import Comm, SimulatedWorld, World, lockstep
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.sharded.experts import record_routes

from ...llm.data import text_files
from ..experiment import Row, command

TOKENS, CONTEXT = "tokens", "context"


def _sent(world: World, rows: Tensor, wanted: Tensor, label: str) -> Comm[Tensor]:
    """Send each rank the rows that its row of ``wanted`` marks. Return the rows for this rank."""
    counts = torch.zeros(world.size, world.size, dtype=torch.int32)
    counts[world.rank] = wanted.sum(1)
    counts = yield world.all_reduce_max(counts, "counts")
    others, width = [j for j in range(world.size) if j != world.rank], rows.shape[1]
    send = {j: rows[wanted[j]].flatten().view(torch.uint8) for j in others if counts[world.rank, j]}
    sizes = {j: int(counts[j, world.rank]) * width * rows.element_size() for j in others if counts[j, world.rank]}
    received = yield world.exchange(send, sizes, label)
    return torch.cat([rows[wanted[world.rank]], *(part.view(rows.dtype).view(-1, width) for part in received.values())])


class _Context:
    """One rank's keys and values, as a cache for ``transformers``; ``active`` are the sequences that it attends for."""

    def __init__(self, model: Any, sequences: int, length: int) -> None:
        config, self.position, self.active = model.config, 0, torch.zeros(0, dtype=torch.long)
        heads = (2, config.num_key_value_heads, model.model.layers[0].self_attn.head_dim)
        self.stored = torch.zeros(length, config.num_hidden_layers * sequences, *heads)
        self.sequences = sequences
        self.fresh: list[Tensor] = []
        """The rows of ``stored`` that this rank has written at this position."""

    def update(self, keys: Tensor, values: Tensor, layer: int, *_: Any) -> tuple[Tensor, ...]:
        rows = layer * self.sequences + self.active
        self.stored[self.position, rows] = torch.stack([keys, values], 1)[:, :, :, 0]
        self.fresh.append(rows)
        return self.stored[: self.position + 1, rows].permute(2, 1, 3, 0, 4).unbind()

    def share(self, world: World) -> Comm[None]:
        stored, rows = self.stored[self.position].flatten(1), torch.cat([self.active[:0], *self.fresh])
        message = torch.cat([rows[:, None], stored[rows]], 1)
        message = yield from _sent(world, message, torch.ones(world.size, len(rows), dtype=torch.bool), CONTEXT)
        stored[message[:, 0].long()] = message[:, 1:]


@torch.no_grad()
def generate(model: Any, prompts: Tensor, new: int, placement: Tensor, world: World, stay: bool) -> Comm[Tensor]:
    """Decode greedily, one position at a time. Collective.

    Args:
        model: A Qwen3-MoE or Mixtral of ``transformers`` in float32 on the CPU, with a mixture in every layer and full attention.
        prompts: Shape (sequences, length), equal on all ranks. Sequence ``s`` is at home on rank ``s % world.size``.
        new: The number of new tokens.
        placement: The rank of each expert, by layer.
        world: The ranks.
        stay: Leave tokens with their experts, as ExFlow does; otherwise they return home after each layer.

    Returns:
        The prompts with their new tokens, on all ranks.

    Raises:
        ValueError: a token has several experts in a layer.
    """
    if model.config.num_experts_per_tok != 1:
        raise RefusalError(f"generate: a token stays with one expert, but it has {model.config.num_experts_per_tok}")
    text = torch.nn.functional.pad(prompts, (0, new))
    context, ranks = _Context(model, *text.shape), torch.arange(world.size)[:, None]
    for position in range(text.shape[1] - 1):
        context.position, context.fresh = position, []
        own = torch.arange(len(text))[world.rank :: world.size]
        hidden = model.model.embed_tokens(text[own, position])
        rotation = model.model.rotary_emb(hidden, torch.tensor([[position]]))
        for layer, owners in zip(model.model.layers, placement, strict=True):
            if len(own):
                context.active = own
                attended = layer.self_attn(layer.input_layernorm(hidden[:, None]), rotation, None, context)[0]
                hidden = hidden + attended[:, 0]
            _, weights, choices = layer.mlp.gate(layer.post_attention_layernorm(hidden))
            rows = torch.cat([own[:, None], choices, weights, hidden], 1)
            rows = yield from _sent(world, rows, owners[choices[:, 0]] == ranks, TOKENS)
            own, choices, weights, hidden = rows[:, 0].long(), rows[:, 1:2].long(), rows[:, 2:3], rows[:, 3:]
            if len(own):
                hidden = hidden + layer.mlp.experts(layer.post_attention_layernorm(hidden), choices, weights)
            if not stay:
                rows = yield from _sent(world, torch.cat([own[:, None], hidden], 1), own % world.size == ranks, TOKENS)
                own, hidden = rows[:, 0].long(), rows[:, 1:]
        if stay:
            yield from context.share(world)
        if position + 1 >= prompts.shape[1]:
            chosen = torch.zeros(len(text), dtype=torch.int32)
            chosen[own] = model.lm_head(model.model.norm(hidden)).argmax(1).int()
            text[:, position + 1] = yield world.all_reduce_max(chosen, "text")
    return text


def mixture(layers: int = 4, width: int = 64, key_heads: int = 2) -> Any:
    """Return a Qwen3-MoE on bytes with eight heads, and eight experts of which a token has one."""
    import transformers

    library: Any = transformers
    config = library.Qwen3MoeConfig(
        vocab_size=256,
        num_hidden_layers=layers,
        hidden_size=width,
        moe_intermediate_size=width // 2,
        num_attention_heads=8,
        num_key_value_heads=key_heads,
        num_experts=8,
        num_experts_per_tok=1,
    )
    return library.Qwen3MoeForCausalLM(config)


def _imbalance(logits: Tensor) -> Tensor:
    """The balancing loss of one layer. That of ``transformers`` pools the layers, so each may send all tokens to one expert."""
    shares = logits.argmax(1).bincount(minlength=logits.shape[1]) / len(logits)
    return logits.shape[1] * (shares * logits.softmax(1).mean(0)).sum()


def compare(seed: int, steps: int = 150, ranks: int = 4, key_heads: int = 2, length: int = 24) -> list[Row]:
    """Train on Python's standard library, place the experts by that text, and read 32 held-out sequences.

    Args:
        seed: Seed of the weights and the text.
        steps: Steps of training.
        ranks: 2, 4 or 8.
        key_heads: Key heads among eight heads. The bytes of the context grow with them; Mixtral has this share.
        length: Length of the sequences. They are given, since so small a model would generate repetitions.
    """
    source = b"".join(path.read_bytes() for path in text_files(None, None)[:150])
    seen, unseen = torch.frombuffer(bytearray(source), dtype=torch.uint8).split(len(source) * 9 // 10)

    def windows(text: Tensor, count: int) -> Tensor:
        return text[torch.randint(len(text) - length, (count, 1)) + torch.arange(length)].long()

    model = mixture(key_heads=key_heads)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for batch in windows(seen, 16 * steps).split(16):
        output = model(batch, labels=batch, output_router_logits=True)
        (output.loss + 0.05 * sum(map(_imbalance, output.router_logits))).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad(), record_routes(model.eval()) as routes:
        model(windows(seen, 256))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Routes.place")  # the table shows the load
        placements = {"in order": routes.in_order(ranks), "by affinity": routes.place(ranks, starts=2)}
    prompts = windows(unseen, 32)
    passes = prompts.numel() * model.config.num_hidden_layers
    rows: list[Row] = []
    for exchanges, stay in {"two": False, "one": True}.items():
        for name, placement in placements.items():
            worlds = SimulatedWorld.create(ranks)
            lockstep([generate(model, prompts, 1, placement, world, stay) for world in worlds])
            tokens, context = (sum(w.ledger.entry(label).bytes for w in worlds) for label in (TOKENS, CONTEXT))
            sent = {"bytes of tokens": tokens / passes, "bytes of context": context / passes}
            rows.append({"exchanges": exchanges, "placement": name, "load": routes.load(placement), **sent})
    return rows


if __name__ == "__main__":
    command(compare)
