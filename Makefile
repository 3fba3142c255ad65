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

# DEVICE=cpu runs the same in small where there is no GPU.
DEVICE ?= cuda

.PHONY: install run test pretrained check again lint bench gpu docs wheel oldest projects chaos clean

install: $(STAMP)

$(STAMP): pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install -q -c constraints.txt torch torchvision
	$(BIN)/python -m pip install -q -c constraints.txt -e '.[recipes,finetune,report,test,lint]'
	touch $(STAMP)

run: $(STAMP)  ## train a small language model with slow_link and with DDP, side by side
	$(BIN)/python -m recipes.demo

# Whole files go to one of three processes. Many tests start processes of their own and wait for them, so one more than cores.
PARALLEL ?= -n 3 --dist loadfile

test: $(STAMP)  ## the whole test suite, but for the tests that download a model
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "not pretrained" $(PARALLEL)

pretrained: $(STAMP)  ## the tests with pretrained models; `make wheel` runs the job on two nodes
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m pretrained --ignore tests/recipes/test_main_job.py

# Tests that start no processes and take seconds.
QUICK := $(foreach name,layers plan qsr outer later ledger places plain samples topology_static real_time_hub whole_files,$(wildcard tests/test_$(name).py tests/*/test_$(name).py))

check: lint  ## linters, types, and tests that start no processes: about a minute
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -q -m "not slow and not trainer" $(PARALLEL) $(QUICK)

again: $(STAMP)  ## the tests that failed in the last run, one at a time
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest --last-failed --last-failed-no-failures none

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

bench: $(STAMP)  ## step times and bytes beside DDP's, also behind 100 and 20 Mbit/s; gossip from 4 to 16 ranks; compressors, PowerSGD, budgets
	$(BIN)/python -m benchmarks.step_time
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.gossip_scaling
	$(BIN)/python -m benchmarks.compressors --sizes 1000000 --seconds 0.1
	$(BIN)/python -m benchmarks.powersgd
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.budgets --steps 60 --every 20

gpu: $(STAMP)  ## codecs, strategies, resumed runs and speed on one GPU; writes docs/measurements/gpu.md
	$(BIN)/python -m benchmarks.gpu --device $(DEVICE)

docs: $(STAMP)  ## the documentation as a site, in site/
	$(BIN)/python -m pip install -q -c constraints.txt -e '.[docs]'
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

wheel: $(STAMP)  ## build the wheel, install it in an environment of its own, run the README's blocks and both fine-tuning jobs
	rm -rf build dist .venv-wheel
	$(BIN)/python -m pip wheel -q --no-deps --wheel-dir dist .
	$(PYTHON) -m venv .venv-wheel
	.venv-wheel/bin/python -m pip install -q -c constraints.txt torch torchvision
	.venv-wheel/bin/python -m pip install -q -c constraints.txt "$$(ls dist/*.whl)[finetune,test]"
	cp -r tests README.md pyproject.toml dist  # away from the sources, which would hide the wheel
	cd dist && OMP_NUM_THREADS=1 ../.venv-wheel/bin/python -m pytest -q tests/docs/test_readme.py tests/recipes/test_main_job.py

oldest: ## the suite on the oldest versions that pyproject.toml claims
	test -x .venv-oldest/bin/python || $(PYTHON) -m venv .venv-oldest
	.venv-oldest/bin/python -m pip install -q -c constraints-oldest.txt -e '.[recipes,report,test]'
	OMP_NUM_THREADS=1 .venv-oldest/bin/python -m pytest $(PARALLEL)

projects: $(STAMP)  ## train three public projects with DDP and with one changed line, in an environment of its own
	test -x .venv-projects/bin/python || $(PYTHON) -m venv .venv-projects
	.venv-projects/bin/python -m pip install -q -c constraints.txt torch torchvision
	.venv-projects/bin/python -m pip install -q -c constraints.txt -e . neuralforecast scvi-tools scanpy chemprop
	OMP_NUM_THREADS=1 .venv-projects/bin/python -m recipes.projects

chaos: $(STAMP)  ## kill, signal, pause and starve runs of all strategies at random moments, for at most ten minutes
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.chaos

clean:
	rm -rf $(VENV) .venv-wheel .venv-oldest .venv-projects build dist site runs
