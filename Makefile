# Everything a person or a machine runs here. Each target makes its own virtual environment first.

PYTHON ?= $(shell command -v python3.15 || command -v python3)
VENV := .venv
BIN := $(VENV)/bin
INSTALL := $(BIN)/uv pip install --quiet --constraint constraints.txt

# One torch thread per process; OpenMP threads that spin while they wait starve other processes.
export OMP_NUM_THREADS ?= 1
export GOMP_SPINCOUNT ?= 0

# Nothing that is started from here contacts a public relay.
export P2PDILOCO_RELAYS := none

# The tests start thousands of processes, each of which would compile our modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help install example demo test test-slow test-ci test-all test-gpu test-cuda test-clients clients durations coverage check style types imports site format docs clean

help:
	@echo "make example  an owner and a friend on this machine teach a real model five facts"
	@echo "make demo     three nodes on this machine train one model together (TASK=chat|vision|rl NODES=3 MINUTES=5)"
	@echo "make test     the quick and the essential tests (TESTS=tests/daemon for one folder, with its slow tests)"
	@echo "make test-slow the other tests that CI runs on every commit"
	@echo "make test-ci  both in one run, and on Linux the tests of test-cuda that CI runs"
	@echo "make test-all the tests with every seed and case, the real clients and test-cuda (PART=2/8 for one part)"
	@echo "make test-gpu the tests of devices on this machine's GPU (DEVICE=cuda:1 for another)"
	@echo "make test-cuda whole commands with torch's CUDA build on a null GPU; needs Linux and a C++ compiler"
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
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15) and "p2pdiloco needs Python 3.15, found %s; make PYTHON=/path/to/python3.15 names another one" % sys.version.split()[0])'
	$(PYTHON) -m venv $(VENV)

$(BIN)/uv: | $(BIN)/pip
	$(BIN)/python -m pip --disable-pip-version-check install --quiet --constraint constraints.txt uv

# A build of torch that is there already, for the CPU or for CUDA, stays.
$(VENV)/installed: pyproject.toml constraints.txt | $(BIN)/uv
	$(INSTALL) --python $(VENV) --editable .
	@touch $@

$(VENV)/installed-dev: $(VENV)/installed
	$(INSTALL) --python $(VENV) --group dev
	@touch $@

install: $(VENV)/installed

example: $(VENV)/installed
	$(BIN)/python examples/two_members.py

demo: $(VENV)/installed
	$(BIN)/p2pdiloco demo $(if $(TASK),--task $(TASK)) $(if $(NODES),--nodes $(NODES)) $(if $(MINUTES),--minutes $(MINUTES))

IS_LINUX := $(filter Linux,$(shell uname -s))

# The tests of exports ask real clients. Each gets an environment of its own: in a shared one, Ollama
# loads llama.cpp's build of the library ggml, and crashes. Either variable may name an existing
# folder with a bin/ instead.
LLAMA_CPP_PREFIX ?= _build/clients/llama.cpp-9222
OLLAMA_PREFIX ?= _build/clients/ollama-0.24.0
CONDA ?= $(shell command -v micromamba || command -v mamba || command -v conda)

_build/clients/%/conda-meta/installed:
	@test -n "$(CONDA)" || { echo "the tests of real clients need micromamba, mamba or conda to install $*, found none; or name your own installations with LLAMA_CPP_PREFIX= and OLLAMA_PREFIX=" >&2; exit 1; }
	$(CONDA) create --yes --quiet --prefix "$(CURDIR)/_build/clients/$*" --override-channels --channel conda-forge '$(subst -,=,$*)=cpu*'
	@touch $@

installed = $(addsuffix /conda-meta/installed,$(filter _build/clients/%,$(1)))

clients: $(call installed,$(OLLAMA_PREFIX) $(LLAMA_CPP_PREFIX))

test-slow test-ci test-all test-clients: export PATH := $(abspath $(OLLAMA_PREFIX))/bin:$(abspath $(LLAMA_CPP_PREFIX))/bin:$(PATH)

# Each target has a temporary folder of its own, and records how long its tests took.
PYTEST = tests/support/in_scratch $(BIN)/python -m pytest --durations=10 --junitxml=_build/durations/$@.xml

# WORKERS=0 runs one test after the other. The slow tests often wait for timeouts and slow links, so
# two more workers keep the cores busy.
CORES := $(shell env -u OMP_NUM_THREADS nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
test test-cuda: WORKERS ?= $(CORES)
test-slow test-ci test-all: WORKERS ?= $(shell expr $(CORES) + 2)
AT_ONCE = --numprocesses $(WORKERS) --no-loadscope-reorder

# Runs the tests that the given options choose. The stand-in for a GPU cannot be removed from a
# process, so tests/devices gets a second command, which runs even if the first has failed. So does
# a third, if one is given.
define run_set
status=0; \
$(PYTEST) $(AT_ONCE) $(1) || status=$$?; \
$(PYTEST:.xml=-devices.xml) $(AT_ONCE) $(1) --cov-append tests/devices || status=$$?; \
$(if $(2),$(2) || status=$$?;) \
exit $$status
endef

# Markers alone choose the three sets, so the same tests judge every commit.
test: $(VENV)/installed-dev
	$(if $(TESTS),$(PYTEST) -m "not exhaustive" $(TESTS),$(call run_set,-m "not exhaustive and (essential or not slow)"))

test-slow: $(VENV)/installed-dev $(call installed,$(OLLAMA_PREFIX))
	$(call run_set,-m "not exhaustive and slow and not essential")

# One run collects the tests once, and has quick ones to do while the slow ones wait.
test-ci: $(VENV)/installed-dev $(call installed,$(OLLAMA_PREFIX))
	$(call run_set,-m "not exhaustive",$(if $(IS_LINUX),$(MAKE) test-cuda TESTS="tests/cuda -m 'not exhaustive'"))

test-all: $(VENV)/installed-dev $(if $(TESTS),,clients)
	$(if $(TESTS),$(PYTEST) $(PART:%=--part=%) $(TESTS),$(call run_set,$(PART:%=--part=%),$(if $(IS_LINUX),$(MAKE) test-cuda)))

test-gpu: $(VENV)/installed-dev
	$(PYTEST) tests/devices --device=$(or $(DEVICE),auto)

test-cuda: $(VENV)/installed-dev
	$(BIN)/python -m benchmarks.harness.null_gpu 4060 $(PYTEST) $(AT_ONCE) $(PART:%=--part=%) $(or $(TESTS),tests/cuda)

test-clients: $(VENV)/installed-dev clients
	$(PYTEST) $(or $(TESTS),tests/clients)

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
