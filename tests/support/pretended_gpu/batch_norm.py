"""The five kernels of ``SyncBatchNorm``, which torch has for CUDA only."""

import torch


def _others(x):
    return [axis for axis in range(x.dim()) if axis != 1]


def _along_channels(vector, x):
    return vector.view(1, -1, *[1] * (x.dim() - 2))


def stats(x, eps):
    variance, mean = torch.var_mean(x.float(), _others(x), correction=0)
    return mean, (variance + eps).rsqrt()


def gather_stats_with_counts(x, means, invstds, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    shares = (counts / total).unsqueeze(1)
    mean = (shares * means).sum(0)
    variance = (shares * (invstds.pow(-2) - eps + (means - mean).square())).sum(0)
    if running_mean is not None:
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def elemt(x, weight, bias, mean, invstd, eps):
    scale = invstd if weight is None else invstd * weight
    result = (x - _along_channels(mean, x)) * _along_channels(scale, x)
    return (result if bias is None else result + _along_channels(bias, x)).to(x.dtype)


def backward_reduce(upstream, x, mean, invstd, weight, *_):
    total = upstream.float().sum(_others(x))
    centered = (upstream * (x - _along_channels(mean, x))).sum(_others(x))
    return total, centered, centered * invstd, total.clone()


def backward_elemt(upstream, x, mean, invstd, weight, total, centered, counts):
    count = counts.sum()
    slope = _along_channels(invstd.square() * centered / count, x)
    residual = upstream - _along_channels(total / count, x) - (x - _along_channels(mean, x)) * slope
    return (residual * _along_channels(invstd if weight is None else invstd * weight, x)).to(x.dtype)


def install():
    for kernel in (stats, gather_stats_with_counts, elemt, backward_reduce, backward_elemt):
        torch.library.impl(f"aten::batch_norm_{kernel.__name__}", "PrivateUse1", kernel)
