"""One sequence on several ranks: each computes the blocks of a transformer for its own segment.

```text
before the first block    h_r = segment r of h
in each attention         softmax(Q_r [K_1 ... K_n]^T) [V_1 ... V_n]
after the last block      h = [h_1 ... h_n]
```

A codec has no error feedback here, because the error would belong to other tokens.
"""

from .split import SequenceSplit

__all__ = ["SequenceSplit"]
