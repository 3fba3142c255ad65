"""ExFlow, ISO, AI Flow, T3 and FSMoE compute what one process does; the clocks have closed forms."""

from __future__ import annotations

import pytest
import torch

from lightning_dopt.comm import Link, SimulatedWorld, lockstep
from recipes.papers.llm import exflow, fsmoe, t3


@pytest.fixture
def mixture():
    pytest.importorskip("transformers", "5")
    model = exflow.mixture(layers=3, width=16).eval()
    for weight in model.parameters():
        torch.nn.init.normal_(weight, std=0.7)  # so that the context and every expert decide the next token
    return model


def decoded(model, prompts, new, placement, stay):
    worlds = SimulatedWorld.create(4)
    texts = lockstep([exflow.generate(model, prompts, new, placement, world, stay) for world in worlds])
    return texts, sum(world.ledger.entry(exflow.TOKENS).bytes for world in worlds)


@pytest.mark.slow
@pytest.mark.parametrize("stay", [False, True])
def test_exflow_generates_the_tokens_of_one_process_and_sends_one_row_for_each_crossing(mixture, stay):
    prompts, placement = torch.randint(256, (3, 3)), torch.stack([torch.randperm(8) // 2 for _ in range(3)])
    texts, sent = decoded(mixture, prompts, 4, placement, stay)
    expected = mixture.generate(prompts, attention_mask=torch.ones_like(prompts), max_new_tokens=4, do_sample=False)
    assert all(torch.equal(text, expected) for text in texts)
    with torch.no_grad(), exflow.record_routes(mixture) as routes:
        mixture(expected[:, :-1])
    ranks, home = placement.gather(1, routes.choices[..., 0]), torch.arange(3).repeat_interleave(6)[None]
    if stay:
        assert sent == (ranks != torch.cat([home, ranks[:-1]])).sum() * 4 * (16 + 3)
    else:
        assert sent == (ranks != home).sum() * 4 * (16 + 3 + 16 + 1)
    mixture.config.num_experts_per_tok = 2
    with pytest.raises(ValueError, match="stays with one expert"):
        decoded(mixture, prompts, 1, placement, stay)


@pytest.mark.slow
def test_only_a_single_exchange_shares_the_context():
    pytest.importorskip("transformers", "5")
    rows = exflow.compare(0, steps=1, ranks=2, length=2)
    # A row has its index, and keys and values of two heads of eight numbers.
    assert [row["bytes of context"] for row in rows] == [0, 0, 4 * (1 + 2 * 2 * 8), 4 * (1 + 2 * 2 * 8)]


@pytest.mark.slow
def test_the_recipe_of_prefill_gets_the_logits_of_the_whole_model():
    pytest.importorskip("transformers", "5")
    pytest.importorskip("greenlet")
    from recipes.papers.llm import prefill

    assert [row["largest error"] for row in prefill.compare(0, 8, (1, 2))] == pytest.approx([0, 0], abs=1e-5)


@pytest.mark.pretrained
@pytest.mark.slow
def test_a_model_accepts_all_of_its_own_drafts():
    pytest.importorskip("transformers")
    from recipes.papers.llm import drafts

    (row,) = drafts.compare(0, large="distilbert/distilgpt2", tokens=10)
    assert (row["tokens"], row["round trips"]) == (10, 2)


@pytest.mark.parametrize("tiles", [1, 3])
def test_t3s_tiles_give_the_output_and_gradients_of_the_whole_mlp(tiles):
    x, up, down = (torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in ((7, 4), (4, 6), (6, 4)))
    output, gradient = (x @ up).relu() @ down, torch.randn(7, 4, dtype=torch.float64)
    expected = torch.autograd.grad(output, (x, up, down), gradient)
    parts = zip(SimulatedWorld.create(2), up.detach().chunk(2, 1), down.detach().chunk(2), strict=True)
    layers, x = [t3.SplitMLP(*part, tiles, t3.Device()) for part in parts], x.detach()
    outputs, hidden = zip(*lockstep([layer.forward(x) for layer in layers]), strict=True)
    found = lockstep([layer.backward(x, own, gradient) for layer, own in zip(layers, hidden, strict=True)])
    of_x, of_up, of_down = zip(*found, strict=True)
    torch.testing.assert_close((outputs[1], of_x[1], torch.cat(of_up, 1), torch.cat(of_down)), (output, *expected))


@pytest.mark.parametrize("mbit", [1.0, 1000.0])
@pytest.mark.parametrize("tiles", [1, 4])
def test_t3s_clock_is_that_of_a_pipeline_of_two_stages(mbit, tiles):
    link, device = Link(mbit), t3.Device(flops=1e8, launch=0.0, triggered=True)
    product, total = 2 * 64 * 8 * 16 / device.flops, link.all_reduce(2 * 64 * 8, 2)
    pipeline = max(product, total) + min(product, total) / tiles
    expected = product + pipeline, product + max(pipeline, 3 * product)
    assert t3.seconds(2, link, device, tiles, 64, 8) == pytest.approx(expected)


def stack():
    shapes = ((4, 4), (2, 3, 4, 5), (2, 3, 5, 4))
    layers = [fsmoe.Layer(*(torch.randn(shape, dtype=torch.float64) for shape in shapes)) for _ in range(3)]
    return layers, torch.randn(2, 3, 2, 6, 4, dtype=torch.float64)


@pytest.mark.parametrize(("overlap", "gradients"), [(False, "when ready"), (True, "at the end"), (True, "in gaps")])
def test_fsmoes_schedule_gives_the_output_and_gradients_of_autograd(overlap, gradients):
    layers, x = stack()
    # The experts leave gaps for some of a layer's gradients, so these are summed in pieces.
    schedule = fsmoe.Schedule(layers, Link(1.0), Link(20.0), 1.5e6, overlap, gradients)
    output, gradient = schedule.forward(x, 2), torch.randn_like(x)
    of_x, found = schedule.backward(gradient, 4)
    leaves = [tensor.requires_grad_() for layer in layers for tensor in vars(layer).values()]
    y = x.requires_grad_()
    for layer in layers:
        y = y @ layer.dense
        y = y + torch.einsum("ngetsh,eshw->ngetw", torch.einsum("ngetw,eswh->ngetsh", y, layer.up).relu(), layer.down)
    torch.testing.assert_close(output, y)
    expected = torch.autograd.grad(y, [x, *leaves], gradient)
    torch.testing.assert_close((of_x, *(tensor for layer in found for tensor in vars(layer).values())), expected)


def test_fsmoes_clock_adds_up_without_chunks_and_pieces_delay_no_token():
    (layers, x), between, within = stack(), Link(1.0), Link(2.0)

    def times(chunks, overlap, gradients):
        schedule = fsmoe.Schedule(layers, between, within, 1e6, overlap, gradients)
        output, forward = schedule.forward(x, chunks), schedule.now
        schedule.backward(output, chunks)
        return forward, schedule.now, schedule.device.free

    products = (2 * 12 * 4 * 4 + 2 * 2 * 36 * 4 * 5) / 1e6
    messages = 2 * between.exchange(6 * 4 * 8) + 2 * within.all_gather(12 * 4 * 8, 3)
    step = 3 * (3 * products + 2 * messages + between.all_reduce(16 * 8, 2))
    assert times(1, False, "at the end")[:2] == pytest.approx((3 * (products + messages), step))
    one_link, late, filled = times(3, False, "at the end"), times(3, True, "at the end"), times(3, True, "in gaps")
    assert filled[1] < late[1] < one_link[1] < step
    assert filled[2] == pytest.approx(late[2])
