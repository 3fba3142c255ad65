"""Ready-made tasks: LightningModules, data modules and the YAML files that train them."""

from lightning_dopt_command import recipe_imports

recipe_imports.install()
