"""A checkpoint is matched with a plan by data: equal plans are accepted, and unequal ones refused, whatever their text."""

import pickle

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt._utils.identity import difference, identity, parsed
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.sync.schedules import When
from lightning_dopt.topology import FromFile
from tests.releases import states


def resumed(first, second, **options):
    """A run of the second plan from a state of the first, and the uninterrupted one."""
    whole = states.simulation(first).run(4)
    run = states.load(states.simulation(second, **options), states.save(whole))
    return states.weights(run.run(4)), states.weights(whole.run(4))


def gradients(**options):
    return dopt.Plan([dopt.Sync(what="gradients", codec=dopt.ErrorFeedback(dopt.Int8()), **options)])


@pytest.mark.slow
def test_a_transport_is_the_same_whether_it_is_named_or_chosen():
    assert torch.equal(*resumed(gradients(), gradients(transport="two_phase")))
    assert torch.equal(*resumed(gradients(transport="two_phase"), gradients()))
    with pytest.raises(ValueError, match="had the transport 'two_phase', this run has 'all_gather'"):
        resumed(gradients(), gradients(transport="all_gather"))


def test_a_run_keeps_its_transport_behind_another_link():
    with pytest.warns(UserWarning, match="continues as it began, with the transport 'all_gather'"):
        assert torch.equal(*resumed(gradients(transport="all_gather"), gradients(), link=dopt.Link(0.001)))


def test_a_present_state_is_refused_under_another_codec():
    bare = dopt.Plan([dopt.Sync(dopt.Every(2), codec=dopt.Int8(), transport="all_gather")])
    with pytest.raises(ValueError, match=r"another plan \(syncs\[0\]\.codec was Int8, and is ErrorFeedback\);"):
        resumed(bare, dopt.Plan([dopt.Sync(dopt.Every(2), codec=dopt.Int8())]))


@pytest.mark.slow
def test_a_file_counts_by_its_content(tmp_path):
    def plan(name, rows):
        (tmp_path / name).write_text(rows)
        return plans.gossip(FromFile(str(tmp_path / name)))

    ring, star = "0 1 0 1\n1 0 1 0\n0 1 0 1\n1 0 1 0", "0 1 1 1\n1 0 0 0\n1 0 0 0\n1 0 0 0"
    assert torch.equal(*resumed(plan("a.txt", ring), plan("b.txt", ring)))
    with pytest.raises(ValueError, match="another plan"):
        resumed(plan("a.txt", ring), plan("a.txt", star))


def test_functions_of_one_name_count_by_the_optimizer_that_they_make():
    def plan(kind):
        return dopt.Plan([dopt.Sync(dopt.Every(2), outer=lambda anchors: kind(anchors, lr=0.1))])

    assert torch.equal(*resumed(plan(torch.optim.Adam), plan(torch.optim.Adam)))
    with pytest.raises(ValueError, match="had the outer optimizer 'Adam', this run has 'Adagrad'"):
        resumed(plan(torch.optim.Adam), plan(torch.optim.Adagrad))


class Listed(When):
    def __init__(self, steps, rule=None):
        self.steps, self.rule = steps, rule

    def due(self, step):
        return step in self.steps


def test_arguments_of_a_custom_component():
    def plan(steps):
        return dopt.Plan([dopt.Sync(Listed(steps, rule=lambda: None))])  # its text has a memory address

    assert torch.equal(*resumed(plan([2, 6]), plan((2, 6))))
    long = torch.arange(2000)  # its text leaves out the middle
    with pytest.raises(ValueError, match=r"syncs\[0\]\.when\.steps differs"):
        resumed(plan(long), plan(long.index_fill(0, torch.tensor(1000), 0)))


def test_an_argument_that_a_file_lacks_means_its_default():
    stored = {"class": "Every", "arguments": {"n": 4}}
    assert difference(stored, dopt.Every(4), "when") is None
    assert difference(stored, dopt.Every(4, 1), "when") == "when.offset"


def test_text_and_data_describe_every_method_alike():
    made = [plans.diloco(codec="int8"), plans.desloc(), plans.dgc(), plans.masha(), plans.noloco(), plans.fedadam()]
    for plan in made:
        for other in made:
            assert (difference(identity(plan), other, "plan") is None) == (plan is other)
            assert (difference(parsed(repr(plan)), other, "plan") is None) == (plan is other)


def test_a_newer_format_is_refused():
    engine = states.simulation(plans.diloco(2)).engines[0]
    with pytest.raises(ValueError, match=f"has format {FORMAT + 1}, .* update it"):
        engine.load_state_dict(engine.state_dict() | {"format": FORMAT + 1})
    newer = pickle.dumps(dopt.Ring(), 0).replace(f"I{FORMAT}\n".encode(), f"I{FORMAT + 1}\n".encode())
    with pytest.raises(ValueError, match="the pickled Ring has format"):
        pickle.loads(newer)
