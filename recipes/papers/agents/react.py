"""``dopt recipes run agents/react``: Gradientsys' loop of thought, actions and observations, by a language model.

After Song et al., "Gradientsys: A Multi-Agent LLM Scheduler with ReAct Orchestration", arXiv 2507.06520, reconstructed. In each
turn the model writes a thought and one or several actions. The scheduler runs them at once on tools that ``mcp`` serves, and their
results or errors are the next observation. The model learns the form from three examples in its prompt. Questions about prime
numbers stand in for the paper's tasks. Its turns follow each other, so their number is the latency. Needs the extra ``agents``.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from itertools import count, islice
from math import isqrt
from typing import Any

import torch
from mcp import Client
from mcp.server import MCPServer

from lightning_dopt.errors import RefusalError

from ..experiment import Row, command
from .scheduler import Call, Event, schedule

Writer = Callable[[str], str]
"""Continues a text up to the end of its line."""
TURNS = 6


def prime(n: int) -> int:
    """the n-th prime number"""
    found = (k for k in count(2) if all(k % d for d in range(2, isqrt(k) + 1)))
    return next(islice(found, _within(n, 10**4) - 1, None))


def divisors(n: int) -> int:
    """the number of divisors of n"""
    return sum(1 if d * d == n else 2 for d in range(1, isqrt(_within(n, 10**12)) + 1) if n % d == 0)


def add(a: int, b: int) -> int:
    """the sum of a and b"""
    return a + b


def _within(n: int, largest: int) -> int:
    if not 1 <= n <= largest:  # a model may ask for anything
        raise RefusalError(f"n must be between 1 and {largest}")
    return n


TOOLS: dict[str, tuple[Callable[..., int], str]] = {
    "prime": (prime, "n"),
    "divisors": (divisors, "n"),
    "add": (add, "ab"),
}
"""With the names of their arguments."""
QUESTIONS = {
    "What is the sum of prime number 120 and prime number 450?": 659 + 3181,
    "What is the sum of prime number 1000 and prime number 77?": 7919 + 389,
    "How many divisors do 5040 and 997 have together?": 60 + 2,
    "What is prime number 2024?": 17599,
    "How many divisors does 720720 have?": 240,
    "What is the sum of prime number 300 and the number of divisors of 360?": 1987 + 24,
}
"""With their right answers. The last two need calls that no example has in this order."""
EXAMPLES = {
    "What is the sum of prime number 10 and prime number 25?": [
        [("prime number 10", "prime[10]", 29), ("prime number 25", "prime[25]", 97)],
        [("the sum of 29 and 97", "add[29, 97]", 126)],
    ],
    "What is prime number 40?": [[("prime number 40", "prime[40]", 173)]],
    "How many divisors do 12 and 49 have together?": [
        [("the divisors of 12", "divisors[12]", 6), ("the divisors of 49", "divisors[49]", 3)],
        [("the sum of 6 and 3", "add[6, 3]", 9)],
    ],
}
"""The turns of each example, with what each action is for, and its result."""


def examples(parallel: bool) -> str:
    """Return the examples, with independent actions in one turn, or each in its own."""
    text = ""
    for question, turns in EXAMPLES.items():
        text += f"Question: {question}\n"
        for turn in turns if parallel else [[action] for actions in turns for action in actions]:
            needs, actions, results = zip(*turn, strict=True)
            text += f"Thought: I need {' and '.join(needs)}.\nAction: {'; '.join(actions)}\n"
            text += f"Observation: {'; '.join(map(str, results))}\n"
        text += f"Thought: The answer is {turns[-1][-1][-1]}.\nAction: finish[{turns[-1][-1][-1]}]\n\n"
    return text


class ReAct:
    """The planner of one question for :func:`~lightning_dopt.recipes.papers.agents.scheduler.schedule`.

    Attributes:
        text: The question, and all thoughts, actions and observations.
        answer: ``None`` until the model finishes, which it may fail to do within :data:`TURNS`.
        turns: Number of turns of the model so far.
    """

    def __init__(self, write: Writer, question: str, parallel: bool) -> None:
        self.write, self.parallel = write, parallel
        self.text = f"Question: {question}\n"
        self.answer: str | None = None
        self.turns = 0
        self._calls: list[Call] = []

    def __call__(self, tools: Mapping[str, str], history: Sequence[Event]) -> list[Call]:
        """Note the last results in the order of their actions, and ask for the next turn."""
        if self._calls:
            results = {id(event.call): event.text for event in history}
            self.text += f"Observation: {'; '.join(results[id(call)] for call in self._calls)}\n"
        menu = "".join(f"{name} gives {description}.\n" for name, description in tools.items())
        prompt = f"Answer with these tools.\n{menu}\n{examples(self.parallel)}"
        while self.turns < TURNS:
            self.turns += 1
            self.text += f"Thought:{self.write(f'{prompt}{self.text}Thought:')}\n"
            line = self.write(f"{prompt}{self.text}Action:")
            self.text += f"Action:{line}\n"
            actions = re.findall(r"(\w+)\[([^]]*)\]", line)[: None if self.parallel else 1]
            if actions and actions[0][0] == "finish":
                self.answer = actions[0][1].strip()
                break
            self._calls = [_call(*action) for action in actions if action[0] != "finish"]
            if self._calls:
                return self._calls
            self.text += "Observation: an action has the form tool[arguments]\n"
        return []


def _call(tool: str, arguments: str) -> Call:
    """An unknown tool, or too few or too many arguments, become an error that the model observes."""
    values, names = [value.strip() for value in arguments.split(",")], TOOLS[tool][1] if tool in TOOLS else ""
    return Call(tool, dict(zip(names, values, strict=True)) if len(names) == len(values) else {})


def solve(planner: ReAct) -> list[Event]:
    """Run a planner to its end, and return the scheduler's events."""
    server = MCPServer("tools", log_level="CRITICAL")
    for name, (tool, _) in TOOLS.items():
        server.add_tool(tool, name, meta={"capacity": 2})

    async def events() -> list[Event]:
        async with Client(server) as client:
            return [event async for event in schedule(client, planner, retries=0, plans=TURNS)]

    return asyncio.run(events())


class Lines:
    """A causal language model as a :data:`Writer`. It computes only what differs from its last text.

    Args:
        name: On the Hugging Face Hub, or a folder.
        tokens: The largest length of a line.
    """

    def __init__(self, name: str, tokens: int = 32) -> None:
        import transformers

        library: Any = transformers
        self.tokenizer = library.AutoTokenizer.from_pretrained(name)
        self.model = library.AutoModelForCausalLM.from_pretrained(name).float().eval()
        self.tokens = tokens
        self._cache = library.DynamicCache()
        self._read: list[int] = []

    @torch.no_grad()
    def __call__(self, text: str) -> str:
        """Return the greedy continuation."""
        tokens = self.tokenizer(text).input_ids
        shared = 0
        while shared < min(len(self._read), len(tokens) - 1) and tokens[shared] == self._read[shared]:
            shared += 1
        if shared < len(self._read):
            self._cache.crop(shared - len(self._read))
        self._read, unread, line = tokens[:shared], tokens[shared:], ""
        for _ in range(self.tokens):
            logits = self.model(torch.tensor([unread]), past_key_values=self._cache, logits_to_keep=1).logits
            self._read += unread
            unread = [int(logits[0, -1].argmax())]
            line = self.tokenizer.decode([*self._read[len(tokens) :], *unread], skip_special_tokens=True)
            if "\n" in line or unread == [self.tokenizer.eos_token_id]:
                break
        return line.partition("\n")[0]


def measure(write: Writer) -> list[Row]:
    """Answer all questions without tools, and with one or several actions in a turn."""
    right = f"right of {len(QUESTIONS)}"
    shots = "".join(f"Question: {question}\nAnswer: {turns[-1][-1][-1]}\n\n" for question, turns in EXAMPLES.items())
    alone = sum(write(f"{shots}Question: {q}\nAnswer:").strip() == str(answer) for q, answer in QUESTIONS.items())
    rows: list[Row] = [{"actions in a turn": "no tools", right: alone, "turns of the model": len(QUESTIONS)}]
    for name, parallel in {"one": False, "several": True}.items():
        planners = {question: ReAct(write, question, parallel) for question in QUESTIONS}
        kinds = [event.kind for planner in planners.values() for event in solve(planner)]
        rows.append(
            {
                "actions in a turn": name,
                right: sum(planner.answer == str(QUESTIONS[question]) for question, planner in planners.items()),
                "turns of the model": sum(planner.turns for planner in planners.values()),
                "calls of tools": kinds.count("start"),
                "failed calls": kinds.count("failure"),
            }
        )
    return rows


def compare(seed: int, model: str = "HuggingFaceTB/SmolLM2-135M-Instruct") -> list[Row]:
    """Answer six questions.

    Args:
        seed: Unused: nothing is random.
        model: A causal language model.
    """
    return measure(Lines(model))


if __name__ == "__main__":
    command(compare, seeds=1)
