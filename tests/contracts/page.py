"""Writes the page "Works as with DDP" of the documentation from the table."""

from __future__ import annotations

from pathlib import Path

from tests.contracts.rows import ROWS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "works_as_with_ddp.md"

HEAD = """# Tested against DDP

Change `strategy="ddp"` to one of this package's, and what your project does keeps working. Each entry below is a test
(`tests/contracts`) that trains on two processes with
`DDPStrategy` and with an exact mean of gradients, compressed gradients, local SGD, DiLoCo and gossip. The number of steps, the
hooks called and the names logged are the same; all ranks end with
one model, down to buffers and teachers; with an exact mean of gradients it is the model that DDP ends with.

Entries with a * do not work with DDP: it fails, or its ranks end with different models. What does not work here is
[refused](refusals.md) before training starts.

| | works |
|---|---|
"""

TAIL = """
## Public projects

Two processes, and the strategy as the only changed line (`make projects` trains them again). Numbers are errors or losses: less
is better.

| project | `ddp` | `compressed_ddp` | `local_sgd` | `gossip` |
|---|---|---|---|---|
| neuralforecast: NHITS forecasts air passengers, error in thousands | 27.0 | 27.2 | 27.0 | 27.0 |
| scvi-tools: SCVI embeds blood cells, ELBO | 1,664 | 1,698 | 1,702 | 1,695 |
| chemprop: a message passing network learns log P, error | 0.78 | 0.72 | 0.72 | 0.72 |

Other seeds change the second line by 300, the same way for all strategies. scvi-tools shares the data between processes only if
the strategy's name contains "ddp" or it is an object,
so give it `dopt.GossipStrategy()`, not `"gossip"`.
"""


def page() -> str:
    """The text of the page."""
    text = HEAD
    for chapter in dict.fromkeys(row.chapter for row in ROWS.values()):
        entries = [row.text + ("" if row.ddp else " *") for row in ROWS.values() if row.chapter == chapter]
        text += f"| {chapter} | {'; '.join(entries)} |\n"
    return text + TAIL


if __name__ == "__main__":
    PAGE.write_text(page())
