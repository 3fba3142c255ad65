"""The command ``dopt``, and all code that must work without torch.

This is a separate package because ``import lightning_dopt`` registers the strategies, and so has to import torch and Lightning.
That takes seconds, and a host that only serves has neither. ``lightning_dopt`` builds on this package. Only ``dispatch`` imports
in the other direction, when a command needs torch.

==================  ==========================================================================
the entry           ``dispatch``, ``names``, ``version``
commands            ``hosted/`` (host, join), ``overview/`` (status, stop), ``slow/``, ``run``, ``listing``, ``recipes``, ``typos``
a stored run        ``store/``, ``readings``
for both packages   ``errors``, ``units``, ``atomic``, ``interfaces``, ``gloo_interface``, ``emulated``,
                    ``import_hooks``, ``recipe_imports``
==================  ==========================================================================
"""

from lightning_dopt_command.dispatch import answer, lightning_callbacks, main
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.names import COMMANDS, LIGHTNING
from lightning_dopt_command.version import __version__ as __version__

__all__ = ["COMMANDS", "LIGHTNING", "BadInputError", "answer", "lightning_callbacks", "main"]
