"""The recipes in words, with scripted agents."""

from __future__ import annotations

import importlib
from collections import Counter

import pytest
import torch

from recipes.papers.agents import g_designer, langcoop, teams
from recipes.papers.agents.language import LanguageModel
from recipes.papers.experiment import command, fit

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words", "last"),
    [("g_designer", ["--steps=1"], "G-Designer"), ("langcoop", [], "mirrored"), ("gradientsys", [], "parallel")],
)
def test_commands_print_their_tables(name, words, last, capsys):
    if name == "gradientsys":
        pytest.importorskip("mcp")
    command(importlib.import_module(f"recipes.papers.agents.{name}").compare, words=["--seeds=1", *words])
    assert last in capsys.readouterr().out.splitlines()[-2]


def test_answers_come_from_the_cache_of_the_same_model(tmp_path, monkeypatch):
    asked, cache = [], tmp_path / "answers.jsonl"
    monkeypatch.setattr(
        LanguageModel, "_generate", lambda self, prompt: asked.append(prompt) or f"{self.name}:\n{prompt}"
    )
    assert LanguageModel("a", cache)("one") == "a:\none"
    cache.write_text(cache.read_text() + '\n["cut sho')
    assert [LanguageModel(name, cache)("one") for name in "abb"] == ["a:\none", "b:\none", "b:\none"]
    assert len(asked) == 2


@pytest.mark.pretrained
@pytest.mark.parametrize("name", ["google/flan-t5-small", "HuggingFaceTB/SmolLM2-135M-Instruct"])
def test_real_models_choose_and_answer(name):
    pytest.importorskip("transformers")
    model, question = LanguageModel(name, None, 10), "The box is red. What color is the box?"
    assert model(question, ["dark blue", "red"]) == model(question, ["red", "dark blue"]) == "red"
    assert "red" in model(question).lower()


# ---------------------------------------------------------------------- G-Designer


def test_drawn_graphs_are_acyclic_and_have_their_probability():
    graphs, likelihood = g_designer.draw(torch.full((4000, 5, 5), -3.0))
    assert not torch.linalg.matrix_power(graphs, 5).any()
    empty = graphs.sum((1, 2)) == 0
    assert float(empty.float().mean()) == pytest.approx(float(likelihood[empty][0].exp()), abs=0.03)
    graphs, likelihood = g_designer.draw(torch.full((1, 5, 5), 20.0))
    assert (graphs.sum(), float(likelihood)) == (10, pytest.approx(0, abs=1e-5))


def test_agents_answer_after_their_senders():
    def speaker(prompt, options=()):
        """Only the teacher knows the plants; the others believe their colleagues."""
        knows = "teacher" in prompt and any(word in prompt for word in teams.WordTeam.PLANTS)
        return "plant" if knows or "say: plant" in prompt else "animal"

    team, graph = teams.WordTeam(speaker, lambda texts: torch.eye(len(texts))), torch.zeros(1, 5, 5)
    assert g_designer.decide(team, graph, torch.tensor([1])).tolist() == [[1, 0]]
    graph[0, 3, 4] = graph[0, 0, 3] = graph[0, 2, 0] = 1
    said, forward = [], team.forward
    team.forward = lambda *inputs: said.append(forward(*inputs)) or said[-1]
    assert g_designer.decide(team, graph, torch.tensor([1])).tolist() == [[0, 1]]
    assert torch.cat(said).tolist() == [1] * 5


@pytest.mark.slow
def test_the_liar_loses_its_edges():
    designer = g_designer.Designer()
    before = designer.figures(designer.split(test=True))
    fit(designer.train(), g_designer.Tasks(), 80)
    after = designer.figures(designer.split(test=True))
    assert after["from_liar"] < 0.1 < 0.5 < before["from_liar"]
    assert after["accuracy"] > before["accuracy"] + 0.1


# ---------------------------------------------------------------------- LangCoop


def test_swapped_messages_raise_collisions():
    none, pixels, text, swapped = langcoop.measure(langcoop.scripted)
    assert [row["collisions of 16"] for row in (none, pixels, text, swapped)] == [8, 0, 0, 16]
    assert 0 < pixels["bytes"] < text["bytes"]


@pytest.mark.slow
def test_a_driver_that_reads_the_lamp_is_right_with_each_message_that_shows_it():
    pytest.importorskip("PIL")
    from recipes.papers.agents import cameras

    class Exact:
        def describe(self, picture):
            return "A road."

        def light(self, message):
            if isinstance(message, str):
                return "red" if "red" in message else "green"
            lamps = [message.resize((256, 256)).getpixel((left + 23, 36)) for left in (24, 186)]
            return "red" if any(red > 2 * green for red, green, _ in lamps) else "green"

    rows = cameras.measure(Exact(), (1, 32))
    assert [row["wrong of 8"] for row in rows] == [4, 0, 0, 4, 0, 0]
    assert rows[2]["bytes"] == len("The traffic light is .") + 4
    assert rows[3]["bytes"] < rows[4]["bytes"] < 32 * 32


# ---------------------------------------------------------------------- Gradientsys


@pytest.fixture
def gradientsys():
    pytest.importorskip("mcp")
    return importlib.import_module("recipes.papers.agents.gradientsys")


@pytest.mark.slow
def test_capacities_hold_and_a_failure_leads_to_a_new_plan(gradientsys):
    tools = gradientsys.Tools()
    timed = gradientsys.run(tools, gradientsys.router(gradientsys.scripted, list(gradientsys.REQUESTS)))
    events = [event for _, event in timed]
    assert tools.peaks == gradientsys.CAPACITIES
    assert {e.call.arguments["request"]: e.text for e in events if e.kind == "result"} == gradientsys.REQUESTS
    assert Counter(e.call.tool for e in events if e.kind == "retry") == {"speller": 1, "search": 3}
    assert [e.text for e in events if e.kind == "plan"][1:] == ["atlas, atlas, atlas"]
    assert sorted({round(time, 6) for time, _ in timed}) == [0, 1, 2, 3, 4, 5, 6, 7]  # events come as they happen


def test_a_planner_that_never_ends_is_stopped(gradientsys):
    seen = []

    def planner(tools, history):
        seen.append([event.kind for event in history])
        return [gradientsys.Call("missing", {})]

    with pytest.raises(BaseException) as error:  # noqa: PT011 (the client wraps it in a group)
        gradientsys.run(gradientsys.Tools(), planner, plans=2)
    assert "plans=2" in repr(error.value)
    assert seen == [[], ["failure"], ["failure"] * 2]


# ---------------------------------------------------------------------- ReAct


@pytest.fixture
def react():
    pytest.importorskip("mcp")
    return importlib.import_module("recipes.papers.agents.react")


def test_the_tools_give_the_answers_and_results_of_the_examples(react):
    primes = [n for n in range(2, 200) if all(n % d for d in range(2, n))]
    assert [react.prime(k + 1) for k in range(len(primes))] == primes
    assert [react.divisors(n) for n in range(1, 50)] == [sum(n % d == 0 for d in range(1, 50)) for n in range(1, 50)]
    p, d = react.prime, react.divisors
    answers = [p(120) + p(450), p(1000) + p(77), d(5040) + d(997), p(2024), d(720720), p(300) + d(360)]
    assert answers == list(react.QUESTIONS.values())


@pytest.mark.parametrize(("parallel", "turns", "at_once"), [(False, 4, 1), (True, 3, 2)])
def test_a_model_that_repeats_an_example_sees_its_observations(react, parallel, turns, at_once):
    example = react.examples(parallel).partition("\n\n")[0] + "\n"
    lines = (line.partition(":")[2] for line in example.splitlines() if line.startswith(("Thought", "Action")))
    planner = react.ReAct(lambda _: next(lines), next(iter(react.EXAMPLES)), parallel)
    kinds = [event.kind for event in react.solve(planner)]
    assert (planner.text, planner.answer, planner.turns) == (example, "126", turns)
    assert kinds[: kinds.index("result")].count("start") == at_once


def test_wrong_actions_are_observed_and_the_turns_end(react):
    planner = react.ReAct(lambda text: " prime[0]; add[1]; sing[2]; add[1, 2]", "?", True)
    kinds = Counter(event.kind for event in react.solve(planner))
    assert (planner.answer, kinds["failure"], kinds["result"]) == (None, 3 * react.TURNS, react.TURNS)
    assert planner.text.count("; 3\n") == react.TURNS
    assert not react.solve(react.ReAct(lambda text: " no action", "?", True))


@pytest.mark.pretrained
def test_lines_from_the_cache_are_those_of_generate(react):
    write = react.Lines("HuggingFaceTB/SmolLM2-135M-Instruct", 4)
    for text in ("One, two, three,", "One, two, three, four,", "One, ten, a hundred,", "Monday, Tuesday,"):
        tokens = write.tokenizer(text, return_tensors="pt")
        new = write.model.generate(**tokens, max_new_tokens=4, do_sample=False)[0, tokens.input_ids.shape[1] :]
        assert write(text) == write.tokenizer.decode(new, skip_special_tokens=True).partition("\n")[0]
