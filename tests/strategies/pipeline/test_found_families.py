"""Where a forward pass allows cuts, and what the stages do with masks, labels, skipped blocks and several outputs."""

import traceback

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

from lightning_dopt._utils.tensors import map_tensors
from lightning_dopt.strategies.pipeline.checks import own_names
from lightning_dopt.strategies.pipeline.runtime import Call, SimulatedPipeline, cut, family_check, make_program
from lightning_dopt.strategies.pipeline.runtime.found import find_family
from lightning_dopt.strategies.pipeline.runtime.found_stage import found_stages
from tests.lowrank.families import FAMILIES, TEXT, TOKENS, from_transformers
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.support.versions import SPLIT_MODELS

MASK = torch.arange(10) < torch.tensor([[10], [6]])
CALL = Call((TOKENS, MASK), {})
PADDED = Call((), {"input_ids": TOKENS * MASK, "attention_mask": MASK.long()})


class Block(nn.Linear):
    def forward(self, x, mask):
        return x + super().forward((x * mask[..., None]).mean(1, keepdim=True)).tanh()


class Masked(nn.Module):
    """``before`` and ``after`` are code of the forward; the second also gets the result of the first."""

    def __init__(self, before=lambda self, x: x, after=lambda self, x, _: x, run=lambda block, *args: block(*args)):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(50, 4)
        self.blocks = nn.ModuleList(Block(4, 4) for _ in range(4))
        self.head = nn.Linear(4, 4)
        self.register_buffer("center", torch.zeros(4))
        self.before = before
        self.after = after
        self.run = run

    def forward(self, tokens, mask):
        x = self.embed(tokens)
        early = self.before(self, x)
        x = x + early
        for block in self.blocks:
            x = self.run(block, x, mask)
        return self.after(self, self.head(x), early)


def pipeline_of(model, call, loss, stages=3):
    program = make_program("1f1b", stages, 2)
    return SimulatedPipeline(
        cut(model, stages, example=call), program, lambda output, _: loss(output), lambda part: part
    )


def assert_equal_gradients(model, call=CALL, loss=lambda output: output.square().mean(), stages=3):
    loss(call.apply(model)).backward()
    wanted = [weight.grad for weight in model.parameters()]
    model.zero_grad()
    pipeline_of(model, call, loss, stages).step(call)
    torch.testing.assert_close([weight.grad for weight in model.parameters()], wanted)


@pytest.mark.parametrize(
    "parts",
    [
        pytest.param({}, id="mask"),
        pytest.param({"after": lambda self, x, _: functional.linear(x, self.embed.weight)}, id="tied by a function"),
        pytest.param({"after": lambda self, x, _: x.mul_(3.0)}, id="in place"),
        pytest.param({"run": lambda *args: checkpoint(*args, use_reentrant=False)}, id="checkpoint"),
        pytest.param({"run": lambda *args: checkpoint(*args, use_reentrant=True)}, id="reentrant"),
    ],
)
def test_stages_have_the_gradients_of_the_model(parts):
    assert_equal_gradients(Masked(**parts))


@pytest.mark.parametrize("skipped", range(4))
def test_training_may_skip_a_block_at_a_cut(skipped):
    model = Masked()
    model.run = lambda block, x, mask: x if block.training and hasattr(block, "is_skipped") else block(x, mask)
    model.blocks[skipped].is_skipped = True
    assert_equal_gradients(model, stages=6)


def test_no_cut_crosses_a_skip_connection_also_behind_a_gate_of_zero():
    assert list(find_family(Masked(), CALL).groups) == ["embed", *(f"blocks.{k}" for k in range(4)), "head"]
    with pytest.raises(ValueError, match=r"only 1 modules.*sharded"):
        cut(Masked(after=lambda self, x, early: x + 0.0 * early), 2, example=CALL)


def test_noise_that_the_loss_needs_again_is_refused():
    def noise(self, x):
        return torch.randn_like(x) if self.training else 0.0

    with pytest.raises(ValueError, match="same random numbers"):
        cut(Masked(noise, lambda self, x, early: x - early), 2, example=CALL)


def test_a_buffer_that_follows_an_activation_is_refused():
    with pytest.raises(ValueError, match="writes 'center'"):
        cut(Masked(lambda self, x: self.center.lerp_(x.detach().mean((0, 1)), 0.1)), 2, example=CALL)


def test_an_error_of_the_model_keeps_its_traceback():
    def faulty(self, x):
        raise ValueError("too many values to unpack")

    with pytest.raises(ValueError, match="too many values") as caught, own_names():
        cut(Masked(faulty), 2, example=CALL)
    assert "in faulty" in "".join(traceback.format_exception(caught.value))
    with pytest.raises(ValueError, match=r"^too many values"), own_names():
        faulty(None, None)


@pytest.mark.slow
@SPLIT_MODELS
class TestTransformers:
    @pytest.mark.parametrize(
        "name", ["BertModel", "BertForPreTraining", "DebertaV2Model", "LlamaForSequenceClassification"]
    )
    def test_all_outputs_are_those_of_the_model(self, name):
        model = from_transformers(name, TEXT, use_cache=False)[0]().eval()
        found = pipeline_of(model, PADDED, None).forward(PADDED)
        torch.testing.assert_close(dict(found), dict(PADDED.apply(model)))

    def test_adapters_of_peft(self):
        import peft

        config = peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
        model = peft.get_peft_model(FAMILIES["Llama"][0](), config)
        assert_equal_gradients(model, PADDED, lambda output: output.logits.square().mean())

    def test_an_encoder_and_a_decoder_get_a_stage_each(self):
        make, inputs = FAMILIES["T5"]
        assert cut(make(), 2, example=Call((), inputs))[1].names[0] == "encoder.final_layer_norm"

    def test_a_rank_without_weights_finds_the_same_cuts(self):
        with torch.device("meta"):
            empty = FAMILIES["Mixtral"][0]()
        assert find_family(empty, PADDED).groups == find_family(FAMILIES["Mixtral"][0](), PADDED).groups

    def test_a_large_model_is_compared_at_a_small_width(self, monkeypatch):
        model = from_transformers("LlamaForCausalLM", TEXT | {"vocab_size": 4000})[0]()
        monkeypatch.setattr(family_check, "_MOST_WEIGHTS", model.num_parameters() - 1)
        staged = []

        def stages_of(family, starts):
            staged.append(family.frame.model)
            return found_stages(family, starts)

        def wrong_stages_of(family, starts):
            first, *others = found_stages(family, starts)
            first.register_forward_hook(lambda stage, inputs, passed: map_tensors(passed, torch.neg))
            return [first, *others]

        monkeypatch.setattr(family_check, "found_stages", stages_of)
        cut(model, 2, example=PADDED)
        (narrow,) = staged
        assert narrow.num_parameters() < model.num_parameters() / 4
        assert (len(narrow.model.layers), model.config.vocab_size) == (len(model.model.layers), 4000)

        monkeypatch.setattr(family_check, "found_stages", wrong_stages_of)
        with pytest.raises(ValueError, match="differs from that of the uncut model"):
            cut(model, 2, example=PADDED)

    def test_a_loss_over_the_routers_of_all_blocks_is_refused(self):
        model = FAMILIES["Mixtral"][0]()
        pipeline = pipeline_of(model, PADDED, None)
        with pytest.raises(ValueError, match="leave output_router_logits out"):
            pipeline.forward(Call((TOKENS,), {"output_router_logits": True}))
        model.config.output_router_logits = True
        with pytest.raises(ValueError, match=r"config\.output_router_logits"):
            cut(model, 2)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(TOKENS, MASK, strict=True)


class Counting(LightningModule):
    def __init__(self, example=None):
        super().__init__()
        self.model = Masked()
        self.example_input_array = example
        self.seen = 0

    def training_step(self, batch):
        self.seen += len(batch[0])
        return self.model(*batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.slow
def test_a_stream_needs_an_example_and_its_samples_are_counted_once():
    def train(strategy, devices, example=None):
        module = Counting(example)
        trainer(strategy, devices, max_steps=1).fit(module, DataLoader(Stream(), 2))
        return flat(module), module.seen

    with pytest.raises(AssertionError, match="example_input_array"):
        on_ranks(lambda _: train("pipeline", 2))
    for result in on_ranks(lambda _: train("pipeline", 2, (TOKENS, MASK))):
        torch.testing.assert_close(result, train("auto", 1), atol=1e-6, rtol=0)
