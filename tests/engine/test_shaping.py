"""What a sender does to its changes under an outer optimizer that has no rule for that."""

import torch

from lightning_dopt.outer.inner import inner_kind
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.outer.shaping import Sender, orthogonalize

TARGETS = torch.randn(9, 12, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Muon(torch.optim.SGD):
    """Has only the name, as the many copies of the first implementation have no option of their own."""


def test_a_vocabulary_becomes_its_projection_on_the_level_matrix_and_others_keep_their_norm():
    generator = torch.Generator().manual_seed(0)
    change = 0.2 * torch.randn(30_000, 64, generator=generator) + torch.randn(64, generator=generator).sign()
    changes = {name: change.clone() for name in ("tokens", "other", "masked tokens")}
    orthogonalize(changes, Sender(shapes={"other": torch.Size([64, 30_000])}, masked={"masked tokens"}))
    level = changes["other"] / changes["other"].norm()
    torch.testing.assert_close(changes["tokens"], (change * level).sum() * level, rtol=1e-3, atol=1e-4)
    assert changes["other"].norm() > 0.9 * change.norm() > 2 * changes["tokens"].norm()
    assert torch.equal(changes["masked tokens"], change)


def test_matrices_experts_and_kernels_are_orthogonalized_alike():
    changes = {"matrix": TARGETS.flatten(1).clone(), "experts": TARGETS.clone(), "kernel": TARGETS[..., None].clone()}
    orthogonalize(changes, Sender())
    make_isotropic([level := TARGETS.clone()])
    for change in changes.values():
        torch.testing.assert_close(change.view_as(TARGETS), level)


def test_the_kinds_of_inner_optimizers():
    matrix = [torch.zeros(2, 2, requires_grad=True)]
    sgd, adam = torch.optim.SGD(matrix, 0.1), torch.optim.AdamW(matrix)
    mixed = torch.optim.AdamW([{"params": matrix, "use_muon": True}])
    assert [inner_kind(given) for given in ([], [sgd], [sgd, adam])] == ["sgd"] * 3
    assert [inner_kind([given]) for given in (adam, torch.optim.RMSprop(matrix))] == ["adam"] * 2
    assert [inner_kind(given) for given in ([mixed], [adam, Muon(matrix, 0.1)])] == ["muon"] * 2
