# Requires make and Python 3.14 or 3.15 with venv. Everything else is installed into .venv.

PYTHONS := 3.14 3.15
OLDEST := $(firstword $(PYTHONS))
NEWEST := $(lastword $(PYTHONS))
VENV := .venv
BIN := $(VENV)/bin
# Returns the first of the programs $(1) that has venv and one of the versions $(2).
find_python = $(shell for python in $(1); do $$python -c \
	'import ensurepip, sys; sys.exit("%d.%d" % sys.version_info[:2] not in "$(2)".split())' >/dev/null 2>&1 && \
	{ echo $$python; exit; }; done)
USER_PYTHON = $(or $(PYTHON),$(call find_python,python$(NEWEST) python$(OLDEST) python3,$(PYTHONS)),python3)
# The extra "dev" includes rocksdict, which has no wheels for Python 3.15.
DEV_PYTHON = $(or $(PYTHON),$(call find_python,$(BIN)/python python$(OLDEST) python3,$(OLDEST)))
python_advice = Install Python $(1) from your system or with 'uv python install $(1)', and run make again; PYTHON=PATH selects it.
JOBS ?= $(shell getconf _NPROCESSORS_ONLN | awk '{ print ($$1 < 8 ? $$1 : 8) }')
# Variables and not options, so that pip also pins the tools that it installs to build a package.
PIP := PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check >$(VENV)/install.log 2>&1
# Installs its argument. After a failure, the last lines say what to do.
install = echo "installing $(subst ',,$(lastword $(1))) into $(VENV)"; $(PIP) $(1) || { tail -n 25 $(VENV)/install.log; echo; \
	echo "The installation has failed with $$($(BIN)/python -V); see $(VENV)/install.log. It needs access to a package index."; \
	echo "If a package has no wheel for this Python, install a C compiler and Python's headers (gcc, python3-dev)."; \
	echo "Or remove $(VENV), which keeps its Python. $(call python_advice,$(OLDEST))"; exit 1; }
APT_INSTALL := env DEBIAN_FRONTEND=noninteractive apt-get install -yqq --no-install-recommends

SEED ?= 1
SEEDS ?= 1000
FLAGS ?=
BENCH ?=
# The modules of tests/acceptance that a patch of the client must pass.
CLIENT_MODULES := $(addprefix test_,client_package pythons windows other_systems example_types green_threads \
	frozen_clients recipes periodic_jobs elected_application surviving_applications leases_and_locks \
	semaphore_workers shared_partitions short_clients name_servers lost_network more_commands fleet web_workers django_jobs \
	impatient_callers unknown_outcomes uwsgi celery_beat editor_docs inherited_fences learned_members)

.PHONY: help cluster test unit functional long components acceptance systemd conformance simulate rehearsal stalls planted mutants released bench docs screenshot lint format upgrade clean distclean

help: ## List the targets
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 19

# Reinstalled only if the requirements have changed. A stamp is written last, so a failed installation is repeated.
$(VENV)/.created: setup.cfg pyproject.toml constraints.txt
	@python='$(USER_PYTHON)'; test -x $(BIN)/python -a -x $(BIN)/pip || { \
		$$python -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || \
			{ echo "$$python is missing or too old."; echo "$(call python_advice,$(NEWEST))"; exit 1; }; \
		$$python -c 'import ensurepip' 2>/dev/null || \
			{ echo "$$python lacks the module venv. On Debian and Ubuntu: sudo apt install python3-venv"; exit 1; }; \
		$$python -m venv $(VENV); }
	@touch $@

$(VENV)/.product: $(VENV)/.created
	@$(call install,--editable .)
	@touch $@

# The tests import few modules of these packages, so compiling all of them would be wasted.
$(VENV)/.tests: $(VENV)/.created
	@$(call install,--no-compile --editable '.[test]')
	@for engine in lmdb rocksdict; do $(PIP) --only-binary rocksdict $$engine || \
		echo "$$engine cannot be installed, so the tests of its engine are skipped"; done
	@touch $@

$(VENV)/.docs: $(VENV)/.created
	@$(call install,--editable '.[docs]')
	@touch $@

# Replaces an environment that "make cluster" or "make test" has created with another Python.
$(VENV)/.installed: setup.cfg pyproject.toml constraints.txt
	@python='$(DEV_PYTHON)'; version='import sys; print(*sys.version_info[:2], sep=".")'; \
		test -n "$$python" || { echo "The tools for development need Python $(OLDEST), for rocksdict."; \
			echo "$(call python_advice,$(OLDEST))"; exit 1; }; \
		wanted=$$($$python -c "$$version") || exit 1; \
		test ! -x $(BIN)/python || test "$$($(BIN)/python -c "$$version")" = $$wanted || \
			{ echo "creating $(VENV) again, with Python $$wanted for the tools for development"; $$python -m venv --clear $(VENV); }
	@$(MAKE) --silent $(VENV)/.created PYTHON='$(DEV_PYTHON)'
	@$(call install,--no-compile --editable '.[dev]')
	@touch $@ $(VENV)/.product $(VENV)/.tests $(VENV)/.docs

cluster: $(VENV)/.product ## Run a cluster of three nodes on this machine until Ctrl-C
	@$(BIN)/raftkv cluster

test: $(VENV)/.tests ## Run the quick tests; the last line is "N passed, N failed, N skipped" (FLAGS=--verbose)
	@$(BIN)/python tests/run.py -j $(JOBS) $(FLAGS)

unit: $(VENV)/.tests ## Run only the quick unit tests
	@$(BIN)/python tests/run.py -j $(JOBS) --unit $(FLAGS)

functional: $(VENV)/.tests ## Run only the quick tests with real processes
	@$(BIN)/python tests/run.py -j $(JOBS) --functional $(FLAGS)

long: $(VENV)/.installed ## Run the tests that "make test" leaves out, except the acceptance tests
	@$(BIN)/python tests/run.py -j $(JOBS) --long $(FLAGS)

# Without them, these tests are skipped.
components: ## Install programs that some tests need (as root)
	@install="$(APT_INSTALL) $$(cat tests/components.txt)"; \
		$$install >/dev/null 2>&1 || { apt-get update -qq && $$install >/dev/null; }
	@test "$$(node -p "parseInt(process.versions.node) >= $$(cat .node-version)")" = true || \
		{ echo "Install Node.js $$(cat .node-version) with npm, and run make again."; exit 1; }
	@# Debian has no Consul.
	@command -v consul >/dev/null || test -x .components/consul/bin/consul || \
		micromamba create -qy -p "$(CURDIR)/.components/consul" --override-channels -c conda-forge consul
	@test -d .components/etcd-3.5 || tests/unpack_etcd.sh .components/etcd-3.5
	@test -d .components/machine-root || \
		tests/bootstrap_debian.sh .components/machine-root python3-venv,systemd-sysv,dbus,sudo,curl,iproute2,openssh-server
	@test -x .components/kubernetes/bin/kube-apiserver || micromamba create -qy -p "$(CURDIR)/.components/kubernetes" \
		--override-channels -c conda-forge kubernetes-server=1.34 kubernetes-client=1.34

.components/etcd-newest:
	@tests/unpack_etcd.sh $@ sid

# One process more than cores, since most modules wait for much of their time.
acceptance: $(VENV)/.installed components .components/etcd-newest ## Run the full suites that are due: upgrades, other programs, browsers (FLAGS="test_way_back", FLAGS=--all)
	@$(APT_INSTALL) e2fsprogs firefox-esr gcc libc6-dev libnss3-tools postgresql qemu-system-common qemu-user wine wine64 xfsprogs >/dev/null
	@test -d .components/image-root || tests/bootstrap_debian.sh .components/image-root
	@test -f .components/windows/python.exe || micromamba create -qy -p "$(CURDIR)/.components/windows" \
		--platform win-64 --override-channels -c conda-forge python=$(OLDEST)
	@for version in $(PYTHONS); do tests/find_python.sh $$version >/dev/null || exit 1; done
	@test -x .components/etcd-clients/bin/vault || micromamba create -qy -p "$(CURDIR)/.components/etcd-clients" \
		--override-channels -c conda-forge traefik=3.7 coredns=1.8 vault=2.0
	@test -x .components/nginx-newest/sbin/nginx || micromamba create -qy -p "$(CURDIR)/.components/nginx-newest" \
		--override-channels -c conda-forge "nginx>=1.29.7"
	@test -x .components/actionlint/bin/actionlint || micromamba create -qy -p "$(CURDIR)/.components/actionlint" \
		--override-channels -c conda-forge actionlint
	@for platform in linux-64 linux-aarch64; do test -d .components/glibc-2.28-$$platform || \
		micromamba create -qy -p "$(CURDIR)/.components/glibc-2.28-$$platform" --platform $$platform \
		--override-channels -c conda-forge sysroot_$$platform=2.28 || exit 1; done
	@test -x .components/yq/bin/yq || micromamba create -qy -p "$(CURDIR)/.components/yq" \
		--override-channels -c conda-forge go-yq
	@test -x .components/rclone/bin/rclone || micromamba create -qy -p "$(CURDIR)/.components/rclone" \
		--override-channels -c conda-forge rclone
	@$(BIN)/python -m tests.acceptance_queue -j $$(($(JOBS) + 1)) $(MODULES) $(FLAGS)

.PHONY: client-acceptance
client-acceptance: MODULES := $(CLIENT_MODULES)
client-acceptance: acceptance ## Run only the modules of "make acceptance" that concern the Python clients

systemd: $(VENV)/.installed components ## Run the node's unit under MemoryMax, in an emulated machine (as root)
	@apt-get update -qq && $(APT_INSTALL) e2fsprogs qemu-system-x86 >/dev/null
	@$(BIN)/python tests/run.py -j 1 --verbose --require-components tests.tools.memory_max

conformance: $(VENV)/.installed ## Run the tests of Kubernetes, etcd and aetcd against raftkv (FLAGS="etcd --only Watch")
	@test -d .components/etcd-3.5 || tests/unpack_etcd.sh .components/etcd-3.5
	@$(BIN)/python -m tests.tools.conformance $(FLAGS)

simulate: $(VENV)/.installed ## Simulate SEEDS=20000 clusters on all cores, and reduce failures (FLAGS="--start 20000 --json")
	@$(BIN)/python -m tests.simulator --seeds $(SEEDS) --jobs 0 $(FLAGS)

rehearsal: $(VENV)/.installed ## Operate three real nodes for five minutes under checks (SEED=1-10 FLAGS="--jobs 3")
	@$(BIN)/python -m tests.tools.rehearsal --seed $(SEED) $(FLAGS)

stalls: $(VENV)/.tests ## Find quick tests that fail if their process stops for two seconds (FLAGS="--rounds 5 tests.unit.client")
	@$(BIN)/python -m tests.tools.stalls $(FLAGS)

planted: $(VENV)/.installed ## Check that the simulator finds a seed for each planted bug
	@$(BIN)/python tests/run.py -j $(JOBS) tests.tools.planted_bugs

mutants: $(VENV)/.installed ## Check that the tests detect deliberate errors (takes over an hour and can be resumed, or FLAGS="--sample 100")
	@$(BIN)/python -m tests.tools.mutants --jobs $(JOBS) $(or $(FLAGS),--resume _trial_temp_mutants.jsonl)

released: $(VENV)/.installed ## Record the last release for the tests of compatibility (FLAGS=--data if it has a new format)
	@$(BIN)/python -m tests.tools.released $(FLAGS)

bench: $(VENV)/.installed .components/etcd-newest ## Compare with etcd in an idle hour; needs "make components" and wrk (BENCH="--only put-1 --update")
	@$(PIP) --editable '.[bench]' || \
		echo "the clients of other systems cannot be installed; their workloads are skipped"
	@mkdir -p data
	@$(BIN)/python -m benchmarks --brief --data data --json docs/performance.json --chart benchmarks/comparison.svg \
		--details benchmarks/README.md --page docs/performance.md --readme README.md $(BENCH)

docs: $(VENV)/.docs ## Build the manual into docs/_build
	@$(BIN)/python docs/tables.py
	@$(BIN)/python -m sphinx -q -W --keep-going -b html docs docs/_build
	@echo "the manual is in docs/_build/index.html"

screenshot: $(VENV)/.installed ## Make the README's picture of the dashboard again; needs Chromium
	@PATH="$(CURDIR)/$(BIN):$$PATH" python -m tests.tools.screenshot docs/_static/dashboard.png

lint: $(VENV)/.installed ## Run ruff and mypy
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

format: $(VENV)/.installed ## Format the source
	@$(BIN)/ruff format .

upgrade: $(VENV)/.installed ## Write constraints.txt and the pins of a bundle's Python again, with the newest versions
	@echo setuptools | $(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(OLDEST) --no-annotate \
		--custom-compile-command "make upgrade" --all-extras --output-file constraints.txt setup.cfg -
	@$(BIN)/python -m tests.tools.bundle_pins

clean: ## Remove files of tests and builds; keeps the nodes' data
	rm -rf _trial_temp* docs/_build build dist .mypy_cache .ruff_cache .hypothesis
	find raftkv tests twisted benchmarks docs -name __pycache__ -prune -exec rm -rf {} +
	rm -f twisted/plugins/dropin.cache

distclean: clean ## Also remove the virtual environment and the data of "make cluster"
	rm -rf $(VENV) .venv-newest *.egg-info data/node1 data/node2 data/node3
