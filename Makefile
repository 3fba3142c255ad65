# Everything a newcomer needs is `make run` and `make test`. Each target installs what it needs into .venv first.
# pyenv builds Python without optimizations, which slows down the tests. So the system's Python takes its place if that has the
# same version, venv and headers. `make PYTHON=...` chooses.
version = $(shell $(1) -c "import ensurepip, sys; print(*sys.version_info[:2], sep='.')" 2>/dev/null)
PYENV = $(findstring pyenv,$(shell command -v python3))
SYSTEM = $(and $(wildcard /usr/bin/python3-config),$(filter $(call version,python3),$(call version,/usr/bin/python3)))
PYTHON ?= $(if $(and $(PYENV),$(SYSTEM)),/usr/bin/python3,python3)
VENV := .venv
BIN := $(VENV)/bin
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Without this, macOS ends the processes that the tests fork.
export OBJC_DISABLE_INITIALIZE_FORK_SAFETY := YES
# Many containers set this. Each process of the tests would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

# Python compiles what it imports, which is a small part of these packages; compiling all takes as long as installing them.
INSTALL := -m pip install -q --no-compile
PYTEST := -m pytest -raR

# INSTALLER=uv fills the large environments several times faster. It is not the default, since it ignores pip's settings.
ifeq ($(INSTALLER),uv)
install_into = $(1)/bin/python $(INSTALL) -c constraints.txt uv && $(1)/bin/python -m uv pip install -q
else
install_into = $(1)/bin/python $(INSTALL) -c constraints.txt --upgrade pip && $(1)/bin/python $(INSTALL)
endif

packages = $$($(1)/bin/python -c "import sysconfig; print(sysconfig.get_path('platlib'))")

# DEVICE=cpu runs the same in small where there is no GPU.
DEVICE ?= cuda

.PHONY: install constraints run test test-rest test-hosted test-slice test-all pretrained check lint bench gpu docs wheel-env wheel wheel-jobs \
	oldest oldest-env oldest-slice oldest-qlora oldest-pins newest tables projects projects-env peers peers-env sweeps chaos windows windows-join clean

# A target that depends on $(NEEDS)NAME gets the packages of needs_NAME. The file says that they are installed.
NEEDS := $(VENV)/.has-
# The extra `elastic` is in `make install` only, since torchft has wheels for few systems.
RECIPES := recipes,finetune,report,sites,diffusion,split,graphs,agents,sorting,quantize,trl
needs_run := -e '.[report]'
needs_recipes := -e '.[$(RECIPES)]'
needs_gpu := -e '.[$(RECIPES),privacy]'
needs_test := -e '.[$(RECIPES),test]'
needs_lint := -e '.[$(RECIPES),test,lint]'
needs_docs := -e '.[docs]'
needs_all := -e '.[$(RECIPES),elastic,test,lint,docs]' --group slow-tests

$(NEEDS)%: pyproject.toml constraints.txt
	@test -x $(BIN)/python || $(PYTHON) -c "import sys; (3, 10) <= sys.version_info[:2] <= (3, 14) or sys.exit( \
		'The versions in constraints.txt need Python 3.10 to 3.14. Name one, as in: make PYTHON=python3.13 $(MAKECMDGOALS)')"
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(call install_into,$(VENV)) -c constraints.txt $(needs_$*)
	touch $@ $(if $(filter all,$*),$(addprefix $(NEEDS),run recipes gpu test lint docs))

install: $(NEEDS)all  ## all that any test needs

constraints: $(NEEDS)run  ## pin all packages that pyproject.toml needs; versions that are pinned already stay
	$(BIN)/python $(INSTALL) -c constraints.txt uv
	$(BIN)/python -m uv pip compile -q pyproject.toml --universal --python-version 3.10 --all-extras \
		--group slow-tests --group installers --no-annotate --custom-compile-command "make constraints" -o constraints.txt

run: $(NEEDS)run  ## give two hosted machines behind a slow link, and one machine, the same time, and compare their losses
	$(BIN)/python -m recipes.demo_same_time

tables: $(NEEDS)recipes  ## measure all tables with a loss of slow_link again, after a change of its defaults
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.defaults

# Whole files go to one of three processes. Many tests start processes of their own and wait for them, so one more than cores.
PARALLEL ?= -n 3 --dist loadfile
SLICE ?= $(shell expr $$(cat .ci/slice) % 10)

SUITE = $(if $(SUITE_TMPDIR),TMPDIR=$(SUITE_TMPDIR)) OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) --all-extras $(PARALLEL)
ONLY_SLOW := -m "slow and not smoke and not pretrained"
NOT_SLOW := -m "(not slow or smoke) and not pretrained"
METHODS := $(addprefix tests/,strategies contracts plans compress topology combine outer lowrank callbacks)

test: $(NEEDS)test  ## the quick cases of the methods and their parts, and a fit and resume of each family
	$(SUITE) $(NOT_SLOW) $(METHODS)

test-rest: $(NEEDS)test  ## the other quick cases, with the engine, recipes, a hosted run, and the frozen files of releases
	$(SUITE) $(NOT_SLOW) $(addprefix --ignore=,$(METHODS))

test-hosted: $(NEEDS)test  ## the slow cases of hosted runs
	$(SUITE) $(ONLY_SLOW) tests/sites

test-slice: $(NEEDS)all  ## a tenth of the other slow cases: SLICE=0 to 9, or else the one that .ci/slice names
	$(SUITE) $(ONLY_SLOW) --ignore tests/sites --slice $(SLICE)

test-all: $(NEEDS)all  ## all cases but those that download a model; runs/test-all.xml gets the duration of each
	$(SUITE) -m "not pretrained" --durations 20 --junitxml runs/test-all.xml

# Whole jobs with pretrained models, which run from the wheel.
TUTORIAL := tests/recipes/test_hosted_job.py
JOBS := tests/recipes/test_main_job.py tests/recipes/test_use_job.py

# Keep freed memory, since the kernel would clear the pages of large tensors again in each step.
wheel wheel-jobs pretrained: export GLIBC_TUNABLES := glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=2000000000

sweeps: $(NEEDS)all  ## whole public lists of layers, models and optimizers beside their controls; SWEEPS=--help shows the options
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.sweeps $(SWEEPS)

pretrained: $(NEEDS)test  ## the tests with pretrained models, but for those that run from the wheel
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) --all-extras -m pretrained $(addprefix --ignore=,$(TUTORIAL) $(JOBS))

files = $(foreach name,$(1),$(or $(wildcard tests/test_$(name).py tests/*/test_$(name).py tests/*/*/test_$(name).py),$(error no test_$(name).py)))
# Tests that start no processes and take seconds.
QUICK = $(call files,layers plan qsr outer later ledger places plain samples topology_static real_time_hub whole_files)
# What depends most on the version of torch and Lightning, and on their inner workings: fits, checkpoints, messages, names.
FRAGILE = $(call files,trainer_strategies trainer_checkpoints gradient_buckets held_still releases outages starts export finetune_llm_templates finetune_vision_data last_checkpoint)

check: lint  ## linters, types, and tests that start no processes: about a minute
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q -m "not slow" $(PARALLEL) $(QUICK)

# The list names the recipes from before mypy read any. Add none to it.
TYPED_RECIPES = $(filter-out $(shell cat tests/untyped_recipes.txt),$(shell find recipes -name '*.py'))

lint: $(NEEDS)lint
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy $(TYPED_RECIPES)
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright --pythonpath $(BIN)/python tests/editor/script.py

bench: $(NEEDS)recipes  ## step times and bytes beside DDP's, also behind 100 and 20 Mbit/s; gossip from 4 to 16 ranks; compressors, PowerSGD, budgets
	$(BIN)/python -m benchmarks.engine.step_time
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.plans.gossip_scaling
	$(BIN)/python -m benchmarks.compress.compressors --sizes 1000000 --seconds 0.1
	$(BIN)/python -m benchmarks.compress.powersgd
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.compress.budgets --steps 60 --every 20

gpu: $(NEEDS)gpu  ## times, losses and all cases on one GPU, in parts of nine minutes; PARTS=time runs one
	$(BIN)/python -m benchmarks.gpu --device $(DEVICE) $(if $(PARTS),--parts $(PARTS))

docs: $(NEEDS)docs  ## the documentation as a site, in site/
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

share_torch = find "$(call packages,$(abspath $(VENV)))" -maxdepth 1 \( -name torch -o -name 'torch-*' -o -name torchgen \
	-o -name functorch -o -name 'torchvision*' -o -name 'triton*' -o -name 'nvidia*' \) -exec ln -sf {} "$(call packages,$(1))" \;

# Only torch is shared with .venv, as links. All else comes from the wheel's requirements, so a missing one shows.
wheel-env: $(NEEDS)recipes
	rm -rf build dist .venv-wheel
	$(BIN)/python -m pip wheel -q --no-deps --wheel-dir dist .
	$(PYTHON) -m venv .venv-wheel
	$(call share_torch,.venv-wheel)
	$(call install_into,.venv-wheel) -c constraints.txt "$$(ls dist/*.whl)[finetune,quantize]" \
		pytest pytest-timeout pytest-rerunfailures scikit-learn
	cp -r --parents tests .ci/slice README.md docs/tutorial.md pyproject.toml dist  # away from the sources, which would hide the wheel
	cd dist && ../.venv-wheel/bin/dopt list > /dev/null

FROM_WHEEL = cd dist && OMP_NUM_THREADS=1 ../.venv-wheel/bin/python $(PYTEST) -q --all-extras

wheel: wheel-env  ## build the wheel, install it in an environment of its own, and run the README's example and the tutorial
	$(FROM_WHEEL) tests/docs/test_readme.py $(TUTORIAL)

wheel-jobs: wheel-env  ## the same with the other jobs for users' data; JOBS=FILE chooses one
	$(FROM_WHEEL) $(JOBS)

# These install Windows' Python and torch into .venv-wine. They need micromamba, and Debian's wine, wine64 and binutils.
UNDER_WINE = OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q tests/windows/under_wine.py

windows: $(NEEDS)test  ## under Wine, from the wheel: hosted runs with Linux, the tutorial, and the quick cases
	$(UNDER_WINE)
	$(BIN)/python -m tests.windows -q -ra --timeout 900 $(PARALLEL) $(NOT_SLOW)

windows-join: $(NEEDS)test  ## one of these runs
	$(UNDER_WINE) -k joins_linux

OLDEST := .venv-oldest
# What a project may pin, and still use the strategies. That torchmetrics needs the pkg_resources of that setuptools.
OLD_PINS := torchmetrics==0.10.0 jsonargparse==3.13.1 setuptools==79.0.1

oldest-env: $(OLDEST)/.installed

$(OLDEST)/.installed: pyproject.toml constraints-oldest.txt
	test -x $(OLDEST)/bin/python || $(PYTHON) -m venv $(OLDEST)
	$(call install_into,$(OLDEST)) -c constraints-oldest.txt -e '.[recipes,finetune,sites,report,test]' bitsandbytes
	$(OLDEST)/bin/python $(INSTALL) --no-deps --upgrade --target $(OLDEST)/quantize transformers==4.53.0
	$(OLDEST)/bin/python $(INSTALL) --no-deps --upgrade --target $(OLDEST)/pins $(OLD_PINS)
	touch $@

oldest: oldest-qlora oldest-pins  ## the suite on the oldest versions that pyproject.toml claims
	OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -m "not pretrained" $(PARALLEL)

oldest-slice: $(NEEDS)test oldest-qlora oldest-pins  ## a slice of it, and a hosted run between the oldest torch and the newest
	OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -q $(FRAGILE) $(call files,relayed)
	OTHER_PYTHON=$(OLDEST)/bin/python OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q $(call files,fixed_ranks) -k different_versions

oldest-qlora: oldest-env  ## QLoRA, which needs a later transformers than the rest
	PYTHONPATH=$(abspath $(OLDEST))/quantize OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -q --all-extras \
		$(call files,qlora) "tests/docs/test_shell_blocks.py::test_blocks_run_as_typed[finetune_llm]"

oldest-pins: oldest-env  ## the strategies beside a torchmetrics and a jsonargparse that are too old for the recipes and the command
	PYTHONPATH=$(abspath $(OLDEST))/pins OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -q $(call files,pins shared_metrics) \
		-k "pins or those_of_ddp"

ON_DEVICES = $(call files,devices device_rules device_table hosted_device large_models_on_device products)
NEWEST ?= .venv-newest

# What a new user gets today. It runs weekly and not for each change, since a release of any dependency can break it.
# uv upgrades the whole environment in one step, and reads none of pip's constraints.
newest:  ## a slice of the suite on the newest versions that pyproject.toml admits; PYTHON=... chooses the interpreter
	test -x $(NEWEST)/bin/python || $(PYTHON) -m venv $(NEWEST)
	$(NEWEST)/bin/python $(INSTALL) --upgrade uv
	$(NEWEST)/bin/python -m uv pip install -q --upgrade -e '.[recipes,finetune,quantize,sites,split,report,test]'
	$(NEWEST)/bin/python --version
	$(NEWEST)/bin/python -m pip list | grep -E '^(torch|lightning|transformers|peft|jsonargparse) '
	OMP_NUM_THREADS=1 $(NEWEST)/bin/python $(PYTEST) -q $(PARALLEL) $(FRAGILE) $(ON_DEVICES) $(call files,qlora readme) \
		"tests/docs/test_shell_blocks.py::test_blocks_run_as_typed[README]"
	FULL=1 OMP_NUM_THREADS=1 $(NEWEST)/bin/python $(PYTEST) -q tests/sweeps/test_optimizers.py

PROJECTS := neuralforecast scvi-tools scanpy chemprop anomalib "sentence-transformers[train]"
# RecTools needs NumPy 1, so these get an environment of their own.
SAVING_PROJECTS := deepforest pina-mathlab rectools torch-uncertainty mlcolvar scikit-learn

# The projects have limits of their own on most packages, so only torch and Lightning keep our versions.
define projects_env
	test -x $(1)/bin/python || $(PYTHON) -m venv $(1)
	grep -E '^(torch|torchvision|lightning)==' constraints.txt > $(1)/constraints.txt
	$(call install_into,$(1)) -c $(1)/constraints.txt -e . $(2)
endef

projects-env:
	$(call projects_env,.venv-projects,$(PROJECTS))
	$(call projects_env,.venv-projects/saving,$(SAVING_PROJECTS))

projects: projects-env  ## train ten public projects with DDP and with one changed line, on two ranks or two hosted machines
	OMP_NUM_THREADS=1 .venv-projects/bin/python -m recipes.projects forecasting single_cell chemistry
	OMP_NUM_THREADS=1 .venv-projects/bin/python -m recipes.projects.hosted
	OMP_NUM_THREADS=1 .venv-projects/saving/bin/python -m recipes.projects trees equations recommendations uncertainty collective_variables

PEERS ?= .venv-peers

peers-env: $(PEERS)/.installed

$(PEERS)/.installed: $(NEEDS)recipes
	test -x $(PEERS)/bin/python || $(PYTHON) -m venv $(PEERS)
	$(call share_torch,$(PEERS))
	$(PEERS)/bin/python $(INSTALL) -c constraints.txt torchft opentelemetry-sdk hivemind==1.1.12 pillow
	touch $@

peers: peers-env  ## one script of faults for a hosted run, DDP under torchrun, torchft and hivemind: about ten minutes
	$(BIN)/python -m benchmarks.hosted.peers --python $(PEERS)/bin/python

chaos: $(NEEDS)all  ## kill, signal, pause and starve runs of all strategies at random moments; then 400 drawn hosted runs
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.chaos
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.chaos.hosted 0 299
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.chaos.scripts 0 99

clean:
	rm -rf $(VENV) .venv-wheel .venv-oldest .venv-newest .venv-projects .venv-peers .venv-wine build dist site runs
