"""The streams and events of the pretended GPU, as those of ``torch.cuda``. ``queue.h`` keeps their order and their time."""

from __future__ import annotations

import time

import torch

DEPTH = 2
"""CUDA queues about a thousand kernels, which are two or three steps of a ResNet-18."""


def launch(seconds):
    """Queue so much work on the present stream, and return at once unless the queue is full."""
    ends = torch.ops.far.launch(seconds)
    time.sleep(max(0.0, ends - DEPTH * seconds - time.monotonic()))


class Event:
    def __init__(self, enable_timing=False, **_):
        self._has_time = enable_timing
        self.point = [0.0]

    def record(self, stream=None):
        self.point = torch.ops.far.reach((stream or current_stream()).number)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def synchronize(self):
        torch.ops.far.host_waits(self.point)

    def query(self):
        return time.monotonic() >= self.point[0]

    def elapsed_time(self, later):
        if not (self._has_time and later._has_time and self.query() and later.query()):
            raise RuntimeError("both events must have enable_timing, and be completed")
        return 1000 * (later.point[0] - self.point[0])


class Stream:
    device_index = 0
    device_type = int(torch._C._autograd.DeviceType.PrivateUse1)

    def __init__(self, device=None, priority=0, number=None):
        self.number = self.stream_id = torch.ops.far.new_stream() if number is None else number

    def __eq__(self, other):
        return isinstance(other, Stream) and self.number == other.number

    def __hash__(self):
        return self.number

    def __enter__(self):
        self._context = StreamContext(self)
        self._context.__enter__()
        return self

    def __exit__(self, *_):
        self._context.__exit__()

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        torch.ops.far.stream_waits(self.number, event.point)

    def wait_stream(self, other):
        torch.ops.far.stream_waits(self.number, torch.ops.far.reach(other.number))

    def synchronize(self):
        torch.ops.far.host_waits(torch.ops.far.reach(self.number))


class StreamContext:
    """Each thread has a present stream, and begins with the default one."""

    def __init__(self, stream):
        self._stream = stream

    def __enter__(self):
        self._before = current_stream()
        torch.ops.far.set_stream((self._stream or self._before).number)

    def __exit__(self, *_):
        torch.ops.far.set_stream(self._before.number)


def current_stream(device=None):
    return Stream(number=torch.ops.far.current_stream())


def record_stream(tensor, stream, record=torch.Tensor.record_stream):
    """``Tensor.record_stream``, which takes only torch's own class of streams."""
    record(tensor, torch.Stream(stream_id=stream.stream_id, device_index=0, device_type=Stream.device_type))


def synchronize(device=None):
    torch.ops.far.host_waits(torch.ops.far.reach_all())
