"""The backend "nccl" of the pretended GPU: gloo with the rules of NCCL.

* It takes tensors of the device only (torch itself refuses others): contiguous ones, of NCCL's types.
* It ignores tags, so that messages are matched by their order.
* Only one thread at a time may use a group.
* A group's first operation is a collective, which connects its ranks; an exchange between some of them would wait for the others.
* A barrier must know its device, and so must each group that the package makes: torch 2.15 takes ``LOCAL_RANK`` for it.
* Where the default group is bound to a device, a new group splits it, which all ranks must do together.

The backend "gloo" takes tensors of the device in the collectives for which torch's ``ProcessGroupGloo.cpp`` has a path for CUDA.
"""

from __future__ import annotations

import itertools
import threading
import time
import warnings
import weakref

import torch
import torch.distributed as dist

from lightning_dopt.comm import groups

TYPES = {getattr(torch, name) for name in "bool uint8 int8 int32 int64 float16 bfloat16 float32 float64".split()}  # noqa: SIM905
OPERATIONS = """
allreduce_ broadcast_ allgather_ _allgather_base_ _reduce_scatter_base_ reduce_scatter_ alltoall_base_ gather_ scatter_ reduce_
send recv_ barrier allgather_into_tensor_coalesced_ reduce_scatter_tensor_coalesced_ allreduce_coalesced_
"""
HOST_ONLY_IN_GLOO = {"send", "recv_", "allgather_into_tensor_coalesced_", "allreduce_coalesced_"}
_library = torch.library.Library("c10d", "IMPL")
_connected = weakref.WeakKeyDictionary()
"""The groups that have run a collective, each with a lock."""
_splits = weakref.WeakKeyDictionary()
"""A counter of the splits of each default group."""


def is_nccl(group):
    return "far:nccl" in dist.get_backend_config(group)


def _check(tensor):
    if tensor.dtype not in TYPES:
        raise TypeError(f"NCCL has no {tensor.dtype}")
    if not (tensor.is_contiguous() or (tensor.dim() == 4 and tensor.is_contiguous(memory_format=torch.channels_last))):
        raise ValueError("Tensors must be contiguous")


def _on_host(operation, device):
    """The kernel of an operation for the device: gloo's, on the same memory."""
    names = [argument.name for argument in operation._schema.arguments]

    def call(*args):
        group = dist.ProcessGroup.unbox(args[names.index("process_group")])
        strict, originals = is_nccl(group), {}

        def alias(value):
            if isinstance(value, list):
                return [alias(v) for v in value]
            if not isinstance(value, torch.Tensor):
                return value
            if value.is_cpu:
                raise RuntimeError(f"{operation}: tensors of the device and of the host in one call")
            if strict:
                _check(value)
            with torch.no_grad():
                made = torch.ops.far.host(value.detach())
            originals[id(made)] = value
            return made

        def back(value):
            if isinstance(value, list | tuple):
                return type(value)(map(back, value))
            return originals.get(id(value), value)

        if operation._opname in HOST_ONLY_IN_GLOO and not strict:
            raise RuntimeError(f"gloo has {operation._opname} for host memory only")
        if strict and "device_ids" in names and not args[names.index("device_ids")] and group.bound_device_id is None:
            raise RuntimeError("NCCL would guess the GPU of this barrier")
        if strict and groups.is_ours(group) and group.bound_device_id is None:
            raise RuntimeError("NCCL would guess the GPU of this group")
        twin = dist.ProcessGroup(dist.HashStore(), group.rank(), group.size())
        twin._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, group._get_backend(device))
        replaced = {"process_group": twin.boxed(), "tag": 0}
        given = [replaced[name] if name in replaced else alias(arg) for name, arg in zip(names, args, strict=False)]
        if strict and operation._opname == "_allgather_base_":
            # NCCL takes an output of any shape, and gloo only rows like its input.
            output = given[0]
            given[:2] = [each.view(-1) for each in given[:2]]
            originals[id(given[0])] = originals[id(output)]

        def run():
            try:
                return back(operation(*given))
            finally:
                originals.clear()  # the recursive functions would keep the tensors until the next garbage collection

        if not strict or "tag" in names:
            return run()
        free = _connected.setdefault(group, threading.Lock())
        if not free.acquire(blocking=False):
            raise RuntimeError("two threads on one communicator")
        try:
            return run()
        finally:
            free.release()

    return call


def _with_mean_of_integers(tensor, op=dist.ReduceOp.SUM, group=None, async_op=False, all_reduce=dist.all_reduce):
    """NCCL has it, gloo does not."""
    if tensor.is_cpu or tensor.is_floating_point() or op != dist.ReduceOp.AVG:
        return all_reduce(tensor, op, group, async_op)
    all_reduce(tensor, group=group)
    tensor.floor_divide_(dist.get_world_size(group))
    return None


def _exchange(operations, start=dist.batch_isend_irecv):
    group = operations[0].group
    if not operations[0].tensor.is_cpu and is_nccl(group) and group.size() > 2 and group not in _connected:
        raise RuntimeError("the first operation of a communicator would wait for all its ranks")
    return start(operations)


def _split(*_):
    """``ncclCommSplit`` returns when all ranks of the parent have called it; here it raises instead of waiting for ever."""
    if not is_nccl(None):
        raise AttributeError("'ProcessGroupGloo' object has no attribute 'perform_nocolor_split'")
    store = dist.distributed_c10d._get_default_store()
    name = f"split/{next(_splits.setdefault(dist.group.WORLD, itertools.count()))}"
    store.add(name, 1)
    end = time.monotonic() + 20.0
    while (came := store.add(name, 0)) < dist.get_world_size():
        if time.monotonic() > end:
            raise RuntimeError(f"ncclCommSplit would wait for ever: {came} of {dist.get_world_size()} ranks call it")
        time.sleep(0.002)


def _create(options, more):
    if options.split_from is not None:
        _split()
    return dist.Backend._plugins["GLOO"].creator_fn(options, more)


def install(device):
    """Make it the default backend of the device."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for name in OPERATIONS.split():
            kernel = _on_host(getattr(torch.ops.c10d, name).default, device)
            _library.impl(name, kernel, "PrivateUse1", allow_override=True)
    for name in ("nccl", "gloo"):
        dist.Backend._ensure_backend_registered(name)
    dist.Backend.backend_capability.update(nccl=["far"], gloo=["cpu", "far"])
    dist.Backend.default_device_backend_map["far"] = "nccl"
    dist.Backend._plugins["NCCL"] = dist.Backend._plugins["GLOO"]._replace(creator_fn=_create)
    dist.ProcessGroupGloo.perform_nocolor_split = _split
    dist.all_reduce, dist.batch_isend_irecv = _with_mean_of_integers, _exchange
