# Two stacks: `current` lives in .venv, its oldest versions in .venv-oldest, `addons` (TensorFlow 2.15) in .venv-addons.
PYTHON ?= python3
# What TensorFlow to install: tensorflow-cpu, tensorflow or gpu (NCCL needs HOROVOD_GPU_OPERATIONS=NCCL as well).
TENSORFLOW ?= tensorflow-cpu
# How many tests run at a time; one of several ranks uses several cores by itself.
TESTS ?= 2
# With BRIEF=1, "test", "test-oldest", "test-addons", "test-hub" and "test-gpu" run the part that .ci/run has time for: see tests/conftest.py.
BRIEF ?=
# Tests mostly build and optimize graphs, which takes a fifth less time with jemalloc on huge pages. ALLOCATOR= turns it off.
ALLOCATOR ?= $(if $(shell /sbin/ldconfig -p 2> /dev/null | grep libjemalloc.so.2),LD_PRELOAD=libjemalloc.so.2 MALLOC_CONF=thp:always)
# NVIDIA's libraries take gigabytes, so they are installed only on a machine with a GPU.
CUDA = $(if $(wildcard /dev/nvidia[0-9]*),gpu,gpu-emulator)
PYTEST = python -m pytest -n $(TESTS) --dist worksteal

.DEFAULT_GOAL := help
.PHONY: help train test test-quick test-oldest test-next test-addons test-hub test-gpu hub-pretrained lint lint-copies horovod ray-test spark-test slurm-test docs pictures bench bench-quick audit audit-kernels soak soak-elastic soak-equality soak-features install-test image-test gpu-image-test newcomer-test scenario-test clean

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 22

train: .venv/ready ## Train examples/mnist.py on 2 processes with 2 devices each
	.venv/bin/tfdist run -np 2 examples/mnist.py --devices 2

test: .venv/tested ## Run all tests on the current stack
	$(ALLOCATOR) .venv/bin/$(PYTEST) $(if $(BRIEF),-m "not rest")

test-quick: .venv/tested ## Run what to run after each change: pure tests, and one of several ranks of each family
	$(ALLOCATOR) .venv/bin/$(PYTEST) -m "pure or quick"

test-oldest: .venv-oldest/$(if $(BRIEF),ready,tested) ## Run all tests on the oldest versions that the current stack allows
	.venv-oldest/bin/$(PYTEST) -m "$(if $(BRIEF),every_stack,not pure)"

test-next: .venv-next/tested ## Run tests on the newest TensorFlow and Keras, pre-releases too, and count by file what fails
	./tools/next.sh .venv-next -n $(TESTS) --dist worksteal -m "not pure and not rest"

test-addons: .venv-addons/$(if $(BRIEF),ready,tested) ## Run the tests that touch TensorFlow or Keras on the addons stack
	.venv-addons/bin/$(PYTEST) -m "$(if $(BRIEF),every_stack,not pure)"

test-hub: .venv-hub/ready ## Test each feature on tiny KerasHub models
	$(ALLOCATOR) .venv-hub/bin/$(PYTEST) tests/hub $(if $(BRIEF),-m "not rest")

test-gpu: $(if $(BRIEF),.venv-gpu/ready,.venv-gpu/tested .venv-hub/ready) ## Test on this machine's GPUs, or else on emulated ones; CASES="lstm or selftest" selects
	$(ALLOCATOR) .venv-gpu/bin/python -m tests.gpu -n $(TESTS) --dist worksteal -k "$(or $(CASES),not keras_hub)" $(if $(BRIEF),-m "not rest")
	$(if $(BRIEF)$(CASES),,$(ALLOCATOR) .venv-hub/bin/python -m tests.gpu -k keras_hub)

hub-pretrained: .venv-hub/ready ## Compare distilgpt2 on 2 ranks with one process; downloads 350 MB; CASES="lora or gpipe" selects
	.venv-hub/bin/python -m pytest -q tests/hub/pretrained.py -k "$(CASES)"

horovod: .venv/ready ## Add Horovod to .venv; it is compiled, about 3 minutes
	./tools/horovod.sh .venv

ray-test: .venv/ready ## Train by Ray Train's TensorflowTrainer, and again with a worker that is killed; installs ray
	.venv/bin/python -m pip install --quiet -e '.[ray]'
	.venv/bin/python tools/ray_test.py

spark-test: .venv/ready ## Train by Spark's MirroredStrategyRunner, unchanged; installs pyspark, needs Java
	.venv/bin/python -m pip install --quiet -e '.[spark]'
	.venv/bin/python tools/spark_test.py

slurm-test: .venv/ready ## Train under Slurm on two test hosts, one of which is lost; needs root and Debian's slurm-wlm, skips elsewhere
	.venv/bin/python tools/slurm_test.py

lint: .venv/tested ## Check style, types and the direction of imports
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports

lint-copies: .venv/ready ## Name six lines or more of code that stand in two files of the package; installs pylint
	.venv/bin/python -m pip install --quiet 'pylint>=3'
	.venv/bin/pylint --disable=all --enable=duplicate-code --min-similarity-lines=5 --score=n tfdist callbacks

docs: .venv/ready ## Build the documentation; warnings fail
	.venv/bin/python -m pip install --quiet -e '.[docs]'
	.venv/bin/python -m sphinx -W --keep-going -b html docs docs/_build/html

pictures: .venv/ready ## Draw the pictures of the quick start and of two guides from jobs, about 3 minutes
	.venv/bin/python tools/pictures.py

bench: .venv/tested .venv-hub/ready .venv-addons/tested .venv-peers/ready ## Run all benchmarks, several hours; those between test hosts need root
	.venv/bin/python benchmarks/all.py

bench-quick: .venv/tested ## Say which headline of the benchmarks has fallen, about 5 minutes; those between test hosts need root
	.venv/bin/python benchmarks/quick.py

# What trains, out of wheels. The tests need more, and Horovod compiled.
.venv/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv $(TENSORFLOW),cli,examples,mpi

.venv/tested: .venv/ready docker/horovod_wheel.sh
	.venv/bin/python -m pip install --quiet -e '.[dev]'
	./tools/horovod.sh .venv
	touch $@

.venv-addons/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-addons addons,test

.venv-addons/tested: .venv-addons/ready docker/horovod_wheel.sh
	./tools/horovod.sh .venv-addons
	touch $@

.venv-oldest/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-oldest oldest,test

.venv-oldest/tested: .venv-oldest/ready docker/horovod_wheel.sh
	.venv-oldest/bin/python -m pip install --quiet -e '.[grain]'
	./tools/horovod.sh .venv-oldest
	touch $@

.venv-next/tested: setup.cfg docker/horovod_wheel.sh tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-next tensorflow-cpu,test
	./tools/horovod.sh .venv-next
	touch $@

# KerasHub needs an older Keras, and `tensorflow` in place of `tensorflow-cpu`.
.venv-hub/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-hub hub,test,$(CUDA)

.venv-gpu/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-gpu test,$(CUDA)

.venv-gpu/tested: .venv-gpu/ready docker/horovod_wheel.sh tools/horovod_nccl.sh
	./tools/horovod_nccl.sh .venv-gpu
	touch $@

# PyTorch and JAX, which benchmarks compare with.
.venv-peers/ready: setup.cfg tools/environment.sh
	./tools/environment.sh $(PYTHON) .venv-peers peers

image-test: .venv/tested ## Build the image and train in it, about 8 minutes; needs root and Debian's packages, skips elsewhere
	./tools/image_test.sh

gpu-image-test: ## Build the GPU image without a GPU, about 10 minutes; needs the same
	./tools/gpu_image_test.sh

install-test: ## Install a wheel and a git URL in new environments, and train on 2 ranks with each; about 3 minutes
	./tools/install_test.sh $(PYTHON)

newcomer-test: ## Go from clone to a trained model on a bare Debian, about 5 minutes; needs the same
	./tools/newcomer_test.sh

scenario-test: .venv/tested ## Run six user tasks by the manual's commands, about 5 minutes; those on two hosts need root
	.venv/bin/python -m pytest tests/scenarios/run.py

# Former names: the GPU tests check by the emulator's trace what these simulated.
audit audit-kernels:
	@echo '"make $@" is now "make test-gpu".' >&2
	$(MAKE) test-gpu

soak-equality: .venv/tested ## Train 300 random programs on three layouts, and compare them with one process; about 20 minutes
	TFDIST_TEST_PROGRAMS=100 TFDIST_TEST_SEED=$$(date +%Y%m%d) $(ALLOCATOR) .venv/bin/python -m pytest -q -n 2 tests/step/test_random_programs.py

soak-features: .venv/tested ## Train 200 random sets of features, and compare each with its oracle; SEED=0 repeats the documented run
	TFDIST_TEST_SETS=200 TFDIST_TEST_SEED=$(or $(SEED),$$(date +%Y%m%d)) $(ALLOCATOR) .venv/bin/python -m pytest -q -s tests/step/test_random_features.py

soak-elastic: .venv/tested ## Kill, hold up and join ranks at 80 random moments, and compare what comes out; about 10 minutes
	.venv/bin/python tests/elastic/soak.py --events 60 --seed $$(date +%Y%m%d)
	.venv/bin/python tests/elastic/soak.py --events 20 --seed $$(date +%Y%m%d) --engine horovod

soak: .venv/tested ## Kill training at 24 moments, on three layouts; about 9 minutes
	.venv/bin/python tests/killing.py

clean: ## Remove all environments and all results
	rm -rf .venv .venv-oldest .venv-next .venv-addons .venv-hub .venv-peers .venv-gpu results docs/_build
