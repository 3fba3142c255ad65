"""Packed examples train as they do alone; and bfloat16 follows the device."""

from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from lightning_dopt.recipes._common import precision
from lightning_dopt.recipes.llm.finetune import packing

from tests.support.recipe_jobs import dopt, job, refusal
from tests.support.tiny_lm import finetune, save_chats, save_model, tokenizer, transformers

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def first_gradient(**data):
    found = []

    def without_dropout(trainer, module):
        module.eval()

    def note(trainer, module, optimizer):
        found.append(torch.cat([p.grad.flatten() for p in module.parameters()]))

    watch = LambdaCallback(on_train_epoch_start=without_dropout, on_before_optimizer_step=note)
    finetune("model", "chats.jsonl", data={"val_fraction": 0.0, **data}, callbacks=[watch])
    (gradient,) = found
    return gradient


@pytest.mark.slow
@pytest.mark.parametrize("by_mask", [False, True])
def test_no_packed_chat_attends_to_another(by_mask, monkeypatch):
    save_model(Path("model"))
    save_chats(Path("chats.jsonl"), range(8))
    if by_mask:  # as with a model that ignores the positions
        monkeypatch.setattr(packing, "_by_positions", lambda model, positions: {})
    alone = first_gradient(batch_size=8)
    torch.testing.assert_close(first_gradient(batch_size=3, packing=True), alone, atol=1e-6, rtol=1e-4)
    monkeypatch.setattr(packing, "separation_for", lambda *_: lambda model, positions: {})
    assert first_gradient(batch_size=3, packing=True).dist(alone) > 1e-3


def test_each_example_is_in_one_nearly_full_row():
    lengths = torch.randint(1, 65, (500,), generator=torch.Generator().manual_seed(0))
    rows = packing.best_fit(lengths.tolist(), 64)
    assert sorted(index for row in rows for index in row) == list(range(500))
    assert max(lengths[row].sum() for row in rows) == 64
    assert lengths.sum() > 0.95 * 64 * len(rows)


@pytest.mark.slow
def test_a_recurrent_model_is_refused():
    config = transformers.MambaConfig(vocab_size=259, hidden_size=16, num_hidden_layers=1)
    transformers.MambaForCausalLM(config).save_pretrained("model")
    tokenizer().save_pretrained("model")
    with pytest.raises(ValueError, match="packed examples would see each other"):
        finetune("model", save_chats(Path("chats.jsonl"), range(8)), data={"packing": True})


@pytest.mark.slow
def test_a_run_does_not_start_packing_halfway(capsys):
    fit = f"fit {job('llm/finetune')} --trainer.max_steps"
    dopt(f"{fit} 1")
    assert "--data.packing False, not True" in refusal(f"{fit} 2 --data.packing true", capsys)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["llm/finetune", "llm/classify"])
def test_bfloat16_is_used_where_the_device_has_it(recipe, monkeypatch):
    fit = f"fit {job(recipe)} --trainer.max_steps 1"

    def uses_bfloat16(options):
        types = set()
        with torch.nn.modules.module.register_module_forward_hook(
            lambda _, __, out: types.add(getattr(out, "dtype", 0))
        ):
            dopt(f"{fit} {options}")
        assert types
        return torch.bfloat16 in types

    assert not uses_bfloat16("--name cpu")
    monkeypatch.setattr(precision, "supports_bfloat16", lambda device: True)
    assert uses_bfloat16("--name new")
    assert not uses_bfloat16("--trainer.precision 32-true")
    assert not uses_bfloat16("--trainer.max_steps 2")  # continues the previous run
