# Each target works on a fresh clone with Python >= 3.11 and make only: it makes .venv, installs, runs.

PYTHON ?= $(shell for p in python3 python3.13 python3.12 python3.11 .venv/bin/python; do \
	command -v $$p >/dev/null && $$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
VENV := .venv
BIN := $(VENV)/bin
CONSTRAINTS ?= constraints.txt
PIP := $(BIN)/python -m pip --disable-pip-version-check install --quiet
# The engine is built by a rule of its own, while pip installs.
INSTALL := RPCNET_BUILD_ENGINE=off $(PIP) $(if $(CONSTRAINTS),--constraint $(CONSTRAINTS)) --editable
PYTEST := $(BIN)/python -m pytest -n 2 --dist worksteal
ENGINE := rpcnet/_net/quic/_native.abi3.so

.PHONY: prepare demo quick test test-all coverage coverage-core determinism large test-net test-aioquic test-pythons test-newest test-lowest test-windows flood soak check check-engine format engine wheels bench bench-stable fuzz sim campaign mutations docs site python clean

# The demo needs a tenth of what the tests need, so it does not wait for the rest.
demo:
	@$(MAKE) --silent --jobs 2 $(ENGINE) $(or $(wildcard $(VENV)/.installed),$(VENV)/.installed-demo)
	$(BIN)/python -m rpcnet demo $(ARGS)

# The most important tests of each folder, in less than a minute: those marked quick.
# They do not wait for a first build of the engine, but never run on an outdated one.
quick: $(VENV)/.installed $(wildcard $(ENGINE))
	$(PYTEST) --short -m quick $$(grep -rl --include='test_*.py' 'pytest.mark.quick' tests) $(ARGS)

# The tests to run before each commit: all but those marked slow.
test: prepare
	$(PYTEST) --short $(ARGS)

# All tests, as in CI. With COVERAGE=1, also report which lines they do not run, and fail if there are too many.
ifdef COVERAGE
test-all: coverage
else
test-all: prepare
	$(PYTEST) $(ARGS)
endif

# What the tests do not run: of the machines nothing, and their own tests alone see to that; little of the rest.
# Tracing takes twice the time of the tests, so most whole runs of nodes go without it: tests/conftest.py says which.
coverage-core: prepare
	$(BIN)/python -m coverage erase
	$(BIN)/python -m coverage run -m pytest -n 2 --dist worksteal tests/core $(ARGS)
	$(BIN)/python -m coverage combine --quiet
	$(BIN)/python -m coverage report --include='rpcnet/_core/*' --fail-under=100

# Without the native engine, the file that uses it does not count.
NATIVE := $(BIN)/python -c 'import rpcnet._net.quic._native' 2>/dev/null
NATIVE_FILE := rpcnet/_net/quic/native_endpoint.py
coverage: coverage-core
	$(BIN)/python -m coverage run --omit='*/rpcnet/_core/*' -m pytest -n 2 --dist worksteal --ignore=tests/core $(ARGS)
	$(BIN)/python -m coverage combine --quiet --append
	$(BIN)/python -m coverage report --omit="rpcnet/_core/*$$($(NATIVE) || echo ',$(NATIVE_FILE)')" --fail-under=95

# Every simulation of the tests twice: what is not the same both times is a mistake, of the product or of the test.
determinism: prepare
	RPCNET_CHECK_DETERMINISM=1 $(BIN)/python -m pytest -n 2 --dist worksteal tests/sim $(ARGS)

large: prepare
	$(BIN)/python -m pytest tests/large $(ARGS)

# Hosts mostly wait for each other, so two networks stand beside each other; what loads or measures the machine has it
# for itself. Exit code 5 says that ARGS selects nothing there.
NET := tests/realnet
BESIDE := $(NET)/test_killed_processes.py $(NET)/test_stopped_callee.py $(NET)/test_real_dns.py $(NET)/test_runbooks.py
test-net: prepare
	$(BIN)/python -m pytest -n 2 $(NET)/test_real_networks.py $(ARGS) || [ $$? = 5 ]
	$(BIN)/python -m pytest -n 2 $(BESIDE) $(ARGS) || [ $$? = 5 ]
	$(BIN)/python -m pytest $(NET) $(addprefix --ignore=,$(NET)/test_real_networks.py $(BESIDE)) $(ARGS) || [ $$? = 5 ]

# The QUIC tests with the oldest and the newest supported aioquic, each in a folder that comes before the one in .venv.
# With the native engine installed, the other test runs use aioquic only where a test asks for it.
AIOQUIC := 1.7.0 1.9.3
QUIC_TESTS = $(shell find tests -name 'test_quic*.py' -o -name test_early_calls.py -o -name test_resumption.py \
	-o -name test_streams.py -o -name test_two_way.py -o -name 'test_hostile*.py' -o -name 'test_bad_*.py')
test-aioquic: $(addprefix test-aioquic-,$(AIOQUIC))
test-aioquic-%: $(VENV)/.installed
	$(PIP) --no-deps --upgrade --target $(VENV)/aioquic-$* aioquic==$*
	PYTHONPATH=$(VENV)/aioquic-$* $(BIN)/python -c 'import aioquic; assert aioquic.__version__ == "$*", aioquic'
	RPCNET_ENGINE=aioquic PYTHONPATH=$(VENV)/aioquic-$* $(PYTEST) $(QUIC_TESTS) $(ARGS)

# The packages as users get them, on every Python that is here; says which were missing.
test-pythons: $(VENV)/.installed-release
	$(BIN)/python -m pytest tests/packages $(ARGS)

# The contract, example and quick tests on Python 3.14 with the newest packages, and on 3.11 with the lowest allowed ones.
test-newest test-lowest: prepare $(BIN)/uv
	.ci/versions $(@:test-%=%) $(ARGS)

# The README's example, the commands and the simulated cluster on a Windows build of Python, under Wine.
test-windows: $(BIN)/uv
	.ci/wine $(ARGS)

flood: prepare
	$(BIN)/python benchmarks/flood.py $(ARGS)

soak: prepare
	$(BIN)/python benchmarks/soak.py $(if $(SOAK_SECONDS),--seconds $(SOAK_SECONDS)) $(ARGS)

check: $(VENV)/.installed check-engine
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy rpcnet
	$(BIN)/mypy --platform darwin --no-warn-unreachable --cache-dir .mypy_cache/darwin rpcnet
	$(BIN)/mypy --platform win32 --no-warn-unreachable --cache-dir .mypy_cache/win32 rpcnet
	$(BIN)/mypy examples campaign docs/_site hatch_build.py
	$(BIN)/python -m pytest -q tests/test_architecture.py tests/test_exports.py tests/test_released_api.py

# The Rust code, if cargo is available. The tests link to the library of the Python in .venv.
LIBPYTHON = $(shell $(BIN)/python -c 'import sysconfig; print(sysconfig.get_config_var("LIBDIR"))')
check-engine: export PYO3_PYTHON = $(CURDIR)/$(BIN)/python
check-engine: | $(BIN)/pip
ifneq ($(shell command -v cargo),)
	cd engine && cargo fmt --check
	cd engine && cargo clippy --quiet --locked --all-targets -- -D warnings
	cd engine && LD_LIBRARY_PATH=$(LIBPYTHON) cargo test --quiet --locked
else
	@echo "The Rust code is not checked, because cargo is not on the PATH."
endif

format: $(VENV)/.installed
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/python docs/_site/tables.py

# Tests and benchmarks use the native QUIC engine if it can be built, which needs cargo and a C compiler.
prepare:
	@$(MAKE) --silent --jobs 2 $(ENGINE) $(VENV)/.installed

# The same build, but a failure is an error.
engine: python
	RPCNET_BUILD_ENGINE=required $(PYTHON) hatch_build.py

$(ENGINE): hatch_build.py $(wildcard engine/Cargo.* engine/*.rs engine/src/*.rs engine/src/*/*.rs) | python
	@$(PYTHON) hatch_build.py

# A wheel for users without Rust: rpcnet with its engine, for this system and Python 3.11 or newer.
WHEELS := dist
wheels: | $(BIN)/pip
	RPCNET_BUILD_ENGINE=required $(BIN)/python -m pip --disable-pip-version-check wheel --no-deps --wheel-dir $(WHEELS) .
	@ls $(WHEELS)/*.whl

bench: prepare $(VENV)/.installed-bench
	$(BIN)/python benchmarks/bench.py $(ARGS)

bench-stable: prepare
	$(BIN)/python benchmarks/stable.py $(ARGS)

sim: $(VENV)/.installed
	$(BIN)/python -m rpcnet sim all $(ARGS)

fuzz: prepare $(VENV)/.installed-fuzz
	$(BIN)/python fuzz/run.py $(ARGS)

campaign: $(VENV)/.installed
	$(BIN)/python -m campaign.run $(ARGS)

mutations: $(VENV)/.installed
	$(BIN)/python -m campaign.mutations.run $(ARGS)

# The site of docs/: served while it is written, or built, where every warning is an error.
MKDOCS := NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs
docs: $(VENV)/.installed-docs
	$(MKDOCS) serve --livereload --no-strict $(ARGS)

site: $(VENV)/.installed-docs
	$(MKDOCS) build $(ARGS)

python:
	@test -n "$(PYTHON)" || { echo "rpcnet needs Python 3.11 or newer on the PATH"; exit 1; }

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

$(VENV)/.installed: pyproject.toml $(CONSTRAINTS) | $(BIN)/pip
	@echo "Installing the packages that the tests need."
	$(INSTALL) '.[dev]'
	@touch $@

$(VENV)/.installed-bench: $(VENV)/.installed
	$(INSTALL) '.[dev,bench]'
	@touch $@

$(VENV)/.installed-docs: $(VENV)/.installed
	$(INSTALL) '.[dev,docs]'
	@touch $@

$(VENV)/.installed-release: $(VENV)/.installed
	$(INSTALL) '.[dev,release]'
	@touch $@

$(VENV)/.installed-fuzz: $(VENV)/.installed
	$(INSTALL) '.[dev,fuzz]'
	@touch $@

clean:
	rm -rf $(VENV) engine/target $(ENGINE) $(dir $(ENGINE))_native_missing.txt .site .pytest_cache .mypy_cache .ruff_cache .hypothesis .fuzz .coverage
