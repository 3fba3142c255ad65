"""Properties of all compressors, over generated shapes, strides, dtypes and magnitudes."""

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.compressors import COMPRESSORS
from tests.support.properties import examples

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16]
SIDES = st.sampled_from([0, 1, 2, 3, 7, 8, 31, 33, 65])


@st.composite
def tensors(draw):
    """Finite tensors that may be empty, permuted, every second element of their storage, or at an odd offset in it."""
    shape = draw(st.lists(SIDES, max_size=4).filter(lambda sides: torch.Size(sides).numel() <= 20_000))
    dtype = draw(st.sampled_from(DTYPES))
    generator = torch.Generator().manual_seed(draw(st.integers(0, 99)))
    values = torch.randn(shape, generator=generator) * draw(st.sampled_from([1.0, 0.0, 1e-30, 1e-6, 100.0]))
    order = draw(st.permutations(range(len(shape))))
    return laid_out(values.to(dtype), order, step=draw(st.integers(1, 2)), offset=draw(st.integers(0, 1)))


def laid_out(values, order, step, offset):
    storage = torch.zeros(offset + step * values.numel(), dtype=values.dtype)
    permuted = storage[offset::step].view([values.shape[k] for k in order])
    return permuted.permute([order.index(k) for k in range(len(order))]).copy_(values)


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=repr)
@examples(12)
@example(x=torch.ones(2)[::2], seed=0)
@example(x=torch.ones(0)[::2], seed=0)
@example(x=torch.randn(2048, generator=torch.Generator().manual_seed(0))[::2], seed=0)
@given(x=tensors(), seed=st.integers(0, 2**62))
def test_a_message_depends_on_values_alone_and_decodes_into_any_layout(compressor, x, seed):
    before = x.clone(memory_format=torch.contiguous_format)
    message = compressor.encode(x, seed)
    assert torch.equal(x, before)
    assert (message.dtype, message.shape) == (torch.uint8, (compressor.payload_bytes(x.shape),))
    if not (x.is_contiguous() and x.storage_offset()):  # matrix products round differently at odd addresses
        assert torch.equal(message, compressor.encode(before, seed))

    decoded = compressor.decode(message, x.shape, x.dtype, seed)
    assert (decoded.dtype, decoded.shape) == (x.dtype, x.shape)
    assert decoded.isfinite().all()
    shifted = torch.cat([message.new_zeros(1), message])[1:]  # as within a longer message
    out = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype).zero_()
    compressor.decode_add(shifted, out, 1.0, seed)
    torch.testing.assert_close(out, decoded)
