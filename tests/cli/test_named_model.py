"""``dopt simulate`` for a model that is known by its configuration, and for sites."""

import json
import re

import pytest

from lightning_dopt.cli.simulate import simulate
from lightning_dopt_command.errors import BadInputError
from tests.support.repository import ROOT

LLAMA_1B = {
    "model_type": "llama",
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "tie_word_embeddings": True,
}
RUN = "-n 2 --dtype bfloat16 --memory 16G --mbit 100 --step_seconds 0.3 --steps 2000 --validate_every 500"


def figure(text, label):
    return float(re.search(rf"{label} +([\d.]+)", text)[1])


@pytest.mark.slow
def test_a_billion_weights_fit_where_ddp_fits_and_wait_for_under_a_tenth_of_the_run(tmp_path):
    pytest.importorskip("transformers")
    words = [*RUN.split(), "--model_name", str(tmp_path)]
    with pytest.raises(BadInputError, match="not a causal language model"):
        simulate(["slow_link", *words])
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_1B))
    forecast = simulate(["slow_link", *words])
    quoted = re.search(r"^memory of a rank[^`]+", (ROOT / "docs/guides/choose.md").read_text(), re.MULTILINE)[0]
    assert set(quoted.splitlines()) <= set(forecast.splitlines()), forecast
    assert figure(forecast, "\n  DDP") == 12.36
    assert figure(forecast, "with offloading") < 1.1 * 12.36 < 24 < figure(forecast, "without offloading")
    assert "it fits with offload='auto'" in forecast
    assert figure(forecast, "share of the run") < 10
    adapters = simulate(["slow_link", *words, "--lora", "8", "--quantize", "4", "--steps", "8"])
    assert "\n\n5,636,096 parameters" in adapters
    assert 1.1 < figure(adapters, "\n  DDP") < 1.2


@pytest.mark.slow
def test_bytes_inside_a_site_do_not_count():
    def saving(options):
        text = simulate(f"slow_link --sync_every 8 --steps 80 --parameters 1M {options}".split())
        return float(re.search(r"([\d.]+) times fewer bytes", text)[1])

    ring = 2 * 7 / 8  # the gradients that leave a machine under DDP with eight ranks
    assert 0.7 < saving("-n 8 --within 4") / ring / saving("-n 2") <= 1
