"""Folders of ``dopt compare`` from 0.4.0, 0.5.0, 0.7.0 and later releases."""

from lightning_dopt import cli
from tests.releases.archives import FROZEN, contents

RELEASES = ("0.4.0", "0.5.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0")
FILES = {release: FROZEN / release / "compare.zip" for release in RELEASES}
COMMAND = (
    "compare --model tests.support.compared.Net --data tests.support.compared.Data --trainer.devices 2 "
    "--steps 6 --bytes 1kB --method ddp diloco sync_every=2 codec=int8 --lr 0.05 0.2 --seeds 2"
)


def run(folder):
    cli.run([*COMMAND.split(), "-o", str(folder)])


def files(folder):
    """The figure and the page are left out: they are large, and the package never reads them."""
    run(folder)
    return contents(folder, "runs/*", "*.csv")
