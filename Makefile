# Requires git, make and Python 3.11 or later with venv. Everything else is installed into .venv.

# The system's Python comes first: it is an optimised build, and those of pyenv take a quarter longer for the tests.
PYTHON ?= $(shell /usr/bin/python3.11 -c 'import ensurepip' 2>/dev/null && echo /usr/bin/python3.11 || \
	command -v python3.11 || command -v python3)
VENV := .venv
BIN := $(VENV)/bin
JOBS ?= 2
# Variables and not options, so that pip also pins the tools that it installs to build a package.
INSTALL := PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check
APT_INSTALL := env DEBIAN_FRONTEND=noninteractive apt-get install -yqq --no-install-recommends

SEED ?= 1
SEEDS ?= 1000
FLAGS ?=
BENCH ?=

.PHONY: help cluster test unit functional long components acceptance systemd conformance simulate rehearsal mutants bench docs lint format upgrade clean distclean

help: ## List the targets
	@grep -E '^[a-z]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

# Reinstalled only if the requirements have changed. A stamp is written last, so a failed installation is repeated.
$(VENV)/.created: setup.cfg pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "raftkv needs Python 3.11 or later; run: make PYTHON=/path/to/python3.11"; exit 1; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@touch $@

$(VENV)/.product: $(VENV)/.created
	$(INSTALL) --editable .
	@touch $@

# The tests import few modules of these packages, so compiling all of them would be wasted.
$(VENV)/.tests: $(VENV)/.created
	$(INSTALL) --no-compile --editable '.[test]'
	@touch $@

$(VENV)/.installed: $(VENV)/.created
	$(INSTALL) --editable '.[dev]'
	@touch $@

cluster: $(VENV)/.product ## Run a cluster of three nodes on this machine until Ctrl-C
	@$(BIN)/raftkv cluster

test: $(VENV)/.tests ## Run the quick tests; the last line is "N passed, N failed, N skipped"
	@$(BIN)/python tests/run.py -j $(JOBS)

unit: $(VENV)/.tests ## Run only the quick unit tests
	@$(BIN)/python tests/run.py -j $(JOBS) --unit

functional: $(VENV)/.tests ## Run only the quick tests with real processes
	@$(BIN)/python tests/run.py -j $(JOBS) --functional

long: $(VENV)/.installed ## Run the tests that "make test" leaves out, except the acceptance tests
	@$(BIN)/python tests/run.py -j $(JOBS) --long $(FLAGS)

# Without them, these tests are skipped.
components: ## Install programs that some tests need (as root)
	@install="$(APT_INSTALL) $$(cat tests/components.txt)"; \
		$$install >/dev/null 2>&1 || { apt-get update -qq && $$install >/dev/null; }
	@# Debian has no Consul.
	@command -v consul >/dev/null || test -x .components/consul/bin/consul || \
		micromamba create -qy -p "$(CURDIR)/.components/consul" --override-channels -c conda-forge consul
	@test -d .components/etcd-3.5 || tests/unpack_etcd.sh .components/etcd-3.5
	@test -x .components/kubernetes/bin/kube-apiserver || micromamba create -qy -p "$(CURDIR)/.components/kubernetes" \
		--override-channels -c conda-forge kubernetes-server=1.34 kubernetes-client=1.34

.components/etcd-newest:
	@tests/unpack_etcd.sh $@ sid

acceptance: $(VENV)/.installed components .components/etcd-newest ## Run the full suites: upgrades, other programs, browsers
	@command -v npm >/dev/null || $(APT_INSTALL) npm >/dev/null
	@$(APT_INSTALL) debootstrap e2fsprogs iproute2 nftables postgresql qemu-system-common wine wine64 xfsprogs >/dev/null
	@test -d .components/debian-12 || tests/bootstrap_debian.sh .components/debian-12
	@test -f .components/windows/python.exe || micromamba create -qy -p "$(CURDIR)/.components/windows" \
		--platform win-64 --override-channels -c conda-forge python=3.11
	@for python in python3.11 python3.12 python3.13 python3.14; do \
		$$python -V >/dev/null 2>&1 || test -x .components/$$python/bin/python || \
		micromamba create -qy -p "$(CURDIR)/.components/$$python" -c conda-forge "python=$${python#python}"; \
	done
	@test -x .components/etcd-clients/bin/vault || micromamba create -qy -p "$(CURDIR)/.components/etcd-clients" \
		--override-channels -c conda-forge traefik=3.7 coredns=1.8 vault=2.0
	@test -x .components/actionlint/bin/actionlint || micromamba create -qy -p "$(CURDIR)/.components/actionlint" \
		--override-channels -c conda-forge actionlint
	@$(BIN)/python tests/run.py -j 1 --acceptance

systemd: $(VENV)/.tests ## Run the units under real systemd, in an emulated machine without a network (as root)
	@install="$(APT_INSTALL) debootstrap e2fsprogs qemu-system-x86"; \
		$$install >/dev/null 2>&1 || { apt-get update -qq && $$install >/dev/null; }
	@test -d .components/debian-12-systemd || \
		tests/bootstrap_debian.sh .components/debian-12-systemd linux-image-cloud-amd64,systemd-sysv,udev,dbus,sudo,curl
	@$(BIN)/python tests/run.py -j $(JOBS) tests.tools.systemd.scenarios

conformance: $(VENV)/.installed ## Run the tests of Kubernetes, etcd and aetcd against raftkv (FLAGS="etcd --only Watch")
	@test -d .components/etcd-3.5 || tests/unpack_etcd.sh .components/etcd-3.5
	@$(BIN)/python -m tests.tools.conformance $(FLAGS)

simulate: $(VENV)/.installed ## Simulate SEEDS=20000 clusters on all cores, and reduce failures (FLAGS="--start 20000 --json")
	@$(BIN)/python -m raftkv.testing --seeds $(SEEDS) --jobs 0 $(FLAGS)

rehearsal: $(VENV)/.installed ## Operate three real nodes for five minutes under checks (SEED=1-10 FLAGS="--jobs 3")
	@$(BIN)/python -m tests.tools.rehearsal --seed $(SEED) $(FLAGS)

mutants: $(VENV)/.installed ## Check that the tests detect some 700 deliberate errors (takes hours; can be resumed)
	@$(BIN)/python -m tests.tools.mutants --jobs $(JOBS) --resume _trial_temp_mutants.jsonl

bench: $(VENV)/.installed .components/etcd-newest ## Compare with etcd in 35 idle minutes; needs "make components" and wrk (BENCH="--only put-1 --update")
	@$(INSTALL) --editable '.[bench]' || \
		echo "the clients of other systems cannot be installed; their workloads are skipped"
	@mkdir -p data
	@$(BIN)/python -m benchmarks --brief --data data --json docs/performance.json --chart docs/performance.svg \
		--page docs/performance.md --readme README.md $(BENCH)

docs: $(VENV)/.installed ## Build the manual into docs/_build
	@$(BIN)/python docs/tables.py
	@$(BIN)/python -m sphinx -q -W --keep-going -b html docs docs/_build
	@echo "the manual is in docs/_build/index.html"

lint: $(VENV)/.installed ## Run ruff and mypy
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

format: $(VENV)/.installed ## Format the source
	@$(BIN)/ruff format .

upgrade: $(VENV)/.installed ## Write constraints.txt again, with the newest versions that setup.cfg allows
	@echo setuptools | $(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
		--custom-compile-command "make upgrade" --all-extras --output-file constraints.txt setup.cfg -

clean: ## Remove files of tests and builds; keeps the nodes' data
	rm -rf _trial_temp* docs/_build build dist .mypy_cache .ruff_cache .hypothesis
	find raftkv tests twisted benchmarks docs -name __pycache__ -prune -exec rm -rf {} +
	rm -f twisted/plugins/dropin.cache

distclean: clean ## Also remove the virtual environment and the data of "make cluster"
	rm -rf $(VENV) *.egg-info data/node1 data/node2 data/node3
