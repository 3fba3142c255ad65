"""Generated spellings of names, and generated plans through configuration files."""

import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st
from jsonargparse import ArgumentParser

from lightning_dopt import Either, Every, Int8, Sign, Sync, TopK, plans
from lightning_dopt._utils import names as _names
from lightning_dopt._utils.checks import find
from lightning_dopt._utils.part import Part
from lightning_dopt.cli.names import spelled_out
from lightning_dopt.compress import Codec, Compose, Phases
from lightning_dopt.compress import registry as codecs
from lightning_dopt.sync.schedules import When
from lightning_dopt.topology import Topology
from lightning_dopt.topology import registry as topologies
from lightning_dopt_command.errors import BadInputError
from tests.support import generated_plans
from tests.support.properties import examples

KINDS = {"codec": Codec, "topology": Topology}
KNOWN = [
    *(("codec", name, cls) for name, cls in codecs.classes().items()),
    *(("topology", name, cls) for name, cls in topologies.classes().items()),
]


@st.composite
def spellings(draw, name):
    words = [draw(st.sampled_from([str.lower, str.upper, str.capitalize]))(word) for word in name.split("_")]
    return draw(st.sampled_from(["_", "-", ""])).join(words)


@pytest.mark.slow
@examples(100)
@given(known=st.sampled_from(KNOWN), data=st.data())
def test_every_spelling_names_the_same_class(known, data):
    option, name, cls = known
    spelled = data.draw(spellings(name))
    assert find(spelled, _names.known(KINDS[option])) is cls
    assert spelled_out(option, spelled) == f"{cls.__module__}.{cls.__name__}"


def test_no_two_names_have_a_common_spelling():
    for known in (codecs.classes(), topologies.classes(), plans.published()):
        assert all(find(name, known) is made for name, made in known.items())


@pytest.mark.slow
@examples(60)
@given(option=st.sampled_from(list(KINDS)), name=st.text(max_size=12))
@example(option="codec", name="NONE")
@example(option="topology", name="none")
def test_any_other_text_is_refused_in_one_line(option, name):
    if find(name, _names.known(KINDS[option])) is not None:
        return
    with pytest.raises(ValueError, match=rf"^Sync\({option}=[^\n]*$"):
        Sync(**{option: name})
    if name.lower() == "none":  # a command line has no other way to say None
        assert spelled_out(option, name) == ("lightning_dopt.compress.dense.Identity" if option == "codec" else None)
        return
    try:
        assert spelled_out(option, name) == name  # left to jsonargparse, as a class path
    except BadInputError as error:
        assert "\n" not in str(error)  # noqa: PT017


def written(value, form):
    """A component as a user writes it in a file, with short names in one of three forms."""
    if isinstance(value, (list, tuple)):
        return [written(entry, form) for entry in value]
    if not isinstance(value, Part):
        return value
    name = type(value).__name__
    arguments = {option: written(entry, form) for option, entry in value.arguments().items()}
    return [{"name": name, **arguments}, {name: arguments}, {"class_path": name, "init_args": arguments}][form]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@examples(20)
@example(sync=Sync(codec=Compose(TopK(0.5), Int8())), form=0)
@example(sync=Sync(Either(Every(2), Every(3)), codec=Phases([Int8(), Sign()], [3])), form=1)
@given(sync=generated_plans.syncs, form=st.integers(0, 2))
def test_components_come_back_from_yaml(sync, form):
    for option, kind in (("codec", Codec), ("when", When), ("topology", Topology)):
        component = getattr(sync, option)
        parser = ArgumentParser(exit_on_error=False)
        parser.add_argument(f"--{option}", type=kind)
        text = yaml.safe_dump({option: spelled_out(option, yaml.safe_load(yaml.safe_dump(written(component, form))))})
        parsed = parser.parse_string(text)
        for config in (parsed, parser.parse_string(parser.dump(parsed))):
            assert parser.instantiate(config)[option] == component
