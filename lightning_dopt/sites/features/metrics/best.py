"""Chooses one best checkpoint for all machines, and carries its tensors to those that lack them."""

from __future__ import annotations

import json
from typing import Any, TypedDict

from lightning_dopt.sites import snapshots, trees
from lightning_dopt.sites.features.metrics.roster import Roster
from lightning_dopt_command.store.log import at, step_of, to_json

SCORES, CLAIMS, BEST = "metrics/scores", "metrics/claims", "metrics/best"


class Candidate(TypedDict):
    """The best checkpoint of one callback on one machine."""

    machine: int
    path: str
    score: float
    cost: float
    """The score, with the sign by which less is better."""
    datasets: int
    """The number of datasets that the score covers. Scores on fewer are not comparable, and lose."""
    hashes: dict[str, str]
    """The hashes of its tensors by name; empty if they cannot be read."""


class Claim(TypedDict):
    """A machine's checkpoints at the end of the run."""

    step: int
    candidates: dict[str, Candidate | None]
    """By callback."""
    hashes: dict[str, str]
    """The hashes of the tensors in its module, which it need not download; empty if it cannot receive a checkpoint."""


class Choice(TypedDict):
    """The best checkpoint of the run."""

    best: Candidate
    is_wanted: bool
    """Whether one of the present machines lacks it."""
    names: list[str]
    """The tensors that a module may lack."""


def quality(candidate: Candidate) -> tuple[int, float]:
    """Return a key by which better checkpoints sort first."""
    return -candidate["datasets"], candidate["cost"]


def is_same(own: Candidate | None, best: Candidate) -> bool:
    """Return whether two checkpoints hold the same weights. Without hashes, the score has to tell."""
    if own is None:
        return False
    if own["hashes"] and best["hashes"]:
        return own["hashes"] == best["hashes"]
    return quality(own) == quality(best)


class BestExchange:
    """The agreement on the best checkpoints, for one machine.

    Args:
        roster: The machines of the run.
    """

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        self.client = roster.client
        self.claims: dict[int, Claim] = {}
        """The claims of the machines that end together."""
        self._step = 0

    async def withdraw(self) -> None:
        """Delete the claim of an earlier start, since the run continues."""
        await self.client.delete([f"{CLAIMS}/{self.roster.number}"])

    async def publish(self, candidates: dict[str, Candidate | None]) -> None:
        """Store this machine's scores, so that the others can name it if it is gone at the end."""
        await self.client.write(f"{SCORES}/{self.roster.number}", to_json(candidates))

    async def better_of_absent(self, callback: str, best: Candidate | None) -> Candidate | None:
        """Return a checkpoint of a machine without a claim that has a better score than ``best``, on the same data."""
        data = {machine: profile.data for machine, profile in self.roster.profiles.items()}
        for machine, candidates in (await self._read_all(SCORES)).items():
            other = candidates.get(callback)
            if not other or machine in (self.roster.number, *self.claims):
                continue
            has_same_data = other["datasets"] > 1 or data.get(machine) == data.get(self.roster.number)
            if best is None or (
                has_same_data and other["datasets"] == best["datasets"] and other["cost"] < best["cost"]
            ):
                return other
        return None

    async def claim(self, own: Claim) -> None:
        """Store this machine's claim, and wait for those of all living machines."""

        async def missing() -> set[int]:
            return self.roster.others - set(map(int, await self.roster.names(CLAIMS)))

        self._step = own["step"]
        await self.client.write(f"{CLAIMS}/{self.roster.number}", to_json(own))
        await self.roster.wait_for("the best score", missing)
        claims = await self._read_all(CLAIMS)
        self.claims = {machine: claim for machine, claim in claims.items() if claim["step"] == self._step}

    async def choose(self, callback: str) -> Choice | None:
        """Return the choice that all machines get; ``None`` if none has a checkpoint."""
        claims = [claim for claim in self.claims.values() if callback in claim["candidates"]]
        candidates = list(filter(None, (claim["candidates"][callback] for claim in claims)))
        path = at(BEST, self._step, callback, "chosen")
        if not candidates:
            return json.loads(await self.client.read(path) or b"null")
        best = min(candidates, key=lambda one: (quality(one), not one["hashes"], one["machine"]))
        claims = [claim for claim in claims if claim["hashes"]]
        names = [name for name, value in best["hashes"].items() if any(c["hashes"].get(name) != value for c in claims)]
        is_wanted = not all(is_same(claim["candidates"][callback], best) for claim in claims)
        choice = Choice(best=best, is_wanted=is_wanted, names=sorted(names))
        return json.loads(await self.client.decide(path, to_json(choice)))

    async def send(self, callback: str, content: Any) -> None:
        """Upload the content of the chosen checkpoint, and delete those of the run's earlier ends."""
        folder = at(BEST, self._step, callback)
        await self.client.delete(
            [f"{BEST}/{name}" for name in await self.roster.names(BEST) if step_of(name) != self._step]
        )
        blob = snapshots.Blob.of(trees.stream(content), self.client.warn)
        await snapshots.write_blobs(self.client, f"{folder}/index", f"{folder}/parts", [blob])

    async def receive(self, callback: str, choice: Choice) -> Any:
        """Download the content of the chosen checkpoint; ``None`` if its machine has gone without sending it."""
        folder = at(BEST, self._step, callback)

        async def missing() -> set[int]:
            if "index" in await self.roster.names(folder):
                return set()
            return {choice["best"]["machine"]}

        await self.roster.wait_for("the best checkpoint", missing)
        if await missing():
            return None
        async with snapshots.downloaded(self.client, f"{folder}/index") as (file,):
            assert file is not None
            return trees.read(file)

    async def _read_all(self, folder: str) -> dict[int, Any]:
        found = {}
        for name in await self.roster.names(folder):
            content = await self.client.read(f"{folder}/{name}")
            if content is not None:
                found[int(name)] = json.loads(content)
        return found
