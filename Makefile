# Each target installs what it needs into .venv; stamp files skip the installation on later calls.
VENV   ?= .venv
BIN    := $(VENV)/bin
# Ray, ONNX Runtime and others have no build for a later Python yet.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= $(shell for p in python$(PYTHON_VERSION) python3; do \
  "$$p" --version 2>/dev/null | grep -qF 'Python $(PYTHON_VERSION).' && echo "$$p" && break; done)
WORKERS ?= 2
# Compiling all modules would take most of pip's time; Python compiles the ones it needs on first import. Many containers
# forbid it to keep that bytecode, and each of a demo's dozen processes would then compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
PIP := $(BIN)/python -m pip install --quiet --quiet --disable-pip-version-check --no-compile --constraint constraints.txt
# uv installs in a tenth of pip's time, and shows its progress. It does not read pip's settings, so it is given pip's
# folders of wheels, which may hold a smaller build of PyTorch. Where uv fails, as behind a private index, pip takes over.
UV := $(BIN)/uv pip install --python $(BIN)/python --constraint constraints.txt $(addprefix --find-links=,$(PIP_FIND_LINKS))
install_packages = $(UV) $(1) || { echo "uv failed, so pip installs the packages; a few minutes, once"; $(PIP) $(1); }
PYTEST := $(BIN)/python -m pytest -q $(PYTEST_OPTIONS)
SDK := sdk/dist/types/api.d.ts
# MONAI and PyTorch Geometric import only with a PyTorch that still has TorchScript. This is the last such release.
OLDER_TORCH_VERSION := 2.15.0
OLDER_TORCH := $(VENV)/older-torch/site-packages/.installed-$(OLDER_TORCH_VERSION)

.DEFAULT_GOAL := help
.PHONY: help demo demo-private demo-devices install test test-training test-others essential slow explore gpu windows check format lint types docs sdk phone packaging smoke lowest bench clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

install: $(VENV)/.hansa-dev $(VENV)/flower/.installed $(OLDER_TORCH) $(VENV)/.model $(VENV)/packaging/.linters ## install what the tests and checks need

demo: $(VENV)/.hansa-base ## go from four hospitals' CSV files to predictions, with a hub and nodes as local processes
	@$(BIN)/hansa demo

demo-private: demo

demo-devices: $(SDK) $(VENV)/.hansa-devices ## train a keyboard on virtual phones, and join from your browser; needs Node.js 26
	@cd examples/keyboards && exec $(abspath $(BIN))/python -m demo

# With xdist, each worker would import every test file and every library. Two processes with their own folders do most of
# that only once. These folders take about half of the time.
TRAINING_TESTS := src $(addprefix tests/,aggregation algorithms analytics attacks auditing data export generated horizontal learners simulation)

test: $(VENV)/.hansa-dev ## run the doctests and every test that is not marked slow
	@$(MAKE) --no-print-directory --jobs 2 --keep-going test-training test-others

# Its output is held back until it ends, so that the two do not mix.
test-training:
	@output=$$($(PYTEST) -m "not slow" $(TRAINING_TESTS) 2>&1); status=$$?; printf '\n%s\n' "$$output"; exit $$status

test-others:
	@$(PYTEST) -m "not slow" $(addprefix --ignore=,$(TRAINING_TESTS)) tests docs README.md

# Without npm, the tests that need the TypeScript SDK skip.
SLOW_NEEDS := $(VENV)/.hansa-dev $(VENV)/flower/.installed $(OLDER_TORCH) $(VENV)/.model $(if $(shell command -v npm),$(SDK))
TESTS ?= tests

SLOW_PYTEST := PYTHONPATH=$(abspath $(VENV)/flower) $(PYTEST) -n $(WORKERS) --dist worksteal --durations=20 -ra --ignore=tests/windows

essential: $(SLOW_NEEDS) ## run the slow tests in TESTS that every commit must pass
	@$(SLOW_PYTEST) -m "slow and essential and not explore" $(TESTS)

slow: $(SLOW_NEEDS) ## run the slow tests in TESTS, with the fixed cases of each grid
	@$(SLOW_PYTEST) -m "slow and not explore" $(TESTS)

explore: $(SLOW_NEEDS) ## search for new faults with the other cases of the grids in TESTS; all take hours
	@$(SLOW_PYTEST) -m explore $(TESTS)

gpu: $(VENV)/.hansa-dev ## compare runs on this machine's GPU with those on its CPU; skips without a GPU
	@$(PYTEST) -n $(WORKERS) tests/gpu

windows: $(VENV)/windows/.installed ## test a Windows Python under Wine against a Linux hub; needs Wine, MinGW and micromamba
	@HANSA_TEST_WINDOWS=$(abspath $(VENV)/windows) $(PYTEST) tests/windows

check: types docs lint ## style, types, imports, public names and the documentation
	@SITE=site $(BIN)/python -m pytest -q -m "not slow" tests/test_architecture.py tests/test_public_names.py tests/docs/test_site.py tests/docs/test_search.py

format: $(VENV)/.hansa-dev ## format the Python code, and wrap the Markdown
	@$(BIN)/ruff format --quiet
	@$(BIN)/rumdl fmt --silent

lint: $(VENV)/.hansa-dev
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/rumdl check --quiet
	@$(BIN)/lint-imports --no-cache

types: $(VENV)/.hansa-dev
	@$(BIN)/mypy

docs: $(VENV)/.hansa-dev ## build the documentation into site/; a warning is an error
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict  # not --quiet, which hides the warnings from --strict too

sdk: $(SDK) ## lint, type-check and test the TypeScript SDK; needs Node.js 26
	@npm run --silent --prefix sdk check

phone: $(SDK) ## bundle the Expo example for Android and iOS, and run the golden vectors under Hermes; installs React Native
	@npm ci --silent --ignore-scripts --no-audit --prefix examples/phone_app
	@npm run --silent --prefix examples/phone_app check
	@npm run --silent --prefix sdk hermes

packaging: $(VENV)/packaging/.linters ## lint the Dockerfile, the compose file and the systemd units
	@packaging/check $(VENV)/packaging/bin

smoke: $(VENV)/.hansa-base ## install from a wheel, at the lowest versions, and from a git URL; each trains on real data
	@$(BIN)/python packaging/smoke.py

lowest: $(VENV)/.hansa-base ## run the demo and the databases' tests with the lowest versions of all of the extra site
	@$(BIN)/python packaging/lowest.py

bench: $(VENV)/.hansa-dev ## run the benchmarks, each with its reference figure
	@$(BIN)/python -m bench

clean: ## remove the virtual environment, the built site and caches
	rm -rf $(VENV) site .mypy_cache .ruff_cache .pytest_cache .hypothesis sdk/dist sdk/node_modules

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "Hansa needs Python $(PYTHON_VERSION) on the PATH, or: make PYTHON=/path/to/python"; exit 1; }
	@echo "making $(VENV) with $(PYTHON)"
	@$(PYTHON) -m venv $(VENV)

$(BIN)/uv: | $(BIN)/python
	@$(PIP) uv

BASE    := --no-build-isolation --editable '.[site,sklearn]'
DEVICES := --no-build-isolation --editable '.[site,device,export,torch]'

$(VENV)/.hansa-base: pyproject.toml constraints.txt | $(BIN)/uv
	@echo "installing Hansa into $(VENV)"
	@$(call install_packages,--quiet hatchling editables)
	@$(call install_packages,$(BASE))
	@touch $@

$(VENV)/.hansa-devices: $(VENV)/.hansa-base
	@echo "installing PyTorch and the export of models into $(VENV)"
	@$(call install_packages,$(DEVICES))
	@touch $@

# constraints.txt is the complete pinned set, so its installation needs no dependency resolution.
$(VENV)/.hansa-dev: pyproject.toml constraints.txt | $(BIN)/uv
	@echo "installing Hansa with everything its development needs into $(VENV)"
	@$(call install_packages,--no-deps --requirement constraints.txt)
	@$(call install_packages,--quiet --no-build-isolation --editable '.[dev]')
	@touch $@ $(VENV)/.hansa-base

# flwr's version bounds conflict with constraints.txt, so it gets a folder of its own. Its other imports are in the dev set.
# The tests of scripts also run with earlier versions, and with a release candidate of Hydra, because 1.3 fails on Python 3.14.
$(VENV)/flower/.installed: Makefile | $(VENV)/.hansa-dev
	@echo "installing Flower into $(VENV)/flower"
	@$(PIP) --no-deps --upgrade --target $(VENV)/flower flwr==1.47.0 iterators==0.0.2
	@for version in 1.0 1.9 1.11 1.18; do \
	  $(PIP) --no-deps --upgrade --target $(VENV)/flower/extras/flwr-$$version flwr==$$version.0 || exit 1; done
	@$(PIP) --no-deps --upgrade --target $(VENV)/flower/extras/hydra hydra-core==1.4.0rc3 omegaconf==2.4.1rc2
	@touch $@

# The tests marked older_torch use this folder. It shares the dev set's other packages, which saves gigabytes of CUDA
# libraries. constraints.txt would forbid this version, so the installers run without it.
# Outside a folder named site-packages, a simulation would take PyTorch for the user's code, and digest its source.
$(OLDER_TORCH): | $(VENV)/.hansa-dev
	@echo "installing PyTorch $(OLDER_TORCH_VERSION) into $(@D)"
	@rm -rf $(@D)
	@$(BIN)/uv pip install --quiet --python $(BIN)/python $(addprefix --find-links=,$(PIP_FIND_LINKS)) \
	  --no-deps --target $(@D) torch==$(OLDER_TORCH_VERSION) \
	  || $(BIN)/python -m pip install --quiet --no-compile --no-deps --target $(@D) torch==$(OLDER_TORCH_VERSION)
	@touch $@

# Tests contact no other host, so the pretrained models that they use are downloaded here. Without them, those tests skip.
$(VENV)/.model: Makefile | $(VENV)/.hansa-dev
	@echo "downloading the pretrained models of the tests and tutorials (590 MB)"
	@HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_PROGRESS_BARS=1 $(BIN)/python -c "from huggingface_hub import snapshot_download; \
	  snapshot_download('sentence-transformers/all-MiniLM-L6-v2', allow_patterns=['*.json', 'model.safetensors', 'vocab.txt']); \
	  snapshot_download('facebook/dinov2-small', allow_patterns=['*.json', 'model.safetensors']); \
	  snapshot_download('timm/resnet18.a1_in1k', allow_patterns=['config.json', 'model.safetensors']); \
	  snapshot_download('distilbert/distilgpt2', allow_patterns=['config.json', 'generation_config.json', 'model.safetensors', 'tokenizer*.json', 'vocab.json', 'merges.txt'])" \
	  && touch $@ || echo "a model could not be downloaded, so its test will skip"

# Under Wine 8, the module platform crashes in _wmi, without which it works too.
$(VENV)/windows/.installed: pyproject.toml constraints.txt tests/windows/process_prng.c | $(VENV)/.hansa-dev
	@echo "installing a Windows Python into $(@D)"
	@rm -rf $(@D)
	@micromamba create --quiet --yes --prefix $(abspath $(@D))/python --platform win-64 --channel conda-forge python=$(PYTHON_VERSION)
	@rm $(@D)/python/DLLs/_wmi.pyd
	@x86_64-w64-mingw32-gcc -shared -o $(@D)/python/bcryptprimitives.dll tests/windows/process_prng.c
	@$(BIN)/uv pip install --quiet --python $(BIN)/python --python-platform windows --python-version $(PYTHON_VERSION) \
	  --target $(@D)/python/Lib/site-packages --constraint constraints.txt --editable '.[site]'
	@$(BIN)/python -m tests.windows.wine $(abspath $(@D))
	@touch $@

$(VENV)/packaging/.linters: packaging/linters.txt constraints.txt | $(BIN)/python
	@echo "installing the linters of packaging/ into $(VENV)/packaging"
	@$(BIN)/python -m venv $(VENV)/packaging
	@$(VENV)/packaging/bin/python -m pip install --quiet --quiet --disable-pip-version-check --constraint constraints.txt --requirement packaging/linters.txt
	@touch $@

sdk/node_modules/.package-lock.json: sdk/package-lock.json
	@command -v npm >/dev/null || { echo "the TypeScript SDK needs Node.js 26 or later, with npm, on the PATH"; exit 1; }
	@echo "installing the packages of sdk/"
	@npm ci --silent --ignore-scripts --no-audit --prefix sdk

# The build writes the types last, so one of their files marks it as complete.
$(SDK): sdk/node_modules/.package-lock.json $(wildcard sdk/src/*.ts sdk/src/*/*.ts sdk/scripts/* sdk/tsconfig*.json)
	@npm run --silent --prefix sdk build
