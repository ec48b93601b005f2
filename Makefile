# Two stacks: `current` lives in .venv, its oldest versions in .venv-oldest, `addons` (TensorFlow 2.15) in .venv-addons.
# A stack that has no wheels for this Python gets one that it has wheels for; see tools/environment.sh.
PYTHON ?= python3
# What TensorFlow to install: tensorflow-cpu, tensorflow or gpu (NCCL needs HOROVOD_GPU_OPERATIONS=NCCL as well).
TENSORFLOW ?= tensorflow-cpu
# How many tests run at a time; one of several ranks uses several cores by itself.
TESTS ?= 2
# With BRIEF=1, `test-gpu` and `test` on another STACK make the short runs of .ci/run.
BRIEF ?=
# Tests mostly build and optimize graphs, which takes a fifth less time with jemalloc on huge pages. ALLOCATOR= turns it off.
ALLOCATOR ?= $(if $(shell /sbin/ldconfig -p 2> /dev/null | grep libjemalloc.so.2),LD_PRELOAD=libjemalloc.so.2 MALLOC_CONF=thp:always)
# NVIDIA's libraries take gigabytes, so they are installed only on a machine with a GPU.
CUDA = $(if $(wildcard /dev/nvidia[0-9]*),gpu,gpu-emulator)
PYTEST = python -m pytest -n $(TESTS) --dist worksteal
# These tests run alone, since TensorFlow by default takes all of a GPU's memory.
GPU_DEFAULTS = $(ALLOCATOR) .venv-gpu/bin/python -m tests.gpu -k tensorflow_defaults
GPU_SOAK = python -m tests.gpu tests/gpu/soak.py -v -n $(TESTS) --dist worksteal -k "$(CASES)"
# The markers are explained in tests/levels/markers.py.
FAST = not slow and not horovod and not system
# `test-all` resumes the record of this name. By default, any change to the checkout starts a new one.
RUN := $(shell { git rev-parse HEAD && git diff HEAD; } 2> /dev/null | sha256sum | cut -c1-8)
RECORD = --record=results/tests/$(RUN)/$(@:all-%=%)

ALL_PARTS = current gpu hub oldest addons
PARTS = $(ALL_PARTS)
STACKS = current python horovod oldest pair addons hub next
GPU_STACKS = current pair
SOAKS = asynchronous checkpoint elastic epochs equality extensions features gpu idle input rates resume stacks sweeps
SYSTEM_TESTS = install pythons image gpu-image newcomer scenario ray spark slurm torch loaders trackers gcs pretrained manual site
# Set these on the command line. The environment is ignored, since it often has a NAME of its own.
STACK = current
TF = 2.19
KERAS = 3.10
PAIR = .venv-tf$(TF)-keras$(KERAS)
VERSION = 3.11
KIND = checkpoint
NAME =
REVISION = HEAD
UPGRADE = --upgrade
# $(call choice,VARIABLE,VALUES) is the variable's value, or an error that lists the valid ones.
choice = $(or $(filter $($(1)),$(2)),$(error Set $(1) to one of: $(2)))

.DEFAULT_GOAL := help
.PHONY: help train test test-all test-gpu test-system soak lint docs bench bench-core bench-quick horovod lock clean
.PHONY: lint-copies pictures $(ALL_PARTS:%=all-%) $(STACKS:%=test-%) $(GPU_STACKS:%=gpu-%) $(SOAKS:%=soak-%) $(GPU_STACKS:%=soak-gpu-%) $(SYSTEM_TESTS:%=system-%)
MAKEFLAGS += --no-print-directory

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 22

train: .venv/ready ## Train examples/mnist.py on 2 processes with 2 devices each
	.venv/bin/tfdist run -np 2 examples/mnist.py --devices 2

test: ## Test the features that need only wheels and CPUs; STACK=current (default), horovod, oldest, addons, hub, next, python with VERSION=3.11, or pair with TF=2.19 KERAS=3.10
	@$(MAKE) test-$(call choice,STACK,$(STACKS))

test-all: ## Run all tests but the sweeps, resuming after those that passed; PARTS="current gpu hub oldest addons" selects
	@$(MAKE) --keep-going $(addprefix all-,$(call choice,PARTS,$(ALL_PARTS))) RUN=$(RUN)

test-gpu: ## Test on this machine's GPUs, or else on emulated ones; CASES="lstm or selftest" selects; STACK=pair TF=2.19 KERAS=3.10 runs the smoke cases on those versions
	@$(MAKE) gpu-$(call choice,STACK,$(GPU_STACKS))

test-system: ## Run a system test; NAME=install, pythons, image, gpu-image, newcomer, scenario, ray, spark, slurm, torch, loaders, trackers, gcs, pretrained, manual or site
	@$(MAKE) system-$(call choice,NAME,$(SYSTEM_TESTS))

soak: ## Run a long test; KIND=checkpoint (default), asynchronous, elastic, epochs, equality, extensions, features, idle, input, rates, resume, stacks, sweeps, or gpu with STACK and CASES as for test-gpu
	@$(MAKE) soak-$(call choice,KIND,$(SOAKS))

lint: .venv/dev ## Check style, types and the direction of imports
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports

docs: .venv/ready ## Build the documentation; warnings fail
	.venv/bin/python -m pip install --quiet -e '.[docs]'
	.venv/bin/python -m sphinx -W --keep-going -b html docs docs/_build/html

bench: .venv/tested .venv-gpu/tested .venv-hub/ready .venv-addons/tested .venv-peers/ready ## Run all benchmarks, several hours; those between test hosts need root
	.venv/bin/python benchmarks/all.py

bench-core: .venv/dev .venv-gpu/ready .venv-addons/tested .venv-peers/ready ## Run the core benchmarks, over an hour
	.venv/bin/python benchmarks/all.py --core

bench-quick: .venv/tested ## Compare speed with a git revision, REVISION=HEAD by default; cases on test hosts need root
	.venv/bin/python benchmarks/quick.py --revision $(REVISION)

horovod: .venv/ready ## Add Horovod to .venv; it is compiled, about 3 minutes
	./tools/horovod.sh .venv

lock: ## Lock the newest versions that setup.cfg allows; UPGRADE= changes only what setup.cfg requires
	$(PYTHON) -m venv .venv-lock
	.venv-lock/bin/python -m pip install --quiet --upgrade uv
	./tools/lock.sh .venv-lock/bin/uv $(UPGRADE)

clean: ## Remove all environments and all results
	rm -rf .venv .venv-oldest .venv-tf* .venv-py* .venv-lock .venv-next .venv-addons .venv-hub .venv-peers .venv-torch .venv-loaders .venv-gpu results docs/_build

# ---- make test STACK=...

test-current: .venv/dev
	$(ALLOCATOR) .venv/bin/$(PYTEST) -m "$(FAST)"

# The same tests on another Python, which is found or fetched. BRIEF keeps the tests of code that depends on
# Python's version, through frames, bytecode, signals or finalizers, and leaves out those that `test-addons` runs on 3.11.
PYTHON_TESTS = tests/compat tests/everyday tests/preemption tests/resume tests/test_user_code.py
test-python: .venv-py$(VERSION)/ready
	$(ALLOCATOR) .venv-py$(VERSION)/bin/$(PYTEST) $(if $(BRIEF),$(PYTHON_TESTS) -m "$(FAST) and not every_stack",-m "$(FAST)")

test-horovod: .venv/tested
	$(ALLOCATOR) .venv/bin/$(PYTEST) -m "horovod $(if $(BRIEF),and (smoke or not slow))"

# The oldest versions that the current stack allows, and Keras 2. Of the slow tests, BRIEF keeps only the `versioned` ones.
test-oldest test-addons: test-%: .venv-%/ready
	$(ALLOCATOR) .venv-$*/bin/$(PYTEST) -m "every_stack $(if $(BRIEF),and (versioned or not slow),or $(FAST))"

# The selection of `make test` on any TensorFlow and Keras 3; each pair keeps its own environment.
test-pair: $(PAIR)/ready
	$(ALLOCATOR) $(PAIR)/bin/$(PYTEST) -m "$(if $(BRIEF),every_stack,$(FAST))"

# Test each feature on tiny KerasHub models.
test-hub: .venv-hub/ready
	$(ALLOCATOR) .venv-hub/bin/$(PYTEST) tests/hub $(if $(BRIEF),-m smoke)

# Run tests on the newest TensorFlow and Keras, pre-releases too, and count by file what fails.
test-next: .venv-next/tested
	./tools/next.sh .venv-next -n $(TESTS) --dist worksteal -m "not slow"

# ---- make test-gpu STACK=...

gpu-current: $(if $(BRIEF),.venv-gpu/ready,.venv-gpu/tested .venv-hub/ready)
	$(ALLOCATOR) .venv-gpu/bin/python -m tests.gpu -n $(TESTS) --dist worksteal -k "$(or $(CASES),not keras_hub and not tensorflow_defaults)" $(if $(BRIEF),-m smoke)
	$(if $(BRIEF)$(CASES),,$(GPU_DEFAULTS))
	$(if $(BRIEF)$(CASES),,$(ALLOCATOR) .venv-hub/bin/python -m tests.gpu -k keras_hub)

gpu-pair: $(PAIR)-gpu/ready
	$(ALLOCATOR) $(PAIR)-gpu/bin/python -m tests.gpu -n $(TESTS) --dist worksteal $(if $(CASES),-k "$(CASES)",-m smoke)

# ---- make test-all PARTS=...

all-current: .venv/tested
	$(ALLOCATOR) .venv/bin/$(PYTEST) -m "not sweep" $(RECORD)

all-gpu: .venv-gpu/tested .venv-hub/ready
	$(ALLOCATOR) .venv-gpu/bin/python -m tests.gpu -n $(TESTS) --dist worksteal -k "not keras_hub and not tensorflow_defaults" -m "not sweep" $(RECORD)
	$(GPU_DEFAULTS) $(RECORD)
	$(ALLOCATOR) .venv-hub/bin/python -m tests.gpu -k keras_hub $(RECORD)

all-hub: .venv-hub/ready
	$(ALLOCATOR) .venv-hub/bin/$(PYTEST) tests/hub $(RECORD)

all-oldest all-addons: all-%: .venv-%/tested
	$(ALLOCATOR) .venv-$*/bin/$(PYTEST) -m "versioned or every_stack" $(RECORD)

# ---- make test-system NAME=...; see tests/system/README.md

system-install:
	./tests/system/install_test.sh

system-pythons:
	./tests/system/pythons_test.sh $(CASES)

system-image: .venv/tested
	./tests/system/image_test.sh

system-gpu-image:
	./tests/system/gpu_image_test.sh

system-newcomer:
	./tests/system/newcomer_test.sh

system-scenario: .venv/tested
	.venv/bin/python -m pytest tests/system/scenarios/run.py

system-ray: .venv/ready
	.venv/bin/python -m pip install --quiet -e '.[ray]'
	.venv/bin/python tests/system/run_ray.py

system-spark: .venv/ready
	.venv/bin/python -m pip install --quiet -e '.[spark]'
	.venv/bin/python tests/system/run_spark.py

system-slurm: .venv/ready
	.venv/bin/python tests/system/run_slurm.py

system-torch: .venv-torch/tested
	.venv-torch/bin/python -m pytest -q tests/data/test_python_inputs.py tests/data/test_torch_loaders.py tests/data/test_split_input.py -k torch

system-loaders: .venv-loaders/tested
	./tests/system/loopback_only.sh .venv-loaders/bin/python -m pytest -q tests/data/real_loaders.py

system-trackers: .venv-torch/tested
	.venv-torch/bin/python -m pip install --quiet --no-compile -e '.[trackers]'
	./tests/system/loopback_only.sh .venv-torch/bin/python -m pytest -q tests/integration/trackers.py -k "$(CASES)"
	$(if $(CASES),,.venv-torch/bin/python -m pytest -q tests/scripts -k third_party)

system-gcs: .venv/dev
	.venv/bin/python -m pip install --quiet -e '.[gcs]' gcp-storage-emulator
	./tests/system/loopback_only.sh .venv/bin/python -m pytest -q tests/system/gcs_checks.py

system-pretrained: .venv-hub/ready
	.venv-hub/bin/python -m pytest -q tests/hub/pretrained.py -k "$(CASES)"

system-manual: .venv/dev
	$(ALLOCATOR) .venv/bin/$(PYTEST) tests/compat/released_manual.py

system-site: docs
	.venv/bin/python -m pip install --quiet playwright
	.venv/bin/python tests/system/check_site.py

# ---- make soak KIND=...

# Train Keras's layers and metrics with state, and 200 random programs, without staleness on 3 ranks.
soak-asynchronous: .venv/dev
	TFDIST_TEST_PROGRAMS=200 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -rP tests/sync/test_asynchronous_equality.py

# Kill training at 24 moments, on three layouts, and interrupt random callbacks 100 times; about 12 minutes.
soak-checkpoint: .venv/tested
	.venv/bin/python tests/support/killing.py
	TFDIST_TEST_INTERRUPTIONS=100 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q tests/callbacks/test_interruptions.py -k random

# Kill, hold up and join ranks at 80 random moments, and compare what comes out; about 10 minutes.
soak-elastic: .venv/tested
	.venv/bin/python tests/elastic/soak.py --events 60 --seed $$(date +%Y%m%d)
	.venv/bin/python tests/elastic/soak.py --events 20 --seed $$(date +%Y%m%d) --engine horovod

# Train 5,000 short epochs with validation on Python 3.13.0, which is the least forgiving of how iterators end.
soak-epochs:
	@$(MAKE) .venv-py3.13.0/ready VERSION=3.13.0
	.venv-py3.13.0/bin/python -m pytest -q tests/data/long_epochs.py

# Train 300 random programs on three layouts, and compare them with one process; about 20 minutes.
soak-equality: .venv/tested
	TFDIST_TEST_PROGRAMS=100 TFDIST_TEST_SEED=$$(date +%Y%m%d) $(ALLOCATOR) .venv/bin/python -m pytest -q -n 2 tests/step/test_random_programs.py

# Train 500 random programs with subclasses of Keras's extension points, on 2 and 3 ranks.
soak-extensions: .venv/dev
	TFDIST_TEST_PROGRAMS=500 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -rP tests/step/test_random_extensions.py

# Resume those 500 programs at a random step in a new job, half of them on 3 ranks instead of 2.
soak-resume: .venv/dev
	TFDIST_TEST_PROGRAMS=500 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -rP tests/resume/test_random_programs.py

# Train 200 random sets of features, and compare each with its oracle; SEED=0 fixes the draw.
soak-features: .venv/tested
	TFDIST_TEST_SETS=200 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -s tests/step/test_random_features.py

# Train 5,000 steps on each GPU path, and check that nothing leaks; about 30 minutes. Without ALLOCATOR, since users' memory comes from glibc.
soak-gpu:
	@$(MAKE) soak-gpu-$(call choice,STACK,$(GPU_STACKS))

soak-gpu-current: .venv-gpu/tested
	.venv-gpu/bin/$(GPU_SOAK)

soak-gpu-pair: $(PAIR)-gpu/ready
	$(PAIR)-gpu/bin/$(GPU_SOAK)

# Run a collective after 65 idle minutes, with TensorFlow's server closed.
soak-idle: .venv-gpu/ready
	.venv-gpu/bin/python -m tests.gpu tests/gpu/idle.py

# Compare 500 random input pipelines with plain Keras, in both modes, and interrupt and resume 200 under `shard_input`; on 2 and 3 ranks.
# Then train 5,000 steps in each mode, and check that nothing leaks.
soak-input: .venv/dev
	TFDIST_TEST_PIPELINES=500 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -n $(TESTS) tests/data/test_batch_quality.py
	TFDIST_TEST_CHAINS=100 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q tests/data/test_split_chains.py
	.venv/bin/python -m pytest -q tests/data/long_input.py

# Interrupt and resume 200 random lists of callbacks, and compare their rates with NumPy's.
soak-rates: .venv/dev
	TFDIST_TEST_LISTS=200 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q tests/callbacks/test_random_rates.py

# Run the combinations that `test-all` leaves out; about two hours.
soak-sweeps: .venv/dev .venv-gpu/ready
	TFDIST_TEST_ALL_RULES=1 $(ALLOCATOR) .venv/bin/$(PYTEST) -m sweep
	$(ALLOCATOR) .venv-gpu/bin/python -m tests.gpu -n $(TESTS) --dist worksteal -m sweep

# Run on Keras 2 and on the oldest versions what `test-all` runs only on the current ones; several hours.
soak-stacks: .venv-oldest/tested .venv-addons/tested
	$(ALLOCATOR) .venv-oldest/bin/$(PYTEST) -m "not (sweep or versioned or every_stack)"
	$(ALLOCATOR) .venv-addons/bin/$(PYTEST) -m "not (sweep or versioned or every_stack)"

# ---- Maintenance

# Name six lines or more of code that stand in two files of the package; installs pylint.
lint-copies: .venv/ready
	.venv/bin/python -m pip install --quiet 'pylint>=3'
	.venv/bin/pylint --disable=all --enable=duplicate-code --min-similarity-lines=5 --score=n tfdist callbacks

# Draw the pictures of the quick start and of two guides from jobs, about 3 minutes.
pictures: .venv/ready
	.venv/bin/python tools/pictures.py

# ---- Environments

# Each has the versions of a file in locks/, except `pair` and `next`, whose purpose is to try others.
# What trains, out of wheels. `dev` adds the tools of the tests, and `tested` compiles Horovod.
.venv/ready: locks/current.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv $< $(TENSORFLOW),examples,mpi

.venv/dev: .venv/ready
	.venv/bin/python -m pip install --quiet -e '.[dev]'
	touch $@

.venv/tested: .venv/dev docker/horovod_wheel.sh
	./tools/horovod.sh .venv
	touch $@

.venv-py$(VERSION)/ready: locks/current.txt setup.cfg tools/environment.sh
	python=$$(./tools/find_python.sh $(VERSION)) && ./tools/environment.sh "$$python" $(@D) $< tensorflow-cpu,dev

.venv-addons/ready: locks/addons.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-addons $< addons,test

.venv-addons/tested: .venv-addons/ready docker/horovod_wheel.sh
	./tools/horovod.sh .venv-addons
	touch $@

.venv-oldest/ready: locks/oldest.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-oldest $< oldest,test

.venv-oldest/tested: .venv-oldest/ready docker/horovod_wheel.sh
	.venv-oldest/bin/python -m pip install --quiet -e '.[grain]'
	./tools/horovod.sh .venv-oldest
	touch $@

$(PAIR)/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) $(PAIR) none tensorflow-cpu,test 'tensorflow-cpu==$(TF).*' 'keras==$(KERAS).*'

$(PAIR)-gpu/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) $(PAIR)-gpu none test,$(CUDA) 'tensorflow==$(TF).*' 'keras==$(KERAS).*'

.venv-next/tested: setup.cfg docker/horovod_wheel.sh tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-next none tensorflow-cpu,test
	./tools/horovod.sh .venv-next
	touch $@

# KerasHub needs an older Keras, and `tensorflow` in place of `tensorflow-cpu`.
.venv-hub/ready: locks/hub.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-hub $< hub,test,$(CUDA)

.venv-gpu/ready: locks/current.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-gpu $< test,$(CUDA)

.venv-gpu/tested: .venv-gpu/ready docker/horovod_wheel.sh tools/horovod_nccl.sh
	./tools/horovod_nccl.sh .venv-gpu
	touch $@

# PyTorch brings gigabytes of CUDA libraries, so its data loaders are tested apart.
.venv-torch/tested: locks/torch.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-torch $< tensorflow-cpu,test
	.venv-torch/bin/python -m pip install --quiet --no-compile 'torch>=2.6'
	touch $@

.venv-loaders/tested: locks/loaders.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-loaders $< tensorflow-cpu,test,grain datasets tensorflow-datasets importlib_resources
	touch $@

# PyTorch and JAX, which benchmarks compare with.
.venv-peers/ready: locks/peers.txt setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-peers $< peers

include tools/aliases.mk
