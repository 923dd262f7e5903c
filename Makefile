# Every target works in a fresh clone with Python >= 3.14 and make: it creates .venv and installs what it needs.
# `make help` lists the targets. ARGS passes arguments to the program that a target runs.

# The version in .python-version comes first, because some packages of `make test-all` have no build for later ones.
PYTHON ?= $(shell for p in python3.14 python3 python3.15 .venv/bin/python; do \
	command -v $$p >/dev/null && $$p -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && echo $$p && break; done)
VENV := .venv
BIN := $(VENV)/bin
CONSTRAINTS ?= constraints.txt
PIP := $(BIN)/python -m pip --disable-pip-version-check install --quiet
# The engine is built by its own rule, in parallel with pip.
INSTALL := RPCNET_BUILD_ENGINE=off $(PIP) $(if $(CONSTRAINTS),--constraint $(CONSTRAINTS)) --editable
# Many tests wait for processes and timers, so it takes four at a time to keep two cores busy.
JOBS ?= $(shell $(PYTHON) -c 'import os; print(max(4, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()))')
PYTEST = $(BIN)/python -m pytest -n $(JOBS) --dist worksteal
# Collecting is a large part of a short run, so each process collects only its own files.
# The header would count the tests of only one process.
SHORT = $(BIN)/python -m pytest -n $(JOBS) --dist each --shards --short --no-header
# Hundreds of tests start processes, which would otherwise compile every module again.
unexport PYTHONDONTWRITEBYTECODE
ENGINE := rpcnet/_net/quic/_native.abi3.so

.PHONY: help demo quick test test-medium test-all test-torch check format engine wheels docs site bench bench-stable campaign mutations fuzz \
	test-net test-aioquic test-newest test-lowest test-windows test-macos test-pythons test-uncapped test-log-export \
	clean prepare python cover-core cover-rest

# --- Everyday targets

# The demo needs a tenth of the packages that the tests need, so it installs only those.
demo: ## Start a cluster on this machine, kill a worker, and lose no result
	@$(MAKE) --silent --jobs 2 $(ENGINE) $(or $(wildcard $(VENV)/.installed),$(VENV)/.installed-demo)
	$(BIN)/python -m rpcnet demo $(ARGS)

help: ## List the targets
	@sed -n 's/^# --- \(.*\)/\1:/p; s/^\([a-z-]*\):.* ## /\1 /p' Makefile | while read -r name text; do \
		case "$$name $$text" in *:) echo; echo "$$name $$text";; *) printf '  %-14s %s\n' "$$name" "$$text";; esac; done

# This does not wait for a first build of the engine, but it rebuilds an outdated one.
quick: $(VENV)/.installed $(wildcard $(ENGINE)) ## Run the most important tests, in less than a minute
	$(SHORT) -m 'quick and not medium' $$(grep -rl --include='test_*.py' 'pytest.mark.quick' tests) $(ARGS)

test: prepare ## Test every feature, in two or three minutes
	$(SHORT) -m 'not medium' $(ARGS)

test-medium: prepare ## Run the short tests that do not fit into that time
	$(SHORT) -m medium $(ARGS)

# With COVERAGE=1, the tests of _core must cover all of its branches, and the other tests 95 % of the rest.
# Tracing doubles the time, so most tests with whole nodes are not traced: see tests/conftest.py.
# Without the native engine, the file that uses it does not count.
NATIVE := $(BIN)/python -c 'import rpcnet._net.quic._native' 2>/dev/null
NATIVE_FILE := rpcnet/_net/quic/native_endpoint.py
# Some slow tests measure time, so fewer of them share the cores.
ALL := -m pytest -n 3 --dist worksteal --native-simulations
test-all: prepare $(VENV)/.installed-interop $(if $(filter --release,$(ARGS)),$(VENV)/.installed-generators) ## Run all tests; with COVERAGE=1, also check the coverage
ifdef COVERAGE
	$(BIN)/python -m coverage erase
	@$(MAKE) --no-print-directory --jobs 1 --keep-going cover-core cover-rest
else
	$(BIN)/python $(ALL) $(ARGS)
endif

cover-core:
	$(BIN)/python -m coverage run $(ALL) tests/core $(ARGS)
	$(BIN)/python -m coverage combine --quiet
	$(BIN)/python -m coverage report --include='rpcnet/_core/*' --fail-under=100

# Some tests run the last release from temporary folders, which do not count.
cover-rest:
	$(BIN)/python -m coverage run --omit='*/rpcnet/_core/*' $(ALL) --ignore=tests/core $(ARGS)
	$(BIN)/python -m coverage combine --quiet --append
	$(BIN)/python -m coverage report --include='rpcnet/*' --omit="rpcnet/_core/*$$($(NATIVE) || echo ',$(NATIVE_FILE)')" --fail-under=95

# The build of torch on PyPI needs gigabytes of CUDA. The other packages come from .venv, so Python's version must match.
test-torch: prepare ## Test tensors and the chat example, with the CPU build of torch from conda-forge
	@command -v micromamba >/dev/null || { echo "skipped: micromamba is not installed"; exit 0; }; set -e; \
	version=$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_python_version())'); \
	[ -d $(VENV)/torch ] || micromamba create -q -y -p $(CURDIR)/$(VENV)/torch -c conda-forge python=$$version pytorch-cpu pip; \
	$(VENV)/torch/bin/python -m pip --disable-pip-version-check install --quiet 'transformers>=5.27' openai; \
	$(VENV)/torch/bin/python -c 'import torch'; \
	packages=lib/python$$version/site-packages; \
	PYTHONPATH=$(CURDIR):$(CURDIR)/$(VENV)/torch/$$packages:$(CURDIR)/$(VENV)/$$packages $(VENV)/torch/bin/python -m pytest \
		--release tests/ext/test_torch_tensors.py tests/e2e/test_chat_model.py \
		'tests/benchmarks/test_every_script.py::test_a_script_prints_its_figures[chat_model]' \
		'tests/e2e/test_released_examples.py::test_a_changed_example_passes_in_its_old_form[chat_model]' $(ARGS)

# The Rust tests link to the library of the Python in .venv.
LIBPYTHON = $(shell $(BIN)/python -c 'import sysconfig; print(sysconfig.get_config_var("LIBDIR"))')
# conda-forge's Python calls itself static, but has only a shared library. So PyO3 is told of that library, if it exists.
MINOR = $(shell $(BIN)/python -c 'import sysconfig; print(sysconfig.get_python_version())')
PYO3_CONFIG := $(CURDIR)/$(VENV)/pyo3.txt
SHARED = $(if $(wildcard $(LIBPYTHON)/libpython$(MINOR).so),PYO3_CONFIG_FILE=$(PYO3_CONFIG))
CARGO = cd engine && $(SHARED) PYO3_PYTHON=$(CURDIR)/$(BIN)/python cargo
check: $(VENV)/.installed ## Check the style, the types, the architecture, the released API and the Rust code
ifneq ($(shell command -v cargo),)
	@test -f $(PYO3_CONFIG) || printf '%s\n' version=$(MINOR) shared=true lib_name=python$(MINOR) lib_dir=$(LIBPYTHON) >$(PYO3_CONFIG)
	$(CARGO) fmt --check
	$(CARGO) clippy --quiet --locked --all-targets -- -D warnings
	export LD_LIBRARY_PATH=$(LIBPYTHON) && $(CARGO) test --quiet --locked
else
	@echo "The Rust code is not checked, because cargo is not on the PATH."
endif
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy --platform linux rpcnet
	$(BIN)/mypy --platform darwin --no-warn-unreachable --cache-dir .mypy_cache/darwin rpcnet
	$(BIN)/mypy --platform win32 --no-warn-unreachable --cache-dir .mypy_cache/win32 rpcnet
	$(BIN)/mypy --platform linux examples tests/campaign docs/_site hatch_build.py
	$(BIN)/python -m pytest -q tests/test_architecture.py tests/test_class_kinds.py tests/test_exports.py tests/test_released_api.py

format: $(VENV)/.installed ## Format the code, and update the tables in the documentation
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/python docs/_site/tables.py

clean: ## Remove .venv, builds and caches
	rm -rf $(VENV) engine/target $(ENGINE) $(dir $(ENGINE))_native_missing.txt .site .pytest_cache .mypy_cache .ruff_cache .hypothesis .fuzz .coverage

# --- Builds and documentation

engine: python ## Build the native QUIC engine, and fail if that is not possible
	RPCNET_BUILD_ENGINE=required $(PYTHON) hatch_build.py

WHEELS := dist
wheels: | $(BIN)/pip ## Build a wheel with the engine, for users of this system without Rust
	RPCNET_BUILD_ENGINE=required $(BIN)/python -m pip --disable-pip-version-check wheel --no-deps --wheel-dir $(WHEELS) .
	@ls $(WHEELS)/*.whl

MKDOCS := NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs
docs: $(VENV)/.installed-docs ## Serve the documentation site
	$(MKDOCS) serve --livereload --no-strict $(ARGS)

site: $(VENV)/.installed-docs ## Build the documentation site; warnings are errors
	$(MKDOCS) build $(ARGS)

# --- Measurements and random tests

bench: prepare $(VENV)/.installed-bench ## Compare rpcnet with other libraries
	$(BIN)/python benchmarks/bench.py $(ARGS)

bench-stable: prepare ## Count the instructions of calls, and compare them with the baseline
	$(BIN)/python benchmarks/stable.py $(ARGS)

campaign: $(VENV)/.installed ## Run random clusters, faults and loads for an hour
	PYTHONPATH=tests $(BIN)/python -m campaign.run $(ARGS)

mutations: $(VENV)/.installed ## Check that the campaign detects deliberate bugs
	PYTHONPATH=tests $(BIN)/python -m campaign.mutations.run $(ARGS)

fuzz: prepare $(VENV)/.installed-fuzz ## Feed mutated input to every decoder
	$(BIN)/python tests/fuzz/run.py $(ARGS)

# --- Tests in other environments

# Most of these tests wait for hosts, so two run at a time. Those that load or measure the machine run alone.
# Exit code 5 means that ARGS selects no test in a group.
NET := tests/realnet
PARALLEL := $(NET)/test_killed_processes.py $(NET)/test_stopped_callee.py $(NET)/test_real_dns.py $(NET)/test_runbooks.py
test-net: prepare ## Test real faults on hosts in network namespaces
	$(BIN)/python -m pytest -n 2 $(NET)/test_real_networks.py $(ARGS) || [ $$? = 5 ]
	$(BIN)/python -m pytest -n 2 $(PARALLEL) $(ARGS) || [ $$? = 5 ]
	$(BIN)/python -m pytest $(NET) $(addprefix --ignore=,$(NET)/test_real_networks.py $(PARALLEL)) $(ARGS) || [ $$? = 5 ]

# If the native engine is installed, the other targets use aioquic only where a test asks for it.
QUIC_TESTS = $(shell find tests -name 'test_quic*.py' -o -name test_early_calls.py -o -name test_resumption.py \
	-o -name test_streams.py -o -name test_two_way.py -o -name 'test_hostile*.py' -o -name 'test_bad_*.py')
test-aioquic: $(VENV)/.installed ## Run all tests of connections on aioquic
	RPCNET_ENGINE=aioquic $(PYTEST) $(QUIC_TESTS) $(ARGS)

test-uncapped: prepare ## Try the newest Trio, aioquic and cloudpickle, beyond their upper bounds
	rm -rf $(VENV)/uncapped
	$(PIP) --no-warn-conflicts --target $(VENV)/uncapped trio aioquic cloudpickle
	@ls -d $(VENV)/uncapped/trio-* $(VENV)/uncapped/aioquic-* $(VENV)/uncapped/cloudpickle-*
	RPCNET_ENGINE=aioquic PYTHONPATH=$(CURDIR)/$(VENV)/uncapped $(PYTEST) --short $(QUIC_TESTS) \
		tests/util/test_trio_internals.py tests/handlers tests/sim/simulated_world tests/ext/test_guest_driver.py $(ARGS)
	PYTHONPATH=$(CURDIR)/$(VENV)/uncapped $(PYTEST) tests/ext/futures/test_executor.py \
		tests/ext/futures/test_executor_globals.py tests/ext/futures/test_executor_idioms.py $(ARGS)

# The package changes the log of every instrumented program, and needs its own version of the SDK.
test-log-export: $(VENV)/.installed ## Test the log with OpenTelemetry's logging instrumentation
	rm -rf $(VENV)/log-export
	$(PIP) --no-warn-conflicts --target $(VENV)/log-export 'opentelemetry-instrumentation-logging>=0.66b1' 'opentelemetry-distro>=0.66b1'
	PYTHONPATH=$(CURDIR)/$(VENV)/log-export $(BIN)/python -m pytest --release tests/e2e/test_auto_instrumentation.py -k exported $(ARGS)

test-newest: prepare $(BIN)/uv ## Test Python 3.15 with the newest packages
	.ci/versions newest $(ARGS)

test-lowest: prepare $(BIN)/uv ## Test Python 3.14 with the lowest allowed packages
	.ci/versions lowest $(ARGS)

test-windows: $(BIN)/uv ## Test a Windows build of Python under Wine
	.ci/wine $(ARGS)

test-macos: $(VENV)/.installed $(BIN)/uv ## Link the engine for macOS, and test without the interfaces that only Linux has
	.ci/macos $(ARGS)

test-pythons: $(VENV)/.installed-release ## Test the wheel and the source distribution on the oldest and the newest Python
	$(BIN)/python -m pytest tests/packages $(ARGS)

# The remaining rules prepare the targets above.

# Tests and benchmarks use the native engine if it can be built, which needs cargo and a C compiler.
prepare:
	@$(MAKE) --silent --jobs 2 $(ENGINE) $(VENV)/.installed

$(ENGINE): hatch_build.py $(wildcard engine/Cargo.* engine/*.rs engine/src/*.rs engine/src/*/*.rs engine/src/*/*/*.rs) | python
	@$(PYTHON) hatch_build.py

python:
	@test -n "$(PYTHON)" || { echo "rpcnet needs Python 3.14 or newer on the PATH"; exit 1; }

# pip before 23.3 takes several times as long to choose among the files of a package.
$(BIN)/pip: | python
	@echo "Creating a virtual environment in $(VENV)."
	$(PYTHON) -m venv $(VENV)
	$(PIP) --no-compile 'pip>=23.3'

$(BIN)/uv: | $(BIN)/pip
	$(PIP) $(if $(CONSTRAINTS),--constraint $(CONSTRAINTS)) uv

$(VENV)/.installed-demo: pyproject.toml $(CONSTRAINTS) | $(BIN)/pip
	@echo "Installing the packages that the demo needs."
	$(INSTALL) '.[cli]'
	@touch $@

# Releases up to 0.12.0 write the mirrored trees that a test opens. They need these packages instead of, or besides,
# those in .venv: see tests/test_released_api.py.
$(VENV)/older-packages/.installed: Makefile | $(BIN)/pip
	rm -rf $(@D)
	$(PIP) --no-deps --target $(@D) aioquic==1.9.3 service-identity==26.1.0
	@touch $@

$(VENV)/.installed: pyproject.toml $(CONSTRAINTS) | $(BIN)/pip $(VENV)/older-packages/.installed
	@echo "Installing the packages that the tests need."
	$(INSTALL) '.[dev]'
	@touch $@

$(VENV)/.installed-bench: $(VENV)/.installed
	$(INSTALL) '.[dev,bench]'
	@touch $@

$(VENV)/.installed-interop: $(VENV)/.installed
	$(INSTALL) '.[dev,interop]'
	@touch $@

$(VENV)/.installed-generators: tests/ext/generators/install tests/ext/generators/package.json | $(BIN)/pip
	sh $< $(BIN)/python && touch $@ || echo "The generators of clients could not be installed, so their tests are skipped."

$(VENV)/.installed-docs: $(VENV)/.installed
	$(INSTALL) '.[dev,docs]'
	@touch $@

$(VENV)/.installed-release: $(VENV)/.installed
	$(INSTALL) '.[dev,release]'
	@touch $@

$(VENV)/.installed-fuzz: $(VENV)/.installed
	$(INSTALL) '.[dev,fuzz]'
	@touch $@
