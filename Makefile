# `make` alone lists the targets.

PYTHON_ENV := .venv/bin
LOCK_ENV   := build/lock-venv
PYTEST_ARGS ?=
# Without cached bytecode, each pytest process would compile all tests again.
unexport PYTHONDONTWRITEBYTECODE

MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
.PHONY: help setup demo demo-database lab console test test-slow test-all test-release test-real durations lint format bench lock clean chart push-image

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

setup: ## install what is missing; leaves the command at .venv/bin/drkit
	@tools/setup
	@$(PYTHON_ENV)/python -m compileall -qq -j0 -x /cloudflare/ drkit lab .venv/lib || true # some packages ship files that are not valid Python

demo: ## protect a cluster in containers, undo a mistake, cut a node's power, lose everything and rebuild
	@tools/setup --lab
	@if tools/engine; then \
		$(PYTHON_ENV)/python -m drkit_lab.demo cluster; \
	else \
		echo 'NOT SHOWN: the cluster needs Docker; showing a single database instead' >&2; \
		$(MAKE) --no-print-directory demo-database; \
	fi

demo-database: ## back up one PostgreSQL database, drop it and restore it; needs no Docker
	@tools/setup --demo
	@$(PYTHON_ENV)/python -m drkit_lab.demo shop

lab: ## open a shell on a practice cluster in containers, to type the tutorial
	@tools/setup --lab
	@tools/engine
	@$(PYTHON_ENV)/drkit lab shell

console: ## open the web console on the recording of the last demo
	@test -x $(PYTHON_ENV)/python || { echo 'no demo has run yet: make demo' >&2; exit 1; }
	@$(PYTHON_ENV)/python -m drkit_lab.demo.recording show

.PHONY: acceptance
acceptance: ## test drkit in an empty Hetzner project; states the cost and asks (ARGS=--lab: against the stand-ins)
	@tools/setup --demo
	@$(if $(filter --lab,$(ARGS)),tools/engine)
	@$(PYTHON_ENV)/python -m drkit_lab.acceptance $(ARGS)

PYTEST = $(PYTHON_ENV)/python -m pytest $(PYTEST_ARGS)

test: setup ## lint, run the quick tests, and lose and restore a cluster if Docker can run
	@tools/prometheus || echo 'NOT TESTED: the alert rules, which need promtool' >&2
	@if tools/engine; then \
		$(MAKE) stages-labs-and-quick STAGES=quick CHECKS=lint; \
	else \
		echo 'NOT TESTED, because Docker cannot run here:' >&2; \
		$(PYTHON_ENV)/python -m pytest --collect-only --quiet --stage=quick -m docker | grep :: >&2; \
		$(MAKE) stages-labs-and-quick STAGES=quick CHECKS=lint DOCKER_OPTION=--no-docker; \
	fi

test-slow: setup ## build the documentation, and run the slow tests; CI runs this after `make test`
	@tools/prometheus
	@tools/engine
	@$(MAKE) --jobs=2 stages-labs stages-docs STAGES=slow
	@$(MAKE) stages-processes stages-alone STAGES=slow

# By default, a run is named after the contents of the checkout, so that a change starts a new one.
RUN ?= $(shell git ls-files -z --cached --others --exclude-standard | xargs -0 cat 2>/dev/null | sha256sum | cut -c -12)

RESUMABLE = PYTEST_ARGS='--no-skips --passed=build/passed/$(RUN)-$@ $(PYTEST_ARGS)'
LAST_RUN := build/passed/last

test-all: setup ## run all but the release tests, in two hours; continues after an interruption, and with RUN=NAME also after a change
	@tools/prometheus
	@tools/engine
	@$(MAKE) --keep-going stages-labs-and-quick stages-processes stages-alone STAGES='quick slow hours' CHECKS='lint docs' $(RESUMABLE)
	@mv build/passed/$(RUN)-$@ $(LAST_RUN)

test-release: setup ## test the finished parts, and other clusters, systems and versions, in two hours; continues like test-all
	@tools/prometheus
	@tools/engine
	@$(MAKE) --keep-going stages-labs stages-processes stages-alone STAGES=release $(RESUMABLE)
	@$(PYTHON_ENV)/python -m bench --quick # fails if a part of the benchmark is broken, never because of a timing
	@mv build/passed/$(RUN)-$@ $(LAST_RUN)

durations: setup ## record the times of the last test-all or test-release for the budget; FILES="tests/…" runs and records these
ifdef FILES
	@rm -f build/passed/files
	@tools/tmp-in-memory $(PYTEST) --no-skips --passed=build/passed/files $(FILES)
	@$(PYTHON_ENV)/python -m tests.support.durations build/passed/files
else
	@$(PYTHON_ENV)/python -m tests.support.durations --whole-stages $(LAST_RUN)
endif

.PHONY: stages-labs-and-quick stages-labs stages-quick stages-docs stages-processes stages-alone

# A lab mostly waits. But only the quick tests fit beside it: slower ones would starve, and run into their time limits.
stages-labs-and-quick:
	@$(MAKE) --jobs=2 stages-labs stages-quick

# One test at a time, because a second lab would starve the first.
stages-labs:
	@$(PYTEST) $(STAGES:%=--stage=%) -m docker --junit-xml=build/labs.xml $(DOCKER_OPTION)

stages-quick:
	@tools/in-background $(MAKE) $(CHECKS)
	@tools/in-background $(MAKE) stages-processes STAGES=quick WORKERS=1

stages-docs:
	@tools/in-background $(MAKE) docs

# More processes than cores, because many tests wait for servers.
WORKERS = 3

# A crashed worker ends the run: xdist can wait forever after it has replaced one.
stages-processes:
	@tools/tmp-in-memory $(PYTEST) $(STAGES:%=--stage=%) -m 'not (docker or alone)' \
		--junit-xml=build/processes-$(lastword $(STAGES)).xml --numprocesses=$(WORKERS) --dist=loadfile --max-worker-restart=0

stages-alone:
	@$(PYTEST) $(STAGES:%=--stage=%) -m alone --junit-xml=build/alone.xml

.PHONY: fuzz replay
MINUTES ?= 30
PLAY = tools/tmp-in-memory $(PYTHON_ENV)/python -m tests.histories
SEARCH_OPTIONS = $(if $(SEED),--seed=$(SEED)) $(if $(HISTORIES),--histories=$(HISTORIES))
DISASTER_OPTIONS = $(if $(DISASTERS),--applications=25 --reduce=0 --disasters $(filter-out all,$(DISASTERS)))

fuzz: setup ## search generated histories for lost data (MINUTES=30, SEED=NUMBER, DISASTERS=all, HISTORIES=200); needs root
	@$(PLAY) fuzz --minutes=$(MINUTES) $(SEARCH_OPTIONS) $(DISASTER_OPTIONS)

replay: setup ## play a story of `make fuzz` again (STORY=FILE)
	@$(PLAY) replay $(STORY)

.PHONY: coverage
OF ?= test test-slow

coverage: setup ## measure the branch coverage of CI's tests (OF=test-all for more); the report is in build/coverage
	@$(PYTHON_ENV)/python -m tools.branch_coverage $(MAKE) --keep-going $(OF)

DRKIT_LAB_REAL ?= 1

test-real: setup ## restore and drill on the released k3s, CloudNativePG and Traefik; needs a container registry
	@tools/engine
	@DRKIT_LAB_REAL=$(DRKIT_LAB_REAL) $(PYTEST) -m real --no-skips --junit-xml=build/$@.xml

lint: setup ## check style, formatting, layers, shell scripts, the tests' time budget and types
	@$(PYTHON_ENV)/ruff check .
	@$(PYTHON_ENV)/ruff format --check .
	@$(PYTHON_ENV)/lint-imports --no-cache --no-logo
	@$(PYTHON_ENV)/python -m tools.shell_scripts
	@$(PYTHON_ENV)/python -m tests.support.budget
	@$(PYTHON_ENV)/mypy

.PHONY: docs
docs: setup ## build the documentation into build/site, and check its links
	@$(PYTHON_ENV)/python -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs --doctree-dir build/doctrees . build/site

chart: setup ## generate the Helm chart's schema, default values and examples again
	@$(PYTHON_ENV)/python -m tools.chart

push-image: ## build the image and copy it to your nodes, without a registry (ARCH=arm64 to choose)
	@tools/push-image

format: setup ## fix formatting and what ruff can fix safely
	@$(PYTHON_ENV)/ruff check --fix .
	@$(PYTHON_ENV)/ruff format .

bench: setup ## measure side by side (BENCH_ARGS="--only restore" to choose); results are kept in bench/results/
	@$(PYTHON_ENV)/python -m bench $(BENCH_ARGS)

.PHONY: dist
PARTS ?= python chart linux-amd64 linux-arm64 amd64 arm64 checksums

dist: setup ## build and test the files of a release in dist/ (PARTS="python chart" for no images)
	@rm -rf dist
	@tools/dist $(PARTS)

# One resolution for every supported Python and platform, with hashes and without addresses.
COMPILE = $(LOCK_ENV)/bin/uv pip compile --quiet --universal --python-version 3.11 --upgrade \
	--generate-hashes --no-emit-index-url --no-header

lock: ## resolve the dependencies again and rewrite the lock files
	@python3 -m venv $(LOCK_ENV)
	@$(LOCK_ENV)/bin/python -m pip install --quiet uv
	@$(COMPILE) --extra notify --output-file requirements.lock pyproject.toml
	@$(COMPILE) --extra dev --output-file requirements-dev.lock pyproject.toml
	@$(COMPILE) --group build --output-file requirements-build.lock

clean: ## remove the virtual environment, caches and build output
	rm -rf .venv build dist .hypothesis .mypy_cache .pytest_cache .ruff_cache .coverage
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
