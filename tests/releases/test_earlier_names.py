"""Programs written against an earlier release: each earlier name works, and its warning names the present one."""

import importlib
import inspect
import io
import re
import runpy
import sys
import warnings
from datetime import timedelta
from unittest import mock

import pytest
import torch
from lightning_dopt._earlier import table
from lightning_dopt._earlier.lookup import resolve

import lightning_dopt as dopt
from lightning_dopt import asynchronous, plans
from lightning_dopt.cli import main
from lightning_dopt.compress import Memory
from lightning_dopt.strategies import ElasticStrategy, ReplicaStrategy
from tests.releases import states

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def end(plan):
    return states.weights(states.simulation(plan).run(4))


@pytest.mark.parametrize(("earlier", "present"), [row for row in table.ALIASES.items() if row[1]])
def test_modules(earlier, present, monkeypatch):
    monkeypatch.delitem(sys.modules, f"lightning_dopt.{earlier}", raising=False)
    if present.endswith("elastic.runtime.world"):
        pytest.importorskip("torchft")
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        module = importlib.import_module(f"lightning_dopt.{earlier}")
    warned = any(str(warning.message).endswith(f"use {table.absolute(present)}") for warning in said)
    assert warned is (earlier not in table.PACKAGES)
    moved = set(module.__all__) - {row.name for row in table.NAMES}
    assert moved or not getattr(resolve(present), "__all__", True)
    assert all(getattr(module, name) is getattr(resolve(present), name) for name in moved)


@pytest.mark.parametrize("row", table.NAMES, ids=lambda row: row.name)
def test_names(row):
    for module in map(resolve, row.modules):
        with pytest.warns(DeprecationWarning, match=f"{row.name} is deprecated; use .") as said:
            assert getattr(module, row.name) is resolve(row.target)
        assert said[-1].filename == __file__


def test_warnings_point_at_the_program(monkeypatch):
    monkeypatch.delitem(sys.modules, "lightning_dopt.stability", raising=False)
    with pytest.warns(DeprecationWarning, match="is deprecated") as said:  # noqa: PT031
        from lightning_dopt.stability import outer_bound  # noqa: F401

        assert dopt.Sync(peers="ring").peers == dopt.Ring()
    assert [warning.filename for warning in said] == [__file__] * 3


def test_present_names_warn_of_nothing(capsys):
    with warnings.catch_warnings():
        warnings.simplefilter("error", DeprecationWarning)
        end(plans.exact_diffusion(dopt.Ring(), 2))
        dopt.DiLoCoStrategy(3, 0.7, 0.9, True, None, None, 2)
        main(["list", "--all"])
        main(["describe", "exact_diffusion"])
    assert not re.search(r"\b(kappa|earlier|HubDesk|local\.\w+)\b", capsys.readouterr().out)


def test_unknown_names_stay_unknown():
    with pytest.raises(AttributeError, match="no attribute 'locale'"):
        _ = dopt.locale
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("lightning_dopt.local.lion")
    for make in (dopt.Sync, dopt.Extra, plans.qg_dsgdm):
        with pytest.raises(TypeError, match="unexpected keyword argument 'per'"):
            make(per=1)
    with pytest.raises(TypeError, match="give only topology"):
        dopt.Sync(peers="ring", topology="ring")


# ---------------------------------------------------------------------- overrides


@pytest.mark.parametrize(("path", "earlier", "present"), table.METHODS)
def test_an_override_under_the_earlier_name_has_the_present_one(path, earlier, present):
    base = resolve(path)
    assert getattr(base, earlier).__wrapped__ is getattr(base, present)
    with pytest.warns(DeprecationWarning, match=f"use the name {present}"):
        custom = type("Custom", (base,), {earlier: lambda self: "mine"})
    assert getattr(custom, present)(None) == "mine"


@pytest.mark.slow
def test_an_override_of_talk_is_called_and_may_call_its_base():
    def halved(self, wire, value, state):
        assert wire.peers is wire.topology
        return 0.5 * (yield from dopt.Mixing.talk(self, wire, value, state))

    class Mixin:
        talk = halved

    class Present(dopt.Mixing):
        def communicate(self, wire, value, state):
            return 0.5 * (yield from super().communicate(wire, value, state))

    with pytest.warns(DeprecationWarning, match="Earlier.talk is deprecated; use the name communicate"):

        class Earlier(dopt.Mixing):
            def talk(self, wire, value, state):
                return 0.5 * (yield from super().talk(wire, value, state))

    kinds = (Present, Earlier, type("Inherits", (Earlier,), {}), type("Mixed", (Mixin, dopt.Mixing), {}), dopt.Mixing)
    present, *earlier, plain = (end(dopt.Plan([dopt.Sync(topology="ring", combine=kind())])) for kind in kinds)
    assert all(torch.equal(weights, present) for weights in earlier)
    assert not torch.equal(plain, present)


def test_overrides_of_speaks_and_localise_are_called():
    class Even(dopt.Complete):
        def speaks(self, n, rank, step):
            return rank % 2 == 0

    class Shifted(dopt.MoniQua):
        def localise(self, decoded, signal):
            return signal + 1

    assert [Even().contributes(4, rank, 0) for rank in range(4)] == [True, False, True, False]
    assert Shifted.unwrap(None, 0, 1) == 2
    assert Memory.unwrap is not Shifted.unwrap


def test_overrides_with_fewer_parameters():
    class Later(asynchronous.OnArrival):
        def delay(self, gathered, alive):
            return super().delay(gathered, alive) + gathered

    class Longer(dopt.ByBytes):
        def length(self, share):
            return super().length(share) + 1

    assert Later().delay(2, 2, 9.0) == Later().delay(2, 2) == 2.0
    assert Longer(8).length(0.1, 3, 0.5) == Longer(8).length(share=0.5) == dopt.ByBytes(8).length(0.1, 3, 0.5) + 1


# ---------------------------------------------------------------------- keywords and positions


@pytest.mark.parametrize(("path", "earlier", "present"), table.KEYWORDS)
def test_keywords_lead_to_a_parameter(path, earlier, present):
    assert present in inspect.signature(resolve(path)).parameters
    with pytest.raises(TypeError, match=f"give only {present}"):
        resolve(path)(**{earlier: 1, present: 1})


def test_an_earlier_keyword_reaches_the_method_of_a_subclass():
    with pytest.warns(DeprecationWarning, match=r"exchanges\(peers=...\) is deprecated; use topology="):
        assert dopt.Repeated(3).exchanges(peers=dopt.Ring(), n=4) == 3


@pytest.mark.parametrize(
    "row", [r for r in table.POSITIONS if r.names[-1] in ("start_method", "timeout")], ids=lambda r: r.function
)
def test_options_of_named_strategies_by_position(row, monkeypatch):
    cls, seen = resolve(row.function), {}
    base = next(base for base in cls.__mro__[1:] if "__init__" in vars(base))
    assert base in (ReplicaStrategy, ElasticStrategy, dopt.BilevelStrategy)
    monkeypatch.setattr(base, "__init__", lambda self, *plan, **options: seen.update(options))
    leading = [p.default for p in list(inspect.signature(cls.__init__).parameters.values())[1 : row.start + 1]]
    with pytest.warns(DeprecationWarning, match=f"by position is deprecated; use {row.names[0]}="):
        cls(*leading, *row.names)
    assert {name: seen[name] for name in row.names} == {name: name for name in row.names}


def test_positions_that_both_releases_use_are_told_by_the_value():
    diloco = (3, 0.7, 0.9, True, None, None)
    assert dopt.DiLoCoStrategy(*diloco, "local").evaluate == "local"
    assert dopt.DiLoCoStrategy(*diloco, 2).plan == plans.diloco(3, within=2)
    pipeline = (None, "1f1b", 4, None, None, None, "auto", "parameters", "model", None, None, None)
    for later in (("last", True, 5), ("auglocal", "last", True, 5)):
        strategy = dopt.PipelineStrategy(*pipeline, *later)
        assert (strategy.outputs, strategy.seed) == ("last", 5)
    sharded = (None, None, 1, 0, None, "free", 0)
    for later in ((False, timedelta(seconds=9)), (None, False, timedelta(seconds=9))):
        strategy = dopt.ShardedStrategy(*sharded, *later)
        assert (strategy._save_distributed_checkpoint, strategy._timeout) == (False, timedelta(seconds=9))
    assert plans.exact_diffusion(None, 4) == plans.exact_diffusion(None, 1.0, 4) == plans.exact_diffusion(sync_every=4)
    assert plans.exact_diffusion(None, 0.5).corrections == [dopt.ExactDiffusion(kappa=0.5)] != [dopt.ExactDiffusion()]


# ---------------------------------------------------------------------- removed things


def test_the_default_of_a_removed_option_is_accepted_without_a_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert plans.extra(kappa=1.0) == plans.extra()
        assert plans.qg_dsgdm(nu=0.999) == plans.qg_dsgdm()
    with pytest.raises(ValueError, match=r"kappa=2"):
        plans.extra(kappa=2)


@pytest.mark.slow
def test_the_simulation_of_dadao_reaches_the_minimum():
    targets = torch.arange(8.0, dtype=torch.float64).view(4, 2)
    with pytest.warns(DeprecationWarning, match="Dadao.of"):
        simulation = asynchronous.Dadao(dopt.Ring(), lambda rank, x: x - targets[rank], torch.zeros(4, 2), 1.0, 1.0)
    torch.testing.assert_close(simulation.run(80).x, targets.mean(0).expand(4, 2), atol=0.03, rtol=0)
    assert simulation.constants == asynchronous.DadaoConstants.of(dopt.Ring(), 4, 1.0, 1.0)
    assert not hasattr(asynchronous.Dadao(1.0, 1.0, 1.0), "x")


def test_removed_functions():
    from lightning_dopt.show import shapes_of

    from lightning_dopt.data import kmeans_routes

    routes = kmeans_routes(torch.tensor([[0.0], [9.0], [0.1], [9.1]]), 2).tolist()
    assert routes in ([0, 1, 0, 1], [1, 0, 1, 0])
    assert shapes_of(torch.nn.BatchNorm1d(3)) == ({"weight": (3,), "bias": (3,)}, 6)


def test_a_sync_still_tells_its_shaping():
    rule = dopt.outer.ScaledNesterov()
    optimizer = rule.build([torch.zeros(2)])
    sync = dopt.Sync(dopt.Every(16), outer=rule, isotropic=True)
    with pytest.warns(DeprecationWarning, match="use Sync.shape"):
        assert sync.shaping(optimizer, "adam") == rule.shaping(optimizer, "adam", 16, False)


# ---------------------------------------------------------------------- moved packages


def test_a_function_goes_before_a_module_of_its_name():
    from lightning_dopt.pipeline.cut import cut

    earlier = importlib.import_module("lightning_dopt.pipeline")
    assert earlier.cut is dopt.pipeline.cut is cut is resolve("strategies.pipeline.runtime:cut")


def test_a_constant_that_is_set_under_an_earlier_path_takes_effect():
    present = resolve("sites.closer")
    with mock.patch("lightning_dopt.strategies.sites.runtime.closer.FEW", 3):
        assert present.FEW == 3
    assert present.FEW == 8


def test_a_folder_that_a_checkout_has_left_hides_nothing(tmp_path, monkeypatch):
    (tmp_path / "planner" / "__pycache__").mkdir(parents=True)
    monkeypatch.setattr(dopt, "__path__", [*dopt.__path__, str(tmp_path)])
    monkeypatch.delitem(sys.modules, "lightning_dopt.planner", raising=False)
    assert importlib.import_module("lightning_dopt.planner").choose is resolve("strategies.planned.planner:choose")


@pytest.mark.skipif(torch.__version__ < "2.6", reason="a class has only its own path")
def test_a_pickle_with_an_earlier_path_loads_with_weights_only(monkeypatch):
    link, file = dopt.pipeline.Direct(dopt.Int8()), io.BytesIO()
    with monkeypatch.context() as patch:
        patch.setattr(type(link), "__module__", "lightning_dopt.pipeline.links")
        torch.save(link, file)
    assert b"lightning_dopt.pipeline.links" in file.getvalue()
    assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == link


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
@pytest.mark.parametrize("name", ["lightning_dopt.recipes.mmd_flow", "recipes.minmax", "recipes.vision.federated"])
def test_python_runs_a_recipe_by_its_earlier_path(name, monkeypatch, capsys):
    importlib.import_module("lightning_dopt.recipes")
    monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module(name, run_name="__main__")
    assert "usage:" in capsys.readouterr().out


@pytest.mark.parametrize("first", ["lightning_dopt.recipes.papers", "lightning_dopt.recipes", "recipes"])
def test_the_class_path_in_a_checkpoint_of_a_moved_recipe_is_imported(first, monkeypatch):
    papers = importlib.import_module("lightning_dopt.recipes.papers")
    monkeypatch.setattr(papers, "bilevel", importlib.import_module(f"{papers.__name__}.bilevel"))
    for name in [name for name in sys.modules if re.search(r"recipes\.(papers\.)?bilevel", name)]:
        monkeypatch.delitem(sys.modules, name)
    importlib.import_module(f"{first}.bilevel")
    present = importlib.import_module("lightning_dopt.recipes.papers.bilevel")
    assert sys.modules["lightning_dopt.recipes.bilevel"] is sys.modules["recipes.bilevel"] is present
    assert sys.modules["lightning_dopt.recipes.bilevel.model"] is present.model
