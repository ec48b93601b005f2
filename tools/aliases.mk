# Target names of earlier releases. Others, such as test-addons and soak-elastic, are still the
# Makefile's rules behind STACK= and KIND=.
.PHONY: install-test image-test gpu-image-test newcomer-test scenario-test ray-test spark-test
.PHONY: slurm-test hub-pretrained audit audit-kernels test-quick

test-quick: test
install-test: system-install
image-test: system-image
gpu-image-test: system-gpu-image
newcomer-test: system-newcomer
scenario-test: system-scenario
ray-test: system-ray
spark-test: system-spark
slurm-test: system-slurm
hub-pretrained: system-pretrained

audit audit-kernels:
	@echo '"make $@" is now "make test-gpu".' >&2
	$(MAKE) test-gpu
