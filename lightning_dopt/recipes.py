"""``lightning_dopt.recipes`` in a checkout, where the folder ``recipes/`` lies beside the package.

The wheel has that folder inside the package, where Python finds it before this file.
"""

from lightning_dopt_command import recipe_imports

__path__ = [str(recipe_imports.FOLDER)]
recipe_imports.install()
