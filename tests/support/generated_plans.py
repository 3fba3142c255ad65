"""Hypothesis strategies for components and plans."""

from __future__ import annotations

import warnings

from hypothesis import reject
from hypothesis import strategies as st

from lightning_dopt import Plan, Sync, compress, outer, topology
from lightning_dopt.sync import apply, schedules, what

shares = st.floats(0.0, 1.0, exclude_min=True, exclude_max=True) | st.sampled_from([1e-5, 1e-7, 0.1 + 0.2])
counts = st.integers(1, 10**6)
patterns = st.sampled_from(
    ["*", "*.weight", "!*bias|*norm*", "a b", "<x>", "<lambda>", "it's", 'a"b', "1e3", "null", "é"]
)


def legal(make, *args, **options):
    """Like ``st.builds``, without the combinations that the package refuses."""

    def build(*values, **named):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                return make(*values, **named)
            except ValueError:
                reject()

    return st.builds(build, *args, **options)


plain = st.one_of(
    legal(compress.Int8, block=st.integers(1, 4096), stochastic=st.booleans()),
    legal(compress.TopK, shares),
    legal(compress.LowRank, st.integers(1, 64)),
    legal(compress.Sign),
    legal(compress.FP8, st.sampled_from(["e4m3", "e5m2"])),
)
compressors = st.one_of(
    plain,
    legal(compress.Compose, legal(compress.TopK, shares), legal(compress.Int8)),
    legal(compress.DenseBelow, plain, size=counts),
    legal(compress.Phases, st.lists(plain, min_size=2, max_size=2), st.lists(counts, min_size=1, max_size=1)),
)
codecs = compressors | legal(compress.ErrorFeedback, compressors, shares) | legal(compress.EF21, compressors)
whens = st.recursive(
    legal(schedules.Every, counts) | legal(schedules.Bernoulli, shares, seed=counts),
    lambda inner: legal(schedules.After, counts, inner) | legal(schedules.Until, counts, inner),
    max_leaves=3,
)
topologies = st.sampled_from(topology.names()).map(topology.by_name)
outers = st.none() | legal(outer.Nesterov, shares, shares) | legal(outer.Adam, shares)
syncs = st.one_of(
    legal(Sync, whens, legal(what.Parameters, patterns), codec=st.none() | codecs, outer=outers),
    legal(Sync, what=legal(what.Gradients, patterns), codec=codecs),
    legal(Sync, whens, topology=topologies),
    legal(Sync, legal(schedules.Every, counts), apply=legal(apply.Delay, st.integers(1, 3), legal(apply.Lerp, shares))),
)
plans = legal(Plan, st.lists(syncs, min_size=1, max_size=2), seed=st.integers(0, 2**31), checksum=st.booleans())
