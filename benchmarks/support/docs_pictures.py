"""``python -m benchmarks.support.docs_pictures``: draw the pictures of the docs from the results in ``docs/_data/results``."""

from __future__ import annotations

from matplotlib.figure import Figure

from benchmarks import tables

IMAGES = tables.DOCS / "images"
ORANGE, BLUE = "#d9902f", "#1b6ca8"


def heterogeneity() -> Figure:
    """Accuracy of the ranks' own models and of their mean, one row per method, with what a rank has sent."""
    names, local, merged, *_, megabytes = zip(*tables.table("gossip/heterogeneity").rows, strict=True)
    names = [name.strip("`") for name in names]
    local, merged = list(map(float, local)), list(map(float, merged))
    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.add_subplot()
    places = range(len(names))
    axes.hlines(places, local, merged, color="#bbbbbb", zorder=1)
    axes.scatter(local, places, color=ORANGE, label="replicas")
    axes.scatter(merged, places, color=BLUE, label="mean model")
    for place, sent in zip(places, megabytes, strict=True):
        axes.text(0.989, place, sent, va="center", ha="right", fontsize=9, color="#555555")
    axes.set_yticks(places, names)
    axes.invert_yaxis()
    axes.set(xlabel="test accuracy", xlim=(0.933, 0.99))
    axes.set_title("Digits, Dirichlet parts (alpha 0.1), 8 ranks, 600 steps; right: payload per rank", fontsize=11)
    axes.grid(alpha=0.25, axis="x")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(frameon=False, loc="outside lower center", ncols=2)
    return figure


def main() -> None:
    heterogeneity().savefig(IMAGES / "heterogeneity.png", dpi=130)


if __name__ == "__main__":
    main()
