"""Graphs and weights of ranks as pandas, R, networkx, spreadsheets and people write them."""

import json
import re

import numpy as np
import pytest
import torch

from lightning_dopt import cli
from lightning_dopt.cli.weights import weights
from lightning_dopt.topology import Chain, FromFile, FromMatrix, Ring
from tests.support.saved import SAVED, write

RING = "0,1,0,1\n1,0,1,0\n0,1,0,1\n1,0,1,0\n"
EDGES = "0 1\n1 2\n2 3\n3 0\n"
RINGS = {
    "bom.CSV": SAVED["byte order mark"](RING),
    "a.tsv.gz": SAVED["gzip"](RING.replace(",", "\t")),
    "excel.csv": SAVED["utf-16"]("sep=;\nRing of 4 ranks;;;\n;;;\n" + RING.replace(",", ";").replace("1", "1,0")),
    "commas.txt": RING.replace(",", ", ").strip(),
    "loops.csv": "1,1,0,1\n1,1,1,0\n0,1,1,1\n1,0,1,1\n",
    "true.csv": RING.replace("1", "TRUE").replace("0", "FALSE"),
    "pandas.csv": ",0,1,2,3\n0,0,1,0,1\n1,1,0,1,0\n2,0,1,0,1\n3,1,0,1,0\n",
    "pandas.tsv": "\t0\t1\t2\t3\n0\t0\t1\t0\t1\n1\t1\t0\t1\t0\n2\t0\t1\t0\t1\n3\t1\t0\t1\t0\n",
    "header_only.csv": "0,1,2,3\n" + RING,
    "index_only.csv": "0,0,1,0,1\n1,1,0,1,0\n2,0,1,0,1\n3,1,0,1,0\n",
    "other_order.csv": "rank,0,1,3,2\n0,0,1,1,0\n1,1,0,0,1\n3,1,0,0,1\n2,0,1,1,0\n",
    "names.csv": ",b,a,c,d\na,1,0,0,1\nb,0,1,1,0\nc,1,0,0,1\nd,0,1,1,0\n",
    "r.csv": '"","V1","V2","V3","V4"\n"1",0,1,0,1\n"2",1,0,1,0\n"3",0,1,0,1\n"4",1,0,1,0\n',
    "thirds.txt": "1/3 1/3 0 1/3\n1/3 1/3 1/3 0\n0 1/3 1/3 1/3\n1/3 0 1/3 1/3\n",
    "edges.txt": EDGES,
    "both_ways.txt": EDGES + "1 0\n2 1\n3 2\n0 3  # the last\n",
    "from_one.csv": "from,to\n1,2\n2,3\n3,4\n4,1\n",
    "networkx.edgelist": EDGES.replace("\n", " {}\n"),
    "pandas_edges.csv": ",source,target,weight\n0,0,1,1.0\n1,1,2,1.0\n2,2,3,1.0\n3,3,0,1.0\n",
    "notes.csv": "```\nversion,3,\nsource,target,note\n0,1,ok\n1,2,ok\n2,3,slow\n3,0,ok\n```\n",
    "edges.json": "[[0, 1], [1, 2], [2, 3], [3, 0]]",
    "node_link.json": json.dumps({"edges": [{"source": k, "target": (k + 1) % 4} for k in range(4)]}),
}


@pytest.mark.parametrize("name", RINGS)
def test_a_ring_however_it_is_written(name, tmp_path):
    ring = FromFile(str(write(tmp_path / name, RINGS[name])))
    torch.testing.assert_close(ring.matrix(4), Ring().matrix(4), rtol=0, atol=1e-15)


@pytest.mark.parametrize(
    "text", ["0,125;0,875\n0,5;0,5\n", "0,125 0,875\n0,5 0,5", '"0,125","0,875"\n"0,5","0,5"', "0,1\n.125,.875\n.5,.5"]
)
def test_decimal_commas(text, tmp_path):
    assert FromFile(str(write(tmp_path / "w.csv", text))).topology == FromMatrix([[0.125, 0.875], [0.5, 0.5]])


def test_edges_that_are_square(tmp_path):
    assert torch.equal(FromFile(str(write(tmp_path / "a.txt", "0 1\n1 2\n"))).matrix(3), Chain().matrix(3))


def test_rounded_thirds(tmp_path):
    np.savetxt(tmp_path / "a.csv", Ring().matrix(4).numpy(), "%.3f", ",")
    with pytest.warns(UserWarning, match="0.333 read as 1/3"):
        torch.testing.assert_close(FromFile(str(tmp_path / "a.csv")).matrix(4), Ring().matrix(4), rtol=0, atol=1e-15)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (RING[:-4], "line 4 has 2 numbers, line 1 has 4"),
        (RING[:-8], "has 3 rows of 4 numbers"),
        ("0,1,,1\n" + RING[8:], "line 1: a cell is empty"),
        ("O 1\n" + EDGES[4:], "line 1: 'O' is no number"),
        ("source,target\n,1\n1,2\n2,3\n3,0\n", "line 2: a cell is empty"),
        ("source,target\nabout 0,1\n1,2\n2,3\n3,0\n", "line 2: 'about 0' is no number"),
        ("#REF!,1\n1,2\n2,3\n3,0\n", "line 1: '#REF!' is no number"),
        ("0-1\n" + EDGES[4:], "line 1: '0-1' is no number"),
        ("0 1 1\n1 2 5\n2 3 1\n3 0 1\n", "all weigh the same, unlike in line 2"),
        ("0 1\n1 99999999999\n", "no edge of rank 2"),
        ("1 4\n0 2\n1 3\n2 4\n0 3\n", "may be edges, or the neighbors of each rank"),
    ],
)
def test_what_is_doubtful_is_refused(text, said, tmp_path):
    with pytest.raises(ValueError, match=rf"^FromFile\(path='.*a.txt'\): .*{re.escape(said)}.*\Z"):
        FromFile(str(write(tmp_path / "a.txt", text)))


def dopt(capsys, *words):
    cli.main(["topology", *map(str, words)])
    return capsys.readouterr().out.splitlines()


def test_the_command_takes_a_file(tmp_path, capsys):
    ring = dopt(capsys, "ring", "-n", 4, "--lambda", "1,2,3,4")
    for name in ("pandas.csv", "edges.txt"):
        assert dopt(capsys, write(tmp_path / name, RINGS[name]), "--lambda", "1,2,3,4")[1:] == ring[1:]


@pytest.mark.slow
def test_a_list_that_is_longer_than_a_file_name(capsys):
    listed = dopt(capsys, "ring", "-n", 52, "--lambda", ",".join(["1000"] * 52))
    assert listed == dopt(capsys, "ring", "-n", 52, "--lambda", "uniform")


@pytest.mark.parametrize(
    "content",
    [
        "\ufeff1000\r\n2000\r\n3000\r\n9000\r\n",
        "Samples of 4 sites\n\ncount\n1000\n2000\n3000\n9000",
        "1,000\n2,000\n3,000\n9,000\n",
        '"1,000"\n"2,000"\n"3,000"\n"9,000"\n',
        "1000;2000;3000;9000",
        "a,b,c,d\n1000,2000,3000,9000\n",
        "0,1,2,3\n1000,2000,3000,9000\n",
        "0\n1000\n2000\n3000\n9000\n",
        ",0\n0,1000\n1,2000\n2,3000\n3,9000\n",
        "rank,samples\n3,9000\n0,1000\n1,2000\n2,3000\n",
        "site,samples\nNew York,1000\nRome,2000\nOslo,3000\nBern,9000\n",
        "samples,site\n1000,Rome\n2000,Oslo\n3000,Bern\n9000,Riga\n",
        "site 1,1000\nsite 2,2000\nsite 3,3000\nsite 4,9000\n",
    ],
)
def test_counts_however_they_are_written(content, tmp_path):
    assert weights(Ring(), 4, str(write(tmp_path / "a.txt", content))) == [1000, 2000, 3000, 9000]


@pytest.mark.parametrize("content", ["0,1\n0,2\n0,3\n0,4\n", "0,1;0,2;0,3;0,4", "10%\n20%\n30%\n40%\n"])
def test_shares_however_they_are_written(content, tmp_path):
    assert weights(Ring(), 4, str(write(tmp_path / "a.txt", content))) == [0.1, 0.2, 0.3, 0.4]


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("1,200\n3,400\n", "has 2 lines for 4 ranks, if 1,200 is one number"),
        ("1,200\n2,400\n3,100\n4,500\n", "may be one number, or a rank and its weight"),
        ("rome 0,5\noslo 0,25\nbern 0,125\nriga 0,125\n", "commas may follow names, or stand within numbers"),
        ("1.000\n2.000\n500\n3.000\n", "the point in 1.000 may be decimal"),
        ("1\n2\nthree\n4\n", "line 3: 'three' is no number"),
    ],
)
def test_doubtful_weights_are_refused(content, said, tmp_path):
    with pytest.raises(ValueError, match=re.escape(said)):
        weights(Ring(), 4, str(write(tmp_path / "a.txt", content)))
