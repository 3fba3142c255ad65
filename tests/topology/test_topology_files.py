"""Files with a matrix, and the other layouts of a graph, which are refused."""

import json

import numpy as np
import pytest
import torch

from lightning_dopt import cli
from lightning_dopt.topology import FromFile, Ring
from tests.support.saved import SAVED, write

RING = "0,1,0,1\n1,0,1,0\n0,1,0,1\n1,0,1,0\n"
EDGES = "0 1\n1 2\n2 3\n3 0\n"
RINGS = {
    "bom.CSV": SAVED["byte order mark"](RING),
    "a.tsv.gz": SAVED["gzip"](RING.replace(",", "\t")),
    "windows.csv": SAVED["utf-16"]("# a ring\n" + RING.replace(",", ", ")),
    "loops.csv": "1,1,0,1\n1,1,1,0\n0,1,1,1\n1,0,1,1\n",
}
OTHERS = {
    "semicolons.csv": RING.replace(",", ";"),
    "pandas.csv": ",0,1,2,3\n0,0,1,0,1\n1,1,0,1,0\n2,0,1,0,1\n3,1,0,1,0\n",
    "header_only.csv": "0,1,2,3\n" + RING,
    "index_only.csv": "0,0,1,0,1\n1,1,0,1,0\n2,0,1,0,1\n3,1,0,1,0\n",
    "decimal_commas.txt": "0,125 0,875\n0,5 0,5",
    "gap.csv": "0,1,,1\n" + RING[8:],
    "edges.txt": EDGES,
    "networkx.edgelist": EDGES.replace("\n", " {}\n"),
    "node_link.json": json.dumps({"edges": [{"source": k, "target": (k + 1) % 4} for k in range(4)]}),
    "deep.json": "[" * 10**5,
}


@pytest.mark.parametrize("name", RINGS)
def test_a_ring_however_it_is_saved(name, tmp_path):
    ring = FromFile(str(write(tmp_path / name, RINGS[name])))
    torch.testing.assert_close(ring.matrix(4), Ring().matrix(4), rtol=0, atol=1e-15)


@pytest.mark.parametrize("name", OTHERS)
def test_other_layouts_are_refused_with_the_call_that_converts_them(name, tmp_path):
    with pytest.raises(ValueError, match=rf"^FromFile\(path='.*{name}'\): .*numpy.savetxt.*\Z"):
        FromFile(str(write(tmp_path / name, OTHERS[name])))


def test_the_advised_conversion_works(tmp_path):
    networkx = pytest.importorskip("networkx")
    np.savetxt(tmp_path / "a.txt", networkx.to_numpy_array(networkx.cycle_graph(4)))
    assert torch.equal(FromFile(str(tmp_path / "a.txt")).matrix(4), Ring().matrix(4))


@pytest.mark.parametrize("text", ["0 1\n1 2\n", "0 1 1\n1 2 1\n2 0 1\n", ".333 .333 .333\n" * 3])
def test_square_edges_and_rounded_weights_are_no_mixing_matrix(text, tmp_path):
    with pytest.raises(ValueError, match="FromMatrix: "):
        FromFile(str(write(tmp_path / "a.txt", text)))


def dopt(capsys, *words):
    cli.main(["topology", *map(str, words)])
    return capsys.readouterr().out.splitlines()


def test_the_command_takes_a_file(tmp_path, capsys):
    ring = dopt(capsys, "ring", "-n", 4, "--lambda", "1,2,3,4")
    assert dopt(capsys, write(tmp_path / "a.csv", RING), "--lambda", "1,2,3,4")[1:] == ring[1:]
