"""The names of the commands."""

LIGHTNING = ("fit", "validate", "test", "predict")
COMMANDS = (
    *LIGHTNING,
    "list",
    "data",
    "describe",
    "simulate",
    "topology",
    "tune",
    "audit",
    "workers",
    "report",
    "compare",
    "recipes",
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
