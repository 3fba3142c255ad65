"""The loss without the model's logits equals that of ``transformers``, and so do its first and second derivatives."""

from __future__ import annotations

import pytest
import torch
from lightning_dopt.recipes.llm.finetune import loss
from torch.utils._python_dispatch import TorchDispatchMode

from tests.support.tiny_lm import finetune, save_chats, save_model, transformers
from tests.support.trainer_tools import on_ranks

VOCABULARY = 101
SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
MODELS = {
    "Llama": {"tie_word_embeddings": True},
    "Phi": {},  # its head has a bias
    "Gemma2": {"final_logit_softcapping": 0.5, "head_dim": 4, "num_key_value_heads": 2},
    "Granite": {"logits_scaling": 0.125},
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss, "_ROWS", 4)
    monkeypatch.setattr(loss, "_ELEMENTS", 1)


def case(kind: str):
    torch.manual_seed(0)
    config = getattr(transformers, f"{kind}Config")(
        vocab_size=VOCABULARY, initializer_range=0.3, **SIZES, **MODELS[kind]
    )
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")
    inputs, targets = torch.randint(VOCABULARY, (2, 3, 9))
    targets[:, :2] = targets[1, 5:] = loss.IGNORED
    return model, inputs, targets


def plain(model, inputs, targets):
    return torch.nn.functional.cross_entropy(
        model(inputs).logits.float().flatten(0, 1), targets.flatten(), reduction="sum"
    )


class Logits(TorchDispatchMode):
    """Finds the most positions whose logits exist at once."""

    most = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.shape[-1:] == (VOCABULARY,) and not function.is_view:
            self.most = max(self.most, result.numel() // VOCABULARY)
        return result


@pytest.mark.parametrize("kind", MODELS)
def test_loss_and_gradients_from_chunks(kind: str) -> None:
    model, inputs, targets = case(kind)
    expected, lean = plain(model, inputs, targets), loss.LeanLoss()
    for _ in range(2):  # the first call also probes the model
        with Logits() as logits:
            found = lean(model, inputs, targets)[0]
            gradients = torch.autograd.grad(found / 3, list(model.parameters()))
        assert logits.most == 4
        torch.testing.assert_close(found, expected)
        wanted = torch.autograd.grad(expected / 3, list(model.parameters()), retain_graph=True)
        torch.testing.assert_close(gradients, wanted, rtol=1e-4, atol=1e-5)
    with torch.no_grad():
        torch.testing.assert_close(lean(model, inputs, targets)[0], expected)
        assert lean(model, inputs, torch.full_like(targets, loss.IGNORED))[0] == 0


def test_a_second_backward_pass_and_second_derivatives() -> None:
    model, inputs, targets = case("Llama")
    weights, found = list(model.parameters()), []
    for value in (loss.LeanLoss()(model, inputs, targets)[0], plain(model, inputs, targets)):
        twice = [torch.autograd.grad(2 * value, weights, retain_graph=True) for _ in range(2)]
        first = torch.autograd.grad(value, weights, create_graph=True)
        found.append((twice, torch.autograd.grad(sum(each.square().sum() for each in first), weights)))
    torch.testing.assert_close(*found, rtol=1e-3, atol=1e-2)


def test_under_autocast() -> None:
    model, inputs, targets = case("Phi")
    with torch.autocast("cpu", torch.bfloat16):
        values = loss.LeanLoss()(model, inputs, targets)[0], plain(model, inputs, targets)
    torch.testing.assert_close(*values)
    found, wanted = (torch.cat([g.flatten() for g in torch.autograd.grad(v, list(model.parameters()))]) for v in values)
    assert (found - wanted).norm() < 0.02 * wanted.norm()


@pytest.mark.parametrize("change", [lambda x: x.clamp(max=1.0), lambda x: x + torch.arange(VOCABULARY)])
def test_other_changes_of_the_logits_are_kept(change) -> None:
    model, inputs, targets = case("Llama")
    model.register_forward_hook(lambda _, args, output: type(output)(logits=change(output.logits)))
    torch.testing.assert_close(loss.LeanLoss()(model, inputs, targets)[0], plain(model, inputs, targets))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_sharded_ranks_train_with_chunks_as_with_whole_logits(tmp_path) -> None:
    pytest.importorskip("torch", "2.6")
    name, chats = save_model(tmp_path / "llama"), save_chats(tmp_path / "chats.jsonl", range(18))

    def job(rank):
        found = []
        for strategy in ("sharded", "ddp"):
            module = finetune(name, chats, strategy, 2, max_steps=2)
            found.append((module._loss._shape, float(module.trainer.callback_metrics["val/loss"])))
            loss._is_plain = lambda head: False
        return [(shape is not None, value) for shape, value in found]

    (lean, value), (other, expected) = on_ranks(job)[0]
    assert (lean, other, value) == (True, False, pytest.approx(expected, rel=1e-4))
