# Everything a person or a machine runs here. Each target makes its own virtual environment first.

PYTHON ?= $(shell command -v python3.11 || command -v python3)
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check

# One torch thread per process; OpenMP threads that spin while they wait starve other processes.
export OMP_NUM_THREADS ?= 1
export GOMP_SPINCOUNT ?= 0

# Nothing that is started from here contacts a public relay.
export P2PDILOCO_RELAYS := none

# The quick set: the library without its long folders, the numerics, the docs, and one real swarm.
LONG := $(addprefix tests/library/,data rollout simulation)
QUICK := $(filter-out $(LONG),$(wildcard tests/library/[a-z]*)) tests/golden tests/test_docs.py \
	tests/integration/swarm/test_invite_alone.py

# Each target records how long its tests took.
PYTEST = $(BIN)/python -m pytest --durations=10 --junitxml=_build/durations/$@.xml

# As many workers as there are cores (WORKERS=0: one after the other), see tests/conftest.py.
WORKERS ?= logical
AT_ONCE := --numprocesses $(WORKERS) --no-loadscope-reorder

.PHONY: help install example demo test test-quick test-all test-gpu test-clients durations coverage check style types imports site format docs clean

help:
	@echo "make example  an owner and a friend on this machine teach a real model five chats"
	@echo "make demo     three nodes on this machine train one model together (TASK=chat|vision|rl NODES=3 MINUTES=5)"
	@echo "make test     what CI runs: the quick tests and a sample of the others (TESTS=tests/daemon for one folder)"
	@echo "make test-quick most of the library's tests, and one real swarm"
	@echo "make test-all the tests with every seed and case (PART=2/8 for one part)"
	@echo "make test-gpu the tests of devices on this machine's GPU (DEVICE=cuda:1 for another)"
	@echo "make test-clients exports in real llama.cpp and Ollama, which it installs from conda-forge"
	@echo "make durations store how long the tests of the last runs took, in tests/durations.json"
	@echo "make coverage test-all, and the lines that it runs, in _build/coverage"
	@echo "make check    style, types, import rules, and the site of the manual"
	@echo "make format   rewrite the sources as 'make style' wants them"
	@echo "make docs     regenerate the references of commands, spec keys and status"
	@echo "make site     build the manual with navigation and search, in _build/site"
	@echo "make install  the command $(BIN)/p2pdiloco"

# An existing environment keeps its Python: venv would mix the two.
$(BIN)/pip:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "p2pdiloco needs Python 3.11 or newer, found %s; make PYTHON=python3.12 names another one" % sys.version.split()[0])'
	$(PYTHON) -m venv $(VENV)

# torch comes first and alone, so that whichever build of it was chosen (CPU or CUDA) stays.
$(VENV)/installed: pyproject.toml constraints.txt | $(BIN)/pip
	$(PIP) install --quiet "pip>=25.1"
	$(PIP) install --quiet --constraint constraints.txt torch
	$(PIP) install --quiet --constraint constraints.txt --editable .
	@touch $@

$(VENV)/installed-dev: $(VENV)/installed
	$(PIP) install --quiet --constraint constraints.txt --group dev
	@touch $@

install: $(VENV)/installed

example: $(VENV)/installed
	$(BIN)/python examples/two_members.py

demo: $(VENV)/installed
	$(BIN)/p2pdiloco demo $(if $(TASK),--task $(TASK)) $(if $(NODES),--nodes $(NODES)) $(if $(MINUTES),--minutes $(MINUTES))

# The commit draws the sample of the costly tests, see tests/support/selection.py.
COMMIT ?= $(shell git rev-parse HEAD 2>/dev/null || date +%F)
test: $(VENV)/installed-dev
	$(PYTEST) $(if $(TESTS),-m "not exhaustive" $(TESTS),$(AT_ONCE) --draw=$(COMMIT))

test-quick: $(VENV)/installed-dev
	$(PYTEST) -m "not exhaustive" $(AT_ONCE) $(QUICK)

test-all: $(VENV)/installed-dev
	$(PYTEST) $(if $(PART),--part=$(PART)) $(or $(TESTS),$(AT_ONCE))

test-gpu: $(VENV)/installed-dev
	$(PYTEST) tests/devices --device=$(or $(DEVICE),auto)

# Each program gets an environment of its own. In a shared one, Ollama loads llama.cpp's build of
# the library ggml, and crashes. Either variable may name an existing folder with a bin/ instead.
LLAMA_CPP_PREFIX ?= _build/clients/llama.cpp-9222
OLLAMA_PREFIX ?= _build/clients/ollama-0.24.0
CONDA ?= $(shell command -v micromamba || command -v mamba || command -v conda)

_build/clients/%/conda-meta/installed:
	@test -n "$(CONDA)" || { echo "make test-clients needs micromamba, mamba or conda to install $*, found none; or name your own installations with LLAMA_CPP_PREFIX= and OLLAMA_PREFIX=" >&2; exit 1; }
	$(CONDA) create --yes --quiet --prefix "$(CURDIR)/_build/clients/$*" --override-channels --channel conda-forge '$(subst -,=,$*)=cpu*'
	@touch $@

CLIENT_PREFIXES = $(OLLAMA_PREFIX) $(LLAMA_CPP_PREFIX)
test-clients: $(VENV)/installed-dev $(addsuffix /conda-meta/installed,$(filter _build/clients/%,$(CLIENT_PREFIXES)))
	PATH="$(abspath $(OLLAMA_PREFIX))/bin:$(abspath $(LLAMA_CPP_PREFIX))/bin:$$PATH" $(PYTEST) $(or $(TESTS),tests/clients)

durations: $(VENV)/installed-dev
	$(BIN)/python tests/support/durations.py _build/durations/test*.xml

coverage: PYTEST += --cov --cov-report=term:skip-covered --cov-report=html
coverage: test-all

check: style types imports site

style: $(VENV)/installed-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/installed-dev
	$(BIN)/mypy

imports: $(VENV)/installed-dev
	$(BIN)/lint-imports

site: $(VENV)/installed-dev
	$(BIN)/python -m docs.website

format: $(VENV)/installed-dev
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: $(VENV)/installed
	$(BIN)/python -m docs.generate

clean:
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis dist _build
