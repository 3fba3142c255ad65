"""The rules of the tree: which folders there are, that imports point down, and who may know Lightning and private names."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import lightning_dopt
from lightning_dopt.comm import hosting, plain
from tests.support.code_lines import lines_of_code

PACKAGE = Path(lightning_dopt.__file__).parent
FOLDERS = """
callbacks checkpoints cli combine comm comparison compress contrib corrections data engine export files flat lightning loops lowrank
optim outer plans pretrained privacy processes sites strategies sync topology
migrations _utils
"""
LAYERS = """
_deferred errors _utils/checks _utils/docstrings _utils/names _utils/patch _utils/part _utils/identity
checkpoints/format _utils/random
_utils/tensors _utils/probe _utils/later _utils/memory _utils files tools
comm topology sync flat compress optim outer sync/apply combine sync/transport
sync/ladder sync/short_rounds corrections sync/checks sync/two_levels plan sync/elastic_checks plans
engine engine/simulate engine/forecast sites privacy/audit lowrank pretrained
lightning data
checkpoints processes strategies/base strategies/replica
strategies/gossip strategies/compression strategies/local_updates strategies/slow_link strategies/link strategies/lockstep
strategies/machine strategies/restarts
families export strategies/__init__ loops
privacy contrib callbacks comparison/spread cli/report_page comparison recipes migrations cli hosted short_names __init__
"""
ORDER = LAYERS.split()
SHORT_NAMES = (
    "asynchronous bilevel binary elastic experts federated forecast inference messages pipeline sharded zeroth_order"
)
EXTENSIONS = {
    "hosted runs": """hosted sites strategies/machine strategies/hosted strategies/restarts comm/relayed checkpoints/foreign
        processes/launcher processes/hosted_nodes processes/pauses""",
    "split models": "strategies/pipeline strategies/sharded strategies/sequence_parallel strategies/local_learning",
    "tools": "cli comparison export engine/forecast pretrained callbacks tools recipes",
    "other research": "strategies/asynchronous strategies/elastic strategies/bilevel strategies/zeroth_order privacy contrib",
    "other loops": "loops",
    "migrations": "migrations",
    "lists of names": f"__init__ strategies/__init__ {SHORT_NAMES}",
}
"""All else is the core: gossip, compression, local updates and low rank on fixed ranks."""
CEILING = 130_000
"""The most lines of code in the packages and the recipes together; docstrings and comments are free."""
CORE_CALLBACKS = {("callbacks", f"low_rank{part}") for part in ("", "_checks", "_files", "_start")}
_FAMILIES = "asynchronous bilevel elastic hosted local_learning pipeline sequence_parallel sharded zeroth_order"
FAMILIES = _FAMILIES.split()
BETWEEN_FAMILIES = {
    ("local_learning", "pipeline"),  # cuts a network as a pipeline does
    ("pipeline", "local_learning"),  # lets its stages learn on their own
    ("hosted", "sharded"),  # a site may shard its replica
}
RUNTIMES = ("runtime", "split", "experts")
EXCEPTIONS = {
    ("sync/checks", "plan"),  # only for annotations
    ("sync/two_levels", "plan"),  # likewise
}
DOORS = {("checkpoints", "format"), ("sites", "stored")}
"""The files through which stored data reach the migrations. They import these only for an earlier format."""
PRIVATE_USERS = Path(__file__).with_name("private_names.txt")
"""The files that use private names of other libraries. Remove lines; for a new use, take a file that is listed."""

Parts = tuple[str, ...]


@cache
def trees() -> dict[Parts, ast.Module]:
    return {
        path.relative_to(PACKAGE).with_suffix("").parts: ast.parse(path.read_text()) for path in PACKAGE.rglob("*.py")
    }


def is_import_module(function: ast.expr) -> bool:
    return "import_module" in (getattr(function, "id", None), getattr(function, "attr", None))


def imported(here: Parts) -> Iterator[Parts]:
    """The paths within the package that a file imports, also by ``import_module`` or where only a type checker would."""
    for node in ast.walk(trees()[here]):
        if isinstance(node, ast.Call) and node.args and is_import_module(node.func):
            top, *parts = str(getattr(node.args[0], "value", "")).split(".")
            if top == "lightning_dopt":
                yield tuple(parts)
        if isinstance(node, ast.ImportFrom):
            named = node.module.split(".") if node.module else []
            top, *parts = ["lightning_dopt", *here[: -node.level], *named] if node.level else named
            for name in node.names if top == "lightning_dopt" else ():
                inner = (*parts, name.name)
                yield inner if inner in trees() or (*inner, "__init__") in trees() else tuple(parts)


@cache
def imports() -> list[tuple[Parts, Parts]]:
    return [(here, there) for here in trees() for there in imported(here)]


def place(parts: Parts) -> str:
    """The entry of :data:`LAYERS` that a path within the package belongs to."""
    if family(parts):
        return "families"
    if "/".join(parts) in SHORT_NAMES.split():
        return "short_names"
    two = "/".join([*parts, "__init__"][:2])
    return two if two in ORDER else (*parts, "__init__")[0]


def family(parts: Parts) -> str | None:
    return parts[1] if parts[:1] == ("strategies",) and parts[1:2] and parts[1] in FAMILIES else None


def is_door(here: Parts, there: Parts) -> bool:
    return here in DOORS and there[:1] == ("migrations",)


def is_runtime(parts: Parts) -> bool:
    return family(parts) is not None and len(parts) > 2 and parts[2] in RUNTIMES


@pytest.mark.slow
@pytest.mark.smoke
def test_the_folders_at_the_top() -> None:
    assert {parts[0] for parts in trees() if len(parts) > 1} - {"recipes"} == set(FOLDERS.split())


@pytest.mark.slow
@pytest.mark.smoke
def test_imports_point_down() -> None:
    assert not [
        (here, there)
        for here, there in imports()
        if ORDER.index(place(there)) > ORDER.index(place(here))
        and (place(here), place(there)) not in EXCEPTIONS
        and not is_door(here, there)
    ]


@pytest.mark.slow
@pytest.mark.smoke
def test_imports_between_families_are_listed() -> None:
    pairs = {(family(here), family(there)) for here, there in imports() if family(here) and family(there)}
    assert {(one, other) for one, other in pairs if one != other} == BETWEEN_FAMILIES


def is_core(parts: Parts) -> bool:
    outside = [tuple(path.split("/")) for paths in EXTENSIONS.values() for path in paths.split()]
    return parts in CORE_CALLBACKS or not any((*parts, "__init__")[: len(path)] == path for path in outside)


@pytest.mark.slow
@pytest.mark.smoke
def test_the_product_stays_below_its_ceiling() -> None:
    folders = [PACKAGE, PACKAGE.with_name("lightning_dopt_command"), PACKAGE.with_name("recipes")]
    files = [file for folder in folders for file in folder.rglob("*.py")]
    assert sum(lines_of_code(file.read_text("utf-8")) for file in files) <= CEILING


def test_explanations_count_for_no_ceiling() -> None:
    explained = '''"""A module."""

# A comment.
LIMIT = 3  # a reason
"""An attribute,
in two lines."""


def text():
    """A function."""
    return """data,
    in two lines"""
'''
    assert lines_of_code(explained) == 4


def test_the_core_imports_no_extension() -> None:
    outside = [(here, there) for here, there in imports() if is_core(here) and not is_core(there)]
    assert not [pair for pair in outside if not is_door(*pair)]
    hosted = re.compile(r"from lightning_dopt_command(\.| import .*)(hosted|overview|relay|slow|store)\b")
    files = [PACKAGE.joinpath(*parts).with_suffix(".py") for parts in trees() if is_core(parts)]
    assert not [file for file in files if hosted.search(file.read_text())]


def test_a_launched_process_refuses_to_unpickle_without_the_code_of_hosted_runs(monkeypatch) -> None:
    monkeypatch.setattr(hosting, "_installed", None)
    packed = plain.pack([1])
    assert plain.unpack(packed) == [1]
    monkeypatch.setenv(hosting.LAUNCHER_FOLDER, "folder")
    with pytest.raises(ValueError, match="dopt host"):
        plain.unpack(packed)


def test_only_lists_of_names_and_commands_import_contrib() -> None:
    users = {here for here, there in imports() if there[:1] == ("contrib",) and here[0] not in ("contrib", "cli")}
    assert users <= {
        ("__init__",),
        ("strategies", "__init__"),
        ("callbacks", "__init__"),
        *((name,) for name in SHORT_NAMES.split()),
    }


def test_no_runtime_imports_lightning_or_a_strategy() -> None:
    found = [(here, there) for here, there in imports() if is_runtime(here)]
    assert {family(here) for here, _ in found} == set(FAMILIES) - {"local_learning", "hosted"}  # the latter has a layer
    wall = ORDER.index("lightning")
    assert not [(here, there) for here, there in found if not is_runtime(there) and ORDER.index(place(there)) >= wall]


@pytest.mark.slow
@pytest.mark.smoke
def test_one_file_knows_where_lightning_comes_from() -> None:
    """Nothing below the strategies needs it: the engine works in a bare torch loop."""
    found = {
        "/".join(parts)
        for parts, tree in trees().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        and "lightning" in {(getattr(node, "module", None) or name.name).split(".")[0] for name in node.names}
    }
    assert found == {"lightning/__init__", "cli/training"}


def test_only_readers_of_stored_data_import_the_migrations() -> None:
    users = {here for here, there in imports() if there[:1] == ("migrations",) and here[0] != "migrations"}
    assert users == DOORS | {("__init__",), ("cli", "names")}  # these two read pickles and saved configurations


def compares_a_release(node: ast.AST) -> bool:
    """Whether a comparison has our format or our version, or the entry of a stored state that names one."""
    if not isinstance(node, ast.Compare):
        return False
    return any(
        getattr(part, "id", None) in ("FORMAT", "RELEASE", "__version__")
        or getattr(part, "attr", None) in ("FORMAT", "release", "is_of_earlier_release")
        or getattr(part, "value", None) in ("format", "first_format")
        for part in ast.walk(node)
    )


@pytest.mark.slow
@pytest.mark.smoke
def test_no_module_that_trains_compares_a_format_or_a_release() -> None:
    found = {parts for parts, tree in trees().items() if any(map(compares_a_release, ast.walk(tree)))}
    assert {parts for parts in found if parts[0] != "migrations"} == DOORS
    recipes = PACKAGE.with_name("recipes").rglob("*.py")
    assert not [file for file in recipes if any(map(compares_a_release, ast.walk(ast.parse(file.read_text("utf-8")))))]


def test_tests_do_not_import_other_test_files() -> None:
    """Shared helpers live in ``tests/support``."""
    root = Path(__file__).parents[1]
    found = []
    for path in [*root.glob("tests/**/*.py"), *root.glob("benchmarks/**/*.py")]:
        for name in re.findall(r"^\s*(?:from|import) tests\b.*[. ](test_\w+)", path.read_text(), re.MULTILINE):
            if name != path.stem:  # a script in a test may import the file that it stands in
                found.append((path.name, name))
    assert not found


def private_users() -> set[str]:
    """The files that import a private name, or use a private attribute that the package defines nowhere."""
    own = {"_asdict", "_replace", "_fields", "_exit", "_getframe"}  # documented by Python
    for node in (node for tree in trees().values() for node in ast.walk(tree)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            own.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            own.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            own.add(node.attr)

    def is_private(node: ast.AST) -> bool:
        if isinstance(node, ast.ImportFrom) and not node.level and not node.module.startswith("lightning_dopt"):
            return any(re.search(r"\._[^_]", f"{node.module}.{name.name}") for name in node.names)
        return isinstance(node, ast.Attribute) and bool(re.match("_[^_]", node.attr)) and node.attr not in own

    return {"/".join(parts) + ".py" for parts, tree in trees().items() if any(map(is_private, ast.walk(tree)))}


@pytest.mark.slow
@pytest.mark.smoke
def test_no_further_file_uses_private_names_of_other_libraries() -> None:
    assert private_users() == set(PRIVATE_USERS.read_text().split())


def test_the_modules_of_loops_have_no_cycle() -> None:
    graph = {here: set(imported(here)) for here in trees() if here[0] == "loops"}
    order = list(TopologicalSorter(graph).static_order())
    assert order.index(("loops", "saving")) < order.index(("loops", "run")) < order.index(("loops", "site"))
