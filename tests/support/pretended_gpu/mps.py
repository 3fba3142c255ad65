"""The rules of Apple's MPS for the pretended GPU: no float64 or collectives, and only torch's functions and kernels."""

import re
import threading
from functools import cache
from pathlib import Path

import torch
import torchgen
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lightning_dopt.engine import side_stream
from tests.support.pretended_gpu import FAR
from tests.support.pretended_gpu.signatures import take_signatures


@cache
def _table():
    """Return the entry of each operation in torch's list of kernels, without comments."""
    text = (Path(torchgen.__file__).parent / "packaged/ATen/native/native_functions.yaml").read_text(encoding="utf-8")
    return {entry[: entry.index("(")]: entry for entry in re.sub(r"#.*", "", text).split("\n- func: ")[1:]}


@cache
def _has_kernel(name):
    entry = _table().get(name, "")
    devices = " ".join(re.findall(r"^    ([\w, ]+): ", entry, re.MULTILINE))
    if "MPS" in devices.replace(",", " ").split() or "Composite" in devices:
        return True
    delegate = re.search(r"structured_delegate: (\S+)", entry)
    return _has_kernel(delegate[1]) if delegate else not devices


class _Rules(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        tensors = [each for each in tree_leaves((args, kwargs, result)) if getattr(each, "device", None) == FAR]
        if any(getattr(each, "dtype", None) == torch.float64 for each in tensors):
            raise TypeError(f"{operation}: MPS has no float64")
        if tensors and (operation.namespace == "c10d" or not _has_kernel(operation.name().partition("::")[2])):
            raise NotImplementedError(f"{operation} has no kernel for MPS")
        return result


def follow_rules():
    """Change the device for the rest of this process, in this thread and all later ones."""
    for name in ("Stream", "stream", "current_stream"):
        if not hasattr(torch.mps, name):
            delattr(torch.far, name)
    take_signatures(torch.far, torch.mps)
    # The package knows MPS by its name, which the mock cannot have.
    if not side_stream.has_streams(torch.device("mps")):
        side_stream.WITHOUT_STREAMS += (FAR.type,)
    run = threading.Thread.run

    def run_with_rules(thread):
        with _Rules():
            run(thread)

    threading.Thread.run = run_with_rules
    _Rules().__enter__()
