"""The names of the commands."""

LIGHTNING = ("fit", "validate", "test", "predict")
COMMANDS = (
    *LIGHTNING,
    "list",
    "data",
    "describe",
    "simulate",
    "topology",
    "audit",
    "workers",
    "report",
    "compare",
    "recipes",
    "run",
    "slow",
    "export",
    "chat",
    "status",
    "watch",
    "stop",
    "rewind",
    "host",
    "join",
)
