"""The README's commands on a device, with tiny models that are made here.

``python -m benchmarks.gpu.commands`` is ``dopt`` with the mock GPU.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.gpu.part import Row
from benchmarks.gpu.ranks import MOCK
from benchmarks.gpu.tasks import write_pictures
from benchmarks.stopwatch import machines
from lightning_dopt_command.dispatch import main
from tests.support.ports import free_port

_DOPT = [sys.executable, "-m", "lightning_dopt_command"]
_INVITATION = "dopt_run/invitation"
_TEMPLATE = (
    "{% for turn in messages %}{{ turn.role }}: {{ turn.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def _fit(device: str) -> list[str]:
    dopt = [sys.executable, "-m", __name__] if device == MOCK else _DOPT
    return [*dopt, "fit", f"--trainer.accelerator={device}", "--trainer.devices=1"]


def _run(command: list[str], folder: Path, deadline: float) -> None:
    with machines.started(command, folder) as process:
        process.wait(deadline)


@contextmanager
def hosting(command: list[str], home: Path, deadline: float) -> Iterator[machines.Process]:
    """Host a run for two machines on loopback. The block begins once the invitation is there."""
    options = ["--bind", "127.0.0.1", "--port", str(free_port()), "--machines", "2"]
    with machines.started([*_DOPT, "host", *options, "--", *command], home) as host:
        while not (home / _INVITATION).exists() and host.popen.poll() is None and time.monotonic() < deadline:
            time.sleep(0.1)
        yield host


def joining(command: list[str], away: Path, home: Path) -> AbstractContextManager[machines.Process]:
    """Join the run that is hosted in the folder ``home``."""
    return machines.started([*_DOPT, "join", str(home / _INVITATION), "--", *command], away)


def _write_chat_model(folder: Path) -> None:
    import transformers
    from tokenizers import ByteLevelBPETokenizer

    library: Any = transformers
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([], special_tokens=["<end>"], show_progress=False)
    wrapped = library.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", chat_template=_TEMPLATE)
    wrapped.save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = library.LlamaConfig(vocab_size=len(wrapped), bos_token_id=0, eos_token_id=0, **sizes)
    library.AutoModelForCausalLM.from_config(config).save_pretrained(folder)


def hosted_fine_tune(device: str, seconds: float) -> Row:
    """Host and join a fine-tune with LoRA, and export its merged model."""
    from safetensors.torch import load_file

    deadline = time.monotonic() + seconds
    with tempfile.TemporaryDirectory() as name:
        base, home, away = (Path(name, folder) for folder in ("base", "home", "away"))
        _write_chat_model(base)
        for folder in (home, away):
            folder.mkdir()
            _run([*_DOPT, "recipes", "copy", "llm/finetune"], folder, deadline)
        fit = [*_fit(device), "-c", "finetune.yaml", "--model.lora=8", "--data.path=chats.jsonl"]
        fit += [f"--model.name={base}", "--trainer.max_steps=24"]
        with hosting(fit, home, deadline) as host, joining(fit, away, home) as guest:
            host.wait(deadline)
            guest.wait(deadline)
        _run([*_DOPT, "export", "dopt_run", "my_model", "--merge"], home, deadline)
        before, after = (load_file(folder / "model.safetensors") for folder in (base, home / "my_model"))
    assert after.keys() == before.keys(), "the export has other weights than its base"
    moved = max(float((after[key] - weight).norm() / weight.norm()) for key, weight in before.items())
    assert 0 < moved < 1, f"the export differs from its base by {moved:.2g} of a weight"
    return {}


def vision_fine_tune(device: str, seconds: float) -> Row:
    """Train ``vision/finetune`` as one machine."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_pictures(folder / "photos")
        options = ["--model.pretrained=false", "--model.image_size=32", "--data.batch_size=8", "--trainer.max_epochs=2"]
        _run(
            [*_fit(device), "-c", "vision/finetune", "--data.path=photos", *options], folder, time.monotonic() + seconds
        )
        assert any(folder.rglob("*.ckpt")), "no checkpoint was saved"
    return {}


if __name__ == "__main__":
    importlib.import_module("tests.support.pretended_gpu")
    main()
