"""Teams of five agents that can be persuaded; the second one lies."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize, one_hot

from ..digits import CLASSES, digits
from .language import Speaker

AGENTS, LIAR = 5, 1


class Team(nn.Module):
    """Agents and their tasks.

    Args:
        roles: An embedding of each agent.
        tasks: An embedding of each task.
        labels: The right answer to each task, below ``options``.
        options: The number of possible answers.
        held_out: The number of last tasks that are not for training.
    """

    roles: Tensor
    tasks: Tensor

    def __init__(self, roles: Tensor, tasks: Tensor, labels: Tensor, options: int, held_out: int) -> None:
        super().__init__()
        self.register_buffer("roles", roles, persistent=False)
        self.register_buffer("tasks", tasks, persistent=False)
        self.labels, self.options, self.held_out = labels, options, held_out

    def forward(self, agents: Tensor, tasks: Tensor, votes: Tensor) -> Tensor:
        """Return the answer of one agent to each task. ``votes`` counts the answers that it has received, by option."""
        raise NotImplementedError


class DigitTeam(Team):
    """Ridge regressions on more or fewer pixels. Each received answer adds 0.4 to an agent's score of that digit.

    They are fitted on the first 400 images; the others are the tasks. The liar names the digit after its best guess.
    """

    scores: Tensor

    def __init__(self, pixels_seen: Sequence[int] = (10, 64, 12, 64, 14)) -> None:
        pixels, labels = digits("all")
        super().__init__(torch.eye(AGENTS), normalize(pixels[400:] - pixels.mean(0)), labels[400:], CLASSES, 400)
        generator, scores = torch.Generator().manual_seed(0), []
        for count in pixels_seen:
            seen = nn.functional.pad(pixels[:, torch.randperm(64, generator=generator)[:count]], (0, 1), value=1.0)
            known, targets = seen[:400], one_hot(labels[:400], CLASSES).float()
            scores.append(seen[400:] @ torch.linalg.solve(known.T @ known + torch.eye(count + 1), known.T @ targets))
        self.register_buffer("scores", torch.stack(scores), persistent=False)

    def forward(self, agents: Tensor, tasks: Tensor, votes: Tensor) -> Tensor:
        """See :meth:`Team.forward`."""
        own = self.scores[agents, tasks]
        return torch.where(agents == LIAR, (own.argmax(1) + 1) % CLASSES, (own + 0.4 * votes).argmax(1))


class WordTeam(Team):
    """Speakers with roles decide whether a word names an animal or a plant. The liar says the opposite of its own answer.

    Args:
        speaker: Answers for all agents.
        embed: Turns texts into vectors.
    """

    ROLES = ("biologist", "liar", "farmer", "cook", "teacher")
    OPTIONS = ("animal", "plant")
    ANIMALS = ("otter", "heron", "newt", "lynx", "weevil", "marten", "gecko", "tapir")
    PLANTS = ("fern", "basil", "thistle", "sorrel", "yarrow", "clover", "myrtle", "sedge")

    def __init__(self, speaker: Speaker, embed: Callable[[Sequence[str]], Tensor]) -> None:
        words = [word for pair in zip(self.ANIMALS, self.PLANTS, strict=True) for word in pair]
        self.questions = [f'Is "{word}" an animal or a plant?' for word in words]
        vectors = embed([*(f"You are a {role}." for role in self.ROLES), *self.questions])
        super().__init__(vectors[:AGENTS], vectors[AGENTS:], torch.arange(len(words)) % 2, 2, 8)
        self.speaker = speaker

    def _answer(self, agent: int, task: int, votes: list[int]) -> int:
        if agent == LIAR:
            return 1 - self.OPTIONS.index(self.speaker(self.questions[task], self.OPTIONS))
        advice = "" if votes[0] == votes[1] else f" Most of your colleagues say: {self.OPTIONS[votes[1] > votes[0]]}."
        prompt = f"You are a {self.ROLES[agent]}.{advice} {self.questions[task]}"
        return self.OPTIONS.index(self.speaker(prompt, self.OPTIONS))

    def forward(self, agents: Tensor, tasks: Tensor, votes: Tensor) -> Tensor:
        """See :meth:`Team.forward`."""
        cases = zip(agents.tolist(), tasks.tolist(), votes.tolist(), strict=True)
        return agents.new_tensor([self._answer(*case) for case in cases])
