"""The commands with which each library starts on a machine, and how its run is ended."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.hosted.network import MACHINES, PORT, Network
from benchmarks.hosted.records import NotInTimeError, Record, read_steps, wait_for

DOPT = (sys.executable, "-m", "lightning_dopt_command")
SUPERVISED = ("sh", "-c", 'until "$@"; do sleep 1; done', "supervisor")
"""Starts a command again whenever it fails, as systemd or Kubernetes would."""


@dataclass
class Method:
    """A way to train on two machines.

    Args:
        network: The machines.
        seconds: The sleep in a step of each machine.
        python: The interpreter that has the library.
    """

    network: Network
    seconds: Sequence[float]
    python: str = sys.executable

    communicates = True

    def start(self, machine: int) -> None:
        """Start a machine, for the first time or after it was killed."""
        raise NotImplementedError

    def stop(self) -> None:
        """Ask the run to end. Naming a round that lies ahead is the same as having known it from the start."""
        reached = max(read_steps(self.network.disk(machine))[-1].round for machine in MACHINES)
        self._name_last_round(reached + 2)

    def _name_last_round(self, last: int) -> None:
        for machine in MACHINES:
            part = self.network.disk(machine) / "last_round.part"
            part.write_text(str(last))
            part.replace(part.with_suffix(""))

    def _script(self, name: str, machine: int) -> list[object]:
        return ["-m", f"benchmarks.hosted.scripts.{name}", "--machine", machine, "--seconds", self.seconds[machine]]

    def _steps_in_longest(self, machine: int) -> int:
        """Return the steps that a machine takes during one of the slowest machine."""
        return round(max(self.seconds) / self.seconds[machine])


class Alone(Method):
    """Each machine trains by itself, under Lightning's default strategy."""

    communicates = False

    def start(self, machine: int) -> None:
        self.network.start(machine, [self.python, *self._script("with_lightning", machine)])

    def stop(self) -> None:
        self._name_last_round(0)


class FixedRanks(Method):
    """``slow_link`` with one rank on each machine."""

    def start(self, machine: int) -> None:
        script = [*self._script("with_lightning", machine), "--strategy", "slow_link", "--nodes", len(MACHINES)]
        variables = {"MASTER_ADDR": self.network.address(0), "MASTER_PORT": PORT, "NODE_RANK": machine}
        self.network.start(machine, [self.python, *script], variables)


class Hosted(Method):
    """``dopt host`` and ``dopt join`` with their defaults."""

    def start(self, machine: int) -> None:
        if machine == 0:
            role: list[object] = ["host", "--port", PORT, "--address", self.network.address(0)]
        else:
            invitation = self.network.disk(0) / "dopt_run" / "invitation"
            wait_for(invitation.exists, "the host's invitation")
            role = ["join", invitation]
        script = [*self._script("with_lightning", machine), "--strategy", "slow_link"]
        self.network.start(machine, [*DOPT, *role, "--", self.python, *script])

    def stop(self) -> None:
        """Let every fragment have one more round first, as the other methods do. ``dopt stop`` waits for only one."""
        now = time.time()
        with suppress(NotInTimeError):  # the record shows what is missing
            wait_for(lambda: Record.read(self.network.folder).united(now), "one more round", 300.0)
        self.network.start(0, [*DOPT, "stop", "dopt_run"])


class ElasticDDP(Method):
    """DDP under an elastic torchrun, which continues with one machine or two."""

    RENDEZVOUS = "last_call_timeout=3,keep_alive_interval=2,read_timeout=300"
    """Seconds. The first two shorten each restart. The last outlasts the outage: an agent that gives up closes the rendezvous."""
    OWN_STORES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": 1}  # noqa: RUF012
    """Otherwise an agent that has been started again waits in vain for the address of the store that the other one keeps."""

    def start(self, machine: int) -> None:
        torchrun = [
            *(self.python, "-m", "torch.distributed.run", "--nnodes=1:2", "--nproc-per-node=1", "--max-restarts=100"),
            *("--rdzv-backend=c10d", f"--rdzv-endpoint={self.network.address(0)}:{PORT}", "--rdzv-id=job"),
            f"--rdzv-conf={self.RENDEZVOUS},is_host={machine == 0}",
        ]
        options = ["--checkpoint", self.network.folder / "checkpoint.pt", "--accumulate", self._batches(machine)]
        self.network.start(
            machine, [*SUPERVISED, *torchrun, *self._script("with_ddp", machine), *options], self.OWN_STORES
        )

    def _batches(self, machine: int) -> int:
        return 1


class BalancedDDP(ElasticDDP):
    """The same, but the fast machine accumulates gradients for as long as the slow one needs for a batch."""

    def _batches(self, machine: int) -> int:
        return self._steps_in_longest(machine)


class Torchft(Method):
    """torchft's DiLoCo under torchrun, with the lighthouse of its README on machine 0."""

    SYNC_EVERY = 10

    def start(self, machine: int) -> None:
        if machine == 0:
            lighthouse = Path(self.python).with_name("torchft_lighthouse")
            options = ["--min_replicas=1", "--quorum_tick_ms=100", "--join_timeout_ms=10000"]
            self.network.start(0, [lighthouse, f"--bind=[::]:{PORT}", *options])
        torchrun = [self.python, "-m", "torch.distributed.run", f"--master-addr={self.network.address(machine)}"]
        script = [*self._script("with_torchft", machine), "--sync-every", self._sync_every(machine)]
        variables = {"TORCHFT_LIGHTHOUSE": f"http://{self.network.address(0)}:{PORT}"}
        self.network.start(machine, [*SUPERVISED, *torchrun, *script], variables)

    def _sync_every(self, machine: int) -> int:
        return self.SYNC_EVERY


class BalancedTorchft(Torchft):
    """The same, but the fast machine has more steps in a round, so that both need the same time for it."""

    def _sync_every(self, machine: int) -> int:
        return self.SYNC_EVERY * self._steps_in_longest(machine)


class Hivemind(Method):
    """hivemind with local updates. Machine 1 is in client mode, which needs no open port."""

    EPOCH_SECONDS = 30.0
    """Its manual asks for long epochs. Each ends with a wait of three seconds, in which the peers find each other."""

    def start(self, machine: int) -> None:
        peer = self.network.folder / "peer"
        epoch = round(sum(self.EPOCH_SECONDS / seconds for seconds in self.seconds))
        options: list[object] = ["--peer", peer, "--epoch", epoch]
        if machine == 0:
            options += ["--listen", f"/ip4/{self.network.address(0)}/tcp/{PORT}"]
        else:
            wait_for(peer.exists, "the address of the first peer")
        self.network.start(machine, [*SUPERVISED, self.python, *self._script("with_hivemind", machine), *options])
