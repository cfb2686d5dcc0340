# `make` alone lists the targets.

PYTHON_ENV := .venv/bin
LOCK_ENV   := build/lock-venv
PYTEST_ARGS ?=

.DEFAULT_GOAL := help
.PHONY: help setup demo demo-database drill test test-all fast lab disasters drills lint format bench lock clean

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

setup: ## install what is missing; leaves the command at .venv/bin/drkit
	@tools/setup
	@$(PYTHON_ENV)/python -m compileall -qq -j0 drkit .venv/lib || true # some packages ship files that are not valid Python

demo: ## back up a cluster in containers, destroy it and restore it
	@tools/setup --demo
	@if tools/engine; then \
		$(PYTHON_ENV)/python -m demo cluster; \
	else \
		echo 'NOT SHOWN: the cluster needs Docker; showing a single database instead' >&2; \
		$(PYTHON_ENV)/python -m demo shop; \
	fi

demo-database: setup ## back up one PostgreSQL database, drop it and restore it; needs no Docker
	@$(PYTHON_ENV)/python -m demo shop

drill: setup ## kill the lab's PostgreSQL primary and measure how long users would have noticed
	@tools/engine
	@$(PYTHON_ENV)/python -m demo drill

# More processes than cores, because many tests wait for servers.
# A crashed worker ends the run: xdist can wait forever after it has replaced one.
PYTEST   := $(PYTHON_ENV)/python -m pytest --numprocesses=3 --dist=loadgroup --max-worker-restart=0
# Power cuts test the lab rather than drkit and take minutes, so they are left to `make lab`.
LAB_CORE := tests/e2e/test_lab_workload.py tests/e2e/test_sample_cluster.py -k 'not power_cut'

test: lint docs ## what CI runs: lint, unit, contract and security tests, and the core of the lab
	@tools/prometheus || echo 'NOT TESTED: the alert rules, which need promtool' >&2
	@tools/tmp-in-memory $(PYTEST) --junit-xml=build/junit.xml -m 'not docker' tests/unit tests/contract tests/security
	@if tools/engine; then \
		$(PYTEST) --numprocesses=0 --junit-xml=build/junit-lab.xml $(LAB_CORE); \
	else \
		echo 'NOT TESTED: the container lab, which needs Docker' >&2; \
	fi

test-all: lint docs fast lab ## run everything except disasters and drills

fast: setup ## run the tests that need no cluster (choose with PYTEST_ARGS="tests/unit -k name")
	@$(PYTEST) -m 'not docker' $(PYTEST_ARGS)

lab: setup ## run the tests that need a cluster
	@tools/engine
	@$(PYTEST) -m 'docker and not disaster and not drill' $(PYTEST_ARGS)

disasters: setup ## destroy clusters and restore them in every mode, with interruptions
	@tools/engine
	@$(PYTEST) -m disaster $(PYTEST_ARGS)

# One at a time: a second lab starves the probes, which makes drills invalid.
drills: setup ## run every bundled drill scenario on the sample workload
	@tools/engine
	@$(PYTEST) --numprocesses=0 -m drill $(PYTEST_ARGS)

lint: setup ## check style, formatting, layers and types
	@$(PYTHON_ENV)/ruff check .
	@$(PYTHON_ENV)/ruff format --check .
	@$(PYTHON_ENV)/lint-imports --no-cache --no-logo
	@$(PYTHON_ENV)/mypy

.PHONY: docs
docs: setup ## build the documentation into build/site, and check its links
	@$(PYTHON_ENV)/mkdocs build

format: setup ## fix formatting and what ruff can fix safely
	@$(PYTHON_ENV)/ruff check --fix .
	@$(PYTHON_ENV)/ruff format .

bench: setup ## measure side by side (BENCH_ARGS="--only restore" to choose); results are kept in bench/results/
	@$(PYTHON_ENV)/python -m bench $(BENCH_ARGS)

# One resolution for every supported Python and platform, with hashes and without addresses.
COMPILE = $(LOCK_ENV)/bin/uv pip compile --quiet --universal --python-version 3.11 --upgrade \
	--generate-hashes --no-emit-index-url --no-header

lock: ## resolve the dependencies again and rewrite the lock files
	@python3 -m venv $(LOCK_ENV)
	@$(LOCK_ENV)/bin/python -m pip install --quiet uv
	@$(COMPILE) --extra notify --output-file requirements.lock pyproject.toml
	@$(COMPILE) --extra dev --output-file requirements-dev.lock pyproject.toml
	@$(COMPILE) --group image-build --output-file requirements-build.lock

clean: ## remove the virtual environment, caches and build output
	rm -rf .venv build dist .hypothesis .mypy_cache .pytest_cache .ruff_cache .coverage
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
