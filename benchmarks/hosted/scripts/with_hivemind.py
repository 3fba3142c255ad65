"""The job under hivemind's optimizer, with the local updates and the timeouts of its quick start."""

from __future__ import annotations

from pathlib import Path

import hivemind

from benchmarks.hosted.scripts import job

PRIVATE = {"auto_nat": False, "nat_port_map": False, "use_relay": False}
"""It contacts only the peer that it is given."""


def main() -> None:
    parser = job.parser()
    parser.add_argument("--listen", help="the multiaddress of the machine with the open port")
    parser.add_argument("--peer", type=Path, required=True, help="the file in which that machine leaves its address")
    parser.add_argument("--epoch", type=int, required=True, help="steps of both machines between two averages")
    options = parser.parse_args()
    model = job.Job(options.machine, options.seconds)
    if options.listen:
        dht = hivemind.DHT(host_maddrs=[options.listen], identity_path="identity", start=True, **PRIVATE)
        options.peer.write_text(str(dht.get_visible_maddrs()[0]))
    else:
        dht = hivemind.DHT(initial_peers=[options.peer.read_text()], client_mode=True, start=True, **PRIVATE)
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="job",
        optimizer=model.optimizer(),
        batch_size_per_step=job.BATCH,
        target_batch_size=options.epoch * job.BATCH,
        use_local_updates=True,
        client_mode=dht.client_mode,
        matchmaking_time=3.0,
        averaging_timeout=10.0,
        load_state_timeout=10.0,
        verbose=True,
    )
    if not options.listen:
        optimizer.load_state_from_peers()
    while optimizer.local_epoch < job.last_round():
        model.round = optimizer.local_epoch
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
    optimizer.state_averager.step(wait_for_delayed_updates=True)  # the last average runs in the background
    model.finish()
    optimizer.shutdown()
    dht.shutdown()


if __name__ == "__main__":
    main()
