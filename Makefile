# Everything a newcomer needs is `make run` and `make test`. Each installs into .venv first; a second call starts at once.
# pyenv builds Python without optimizations, which slows down the tests. So the system's Python takes its place if that has the
# same version, venv and headers. `make PYTHON=...` chooses.
version = $(shell $(1) -c "import ensurepip, sys; print(*sys.version_info[:2], sep='.')" 2>/dev/null)
PYENV = $(findstring pyenv,$(shell command -v python3))
SYSTEM = $(and $(wildcard /usr/bin/python3-config),$(filter $(call version,python3),$(call version,/usr/bin/python3)))
PYTHON ?= $(if $(and $(PYENV),$(SYSTEM)),/usr/bin/python3,python3)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Many containers set this. Each process of the tests would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

# Python compiles what it imports, which is a small part of these packages; compiling all takes as long as installing them.
INSTALL := -m pip install -q --no-compile
PYTEST := -m pytest -raR

# INSTALLER=uv fills the two large environments several times faster. It is not the default, since it ignores pip's settings.
ifeq ($(INSTALLER),uv)
install_into = $(1)/bin/python $(INSTALL) -c constraints.txt uv && $(1)/bin/python -m uv pip install -q
else
install_into = $(1)/bin/python $(INSTALL)
endif

packages = $$($(1)/bin/python -c "import sysconfig; print(sysconfig.get_path('platlib'))")
quicker_starts = cp tests/support/quick_starts.pth tests/support/quick_starts.py "$(call packages,$(1))"

# DEVICE=cpu runs the same in small where there is no GPU.
DEVICE ?= cuda

.PHONY: install run test test-rest test-all costs pretrained check unpatched lint bench gpu docs wheel oldest oldest-env oldest-slice oldest-qlora newest headline tables projects peers peers-env chaos clean

install: $(STAMP)

$(STAMP): pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(call install_into,$(VENV)) -c constraints.txt torch torchvision
	$(call install_into,$(VENV)) -c constraints.txt -e '.[recipes,finetune,report,elastic,sites,diffusion,split,graphs,agents,sorting,quantize,trl,ray,test,lint,docs]'
	$(call quicker_starts,$(VENV))
	touch $(STAMP)

run: $(STAMP)  ## time two hosted machines behind a slow link, and one machine, to the same loss
	$(BIN)/python -m recipes.demo

headline: $(STAMP)  ## the same three times, and write the median into the README and the manual; needs a quiet machine
	$(BIN)/python -m benchmarks.headline

tables: $(STAMP)  ## measure all tables with a loss of slow_link again, after a change of its defaults
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.defaults

# Whole files go to one of three processes. Many tests start processes of their own and wait for them, so one more than cores.
PARALLEL ?= -n 3 --dist loadfile

SUITE = $(if $(SUITE_TMPDIR),TMPDIR=$(SUITE_TMPDIR)) OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) --all-extras -m "not pretrained" $(PARALLEL)

test: $(STAMP)  ## cheap cases, a fit and resume of each family, a hosted run, frozen checkpoints; torch is unpatched
	SHORTCUTS=0 $(SUITE) --part quick

test-rest: $(STAMP)  ## all that `make test` leaves out, but for the tests that download a model
	$(SUITE) --part rest

test-all: $(STAMP)  ## both in one run
	$(SUITE)

costs: $(STAMP)  ## the same, and write tests/costs.json, which selects the cases of `make test`
	$(SUITE) --write-costs

# Whole jobs with pretrained models, which run from the wheel. The hosted one is the tutorial.
JOBS := tests/recipes/test_main_job.py tests/recipes/test_hosted_job.py tests/recipes/test_use_job.py

# Keep freed memory, since the kernel would clear the pages of large tensors again in each step.
wheel pretrained: export GLIBC_TUNABLES := glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=2000000000

pretrained: $(STAMP)  ## the tests with pretrained models; `make wheel` runs the job on two nodes
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) --all-extras -m pretrained $(addprefix --ignore=,$(JOBS))

files = $(foreach name,$(1),$(or $(wildcard tests/test_$(name).py tests/*/test_$(name).py tests/*/*/test_$(name).py),$(error no test_$(name).py)))
# Tests that start no processes and take seconds.
QUICK = $(call files,layers plan qsr outer later ledger places plain samples topology_static real_time_hub whole_files)
# What depends most on the version of torch and Lightning, and on their inner workings: fits, checkpoints, messages, names.
SLICE = $(call files,trainer_strategies trainer_checkpoints gradient_buckets held_still releases outages starts export finetune_llm_templates finetune_vision_data last_checkpoint)

check: lint  ## linters, types, and tests that start no processes: about a minute
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q -m "not slow and not trainer" $(PARALLEL) $(QUICK)

unpatched: $(STAMP)  ## a slice of the suite without the shortcuts of tests/support/startup.py
	SHORTCUTS=0 OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q $(call files,trainer_strategies trainer_evaluation)

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

bench: $(STAMP)  ## step times and bytes beside DDP's, also behind 100 and 20 Mbit/s; gossip from 4 to 16 ranks; compressors, PowerSGD, budgets
	$(BIN)/python -m benchmarks.engine.step_time
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.plans.gossip_scaling
	$(BIN)/python -m benchmarks.compress.compressors --sizes 1000000 --seconds 0.1
	$(BIN)/python -m benchmarks.compress.powersgd
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.compress.budgets --steps 60 --every 20

gpu: $(STAMP)  ## codecs, strategies, resumed runs and speed on one GPU; writes docs/measurements/gpu.md
	$(BIN)/python -m benchmarks.gpu --device $(DEVICE)

docs: $(STAMP)  ## the documentation as a site, in site/
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

share_torch = find "$(call packages,$(abspath $(VENV)))" -maxdepth 1 \( -name torch -o -name 'torch-*' -o -name torchgen \
	-o -name functorch -o -name 'torchvision*' -o -name 'triton*' -o -name 'nvidia*' \) -exec ln -sf {} "$(call packages,$(1))" \;

# Only torch is shared with .venv, as links. All else comes from the wheel's requirements, so a missing one shows.
wheel: $(STAMP)  ## build the wheel, install it in an environment of its own, run the README's example, the tutorial and the main jobs
	rm -rf build dist .venv-wheel
	$(BIN)/python -m pip wheel -q --no-deps --wheel-dir dist .
	$(PYTHON) -m venv .venv-wheel
	$(call share_torch,.venv-wheel)
	$(call install_into,.venv-wheel) -c constraints.txt "$$(ls dist/*.whl)[finetune,quantize]" \
		pytest pytest-timeout pytest-rerunfailures scikit-learn
	$(call quicker_starts,.venv-wheel)
	cp -r --parents tests README.md docs/tutorial.md pyproject.toml dist  # away from the sources, which would hide the wheel
	cd dist && ../.venv-wheel/bin/dopt list > /dev/null
	cd dist && OMP_NUM_THREADS=1 ../.venv-wheel/bin/python $(PYTEST) -q --all-extras tests/docs/test_readme.py $(JOBS)

OLDEST := .venv-oldest

oldest-env: $(OLDEST)/.installed

$(OLDEST)/.installed: pyproject.toml constraints-oldest.txt
	test -x $(OLDEST)/bin/python || $(PYTHON) -m venv $(OLDEST)
	$(call install_into,$(OLDEST)) -c constraints-oldest.txt -e '.[recipes,finetune,sites,report,test]' bitsandbytes
	$(OLDEST)/bin/python $(INSTALL) --no-deps --upgrade --target $(OLDEST)/quantize transformers==4.53.0
	$(call quicker_starts,$(OLDEST))
	touch $@

oldest: oldest-qlora  ## the suite on the oldest versions that pyproject.toml claims
	OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -m "not pretrained" $(PARALLEL)

oldest-slice: $(STAMP) oldest-qlora  ## a slice of it, and a hosted run between the oldest torch and the newest
	OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -q $(SLICE) $(call files,relayed)
	OTHER_PYTHON=$(OLDEST)/bin/python OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -q $(call files,fixed_ranks) -k different_versions

oldest-qlora: oldest-env  ## QLoRA, which needs a later transformers than the rest
	PYTHONPATH=$(abspath $(OLDEST))/quantize OMP_NUM_THREADS=1 $(OLDEST)/bin/python $(PYTEST) -q --all-extras \
		$(call files,qlora) "tests/docs/test_shell_blocks.py::test_blocks_run_as_typed[finetune_llm]"

NEWEST ?= .venv-newest

# What a new user gets today. It is no part of CI, since a release of any dependency can break it. uv upgrades the whole
# environment in one step, and reads none of pip's constraints.
newest:  ## a slice of the suite on the newest versions that pyproject.toml admits; PYTHON=... chooses the interpreter
	test -x $(NEWEST)/bin/python || $(PYTHON) -m venv $(NEWEST)
	$(NEWEST)/bin/python $(INSTALL) --upgrade uv
	$(NEWEST)/bin/python -m uv pip install -q --upgrade -e '.[recipes,finetune,quantize,sites,report,test]'
	$(NEWEST)/bin/python --version
	$(NEWEST)/bin/python -m pip list | grep -E '^(torch|lightning|transformers|peft|jsonargparse) '
	SHORTCUTS=0 OMP_NUM_THREADS=1 $(NEWEST)/bin/python $(PYTEST) -q $(SLICE) $(call files,qlora readme) \
		"tests/docs/test_shell_blocks.py::test_blocks_run_as_typed[README]"

projects: $(STAMP)  ## train three public projects with DDP and with one changed line, in an environment of its own
	test -x .venv-projects/bin/python || $(PYTHON) -m venv .venv-projects
	.venv-projects/bin/python $(INSTALL) -c constraints.txt torch torchvision
	.venv-projects/bin/python $(INSTALL) -c constraints.txt -e . neuralforecast scvi-tools scanpy chemprop
	OMP_NUM_THREADS=1 .venv-projects/bin/python -m recipes.projects

PEERS ?= .venv-peers

peers-env: $(PEERS)/.installed

$(PEERS)/.installed: $(STAMP)
	test -x $(PEERS)/bin/python || $(PYTHON) -m venv $(PEERS)
	$(call share_torch,$(PEERS))
	$(PEERS)/bin/python $(INSTALL) -c constraints.txt torchft opentelemetry-sdk hivemind==1.1.12 pillow
	touch $@

peers: peers-env  ## one script of faults for a hosted run, DDP under torchrun, torchft and hivemind: about ten minutes
	$(BIN)/python -m benchmarks.hosted.peers --python $(PEERS)/bin/python

chaos: $(STAMP)  ## kill, signal, pause and starve runs of all strategies at random moments, for at most ten minutes
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.chaos

clean:
	rm -rf $(VENV) .venv-wheel .venv-oldest .venv-newest .venv-projects .venv-peers build dist site runs
