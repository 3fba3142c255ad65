"""Choose the network interface of gloo: that of NCCL, or another if the host name stands for a loopback address.

Gloo tells other ranks the address of the host name. On Debian and Ubuntu that is 127.0.1.1, which no other machine reaches.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import sys

from lightning_dopt_command import interfaces

VARIABLE = "GLOO_SOCKET_IFNAME"
_CHOSEN = "_DOPT_CHOSEN_INTERFACE"
"""Tells our choice from the user's, also in the processes that this one starts."""


def resolve(name: str) -> str | None:
    """Return the address of a host; ``None`` if it has none, or one that only this machine reaches."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return None
    address = str(found[0][4][0])
    if is_loopback(address):
        return None
    return address


def is_loopback(address: str) -> bool:
    """Whether an IP address stands for this machine wherever it is used."""
    parsed = ipaddress.ip_address(address)
    return parsed.is_loopback or parsed.is_unspecified


def choose(target: str | None) -> None:
    """Let gloo use the interface that leads to an address, unless the user has named one or the host name will do.

    If the user has named interfaces only for NCCL, gloo takes one of these.

    Args:
        target: An address of the first machine; ``None`` takes the default route.
    """
    named = os.environ.get(VARIABLE)
    if sys.platform != "linux" or (named and named != os.environ.get(_CHOSEN)):
        return
    of_nccl = _of_nccl()
    if not of_nccl and resolve(socket.gethostname()) is not None:
        return
    names = [_interface_to(target) if target is not None else None, *interfaces.by_widest_route(), *of_nccl]
    name = next((each for each in names if each and (each in of_nccl or not of_nccl)), None)
    if name is not None:
        os.environ[VARIABLE] = os.environ[_CHOSEN] = name


def _of_nccl() -> list[str]:
    """Return the interfaces that ``NCCL_SOCKET_IFNAME`` names. It lists prefixes, or names after ``=``; ``^`` excludes."""
    text = os.environ.get("NCCL_SOCKET_IFNAME", "")
    listed = tuple(entry.partition(":")[0] for entry in text.lstrip("^=").split(",") if entry)
    if not listed:
        return []
    is_exact = text.removeprefix("^").startswith("=")
    usable = [name for name in interfaces.running() if _address_of(name) is not None]
    matching = [name for name in usable if (name in listed if is_exact else name.startswith(listed))]
    return [name for name in usable if name not in matching] if text.startswith("^") else matching


def choose_from_environment() -> None:
    """Choose the interface if the launcher's variables describe a run on several machines.

    This runs when the package is imported, because other libraries connect the ranks before they call any code of ours:
    ``TrainingArguments`` of transformers, ``Accelerator``, and Lightning's own strategies.
    """
    main = os.environ.get("MASTER_ADDR")
    size = os.environ.get("WORLD_SIZE", "1")
    local_size = os.environ.get("LOCAL_WORLD_SIZE")
    counted = local_size is not None
    if not main or size == local_size:
        return
    if size == "1" and "NODE_RANK" not in os.environ:
        return
    target = resolve(main)
    is_own_name = main != "localhost" and main.partition(".")[0] == socket.gethostname().partition(".")[0]
    if target is not None or (counted and is_own_name):
        choose(target)


def is_chosen() -> bool:
    """Whether :func:`choose` has named an interface."""
    return _CHOSEN in os.environ


def advertised() -> str | None:
    """Return the address that gloo gives to other ranks; ``None`` if it is not known."""
    named = os.environ.get(VARIABLE)
    if named:
        return _address_of(named.partition(",")[0])
    return resolve(socket.gethostname()) or "127.0.0.1"


def _interface_to(target: str) -> str | None:
    """Return the interface with the address from which this machine reaches ``target``."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as route:
            route.connect((target, 9))  # only looks the route up; nothing is sent
            source = route.getsockname()[0].partition("%")[0]
    except OSError:
        return None
    return next((name for name, own in interfaces.addresses(family).items() if source in own), None)


def _address_of(name: str) -> str | None:
    """Return the IPv4 address of an interface."""
    own = interfaces.addresses(socket.AF_INET).get(name)
    return own[0] if own else None
