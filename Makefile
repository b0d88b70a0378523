# Thin targets over the CMake presets and tools/. `make help` lists them.
PRESET ?= release
JOBS ?= $(shell nproc)
# Another release of torch gets a build folder of its own.
BUILD = build/$(PRESET)$(if $(TORCH),-torch-$(TORCH))
OTHER_TORCH = $(if $(TORCH),$(CURDIR)/build/libtorch-$(TORCH)/torch)
CONFIGURE = -B $(BUILD) $(addprefix -DTESON_TORCH_DIR=,$(or $(OTHER_TORCH),$(TESON_TORCH_DIR))) $(CMAKE_ARGS)
GPU_WHEELS = build/gpu-wheels
listed_tests = ^($(shell grep '^[A-Za-z]' tests/$(1)_tests.txt | paste -sd '|'))
SLOW_TESTS = $(call listed_tests,slow)
# The tests' jobs write no bytecode, so each of their processes would compile the package again.
COMPILE_PYTHON = build/venv/bin/python -m compileall -q python/teson $(BUILD)/python/teson
# Many tests mostly wait, so one more runs than there are cores. An OpenMP thread that spun would take the core that its peer needs.
RUN_TESTS = $(COMPILE_PYTHON) && OMP_WAIT_POLICY=PASSIVE tools/test $(BUILD) -LE soak -j $(shell expr $(JOBS) + 1) --output-on-failure --no-tests=error
RUN_SOAK = $(COMPILE_PYTHON) && OMP_WAIT_POLICY=PASSIVE build/venv/bin/python tools/soak.py $(BUILD) -j $(JOBS) \
	$(if $(filter-out 0,$(ALL)),--all) $(if $(SEED),--seed=$(SEED)) $(if $(PART),--part=$(PART))
.PHONY: help setup configure build programs demo docs train test test-slow test-gpu gpu-wheels bench-gpu test-newest lint wheel package check check-cuda check-arm format bench bench-actors bench-training bench-fsdp bench-parallel bench-ddp bench-launch bench-finetune soak soak-slice fuzz clean
.DEFAULT_GOAL := help

help: ## lists these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## installs what is missing: Debian packages, the torch wheel under build/venv
	@tools/setup

configure: setup
	@$(if $(TORCH),tools/setup --libtorch $(TORCH))
	@cmake --preset $(PRESET) $(CONFIGURE) >build/configure.log || { cat build/configure.log; exit 1; }

build: configure ## builds everything into build/release, tests and benchmarks too
	@cmake --build $(BUILD) -j $(JOBS)

programs: configure ## builds teson, teson-worker and the Python package alone
	@cmake --build $(BUILD) -j $(JOBS) --target teson teson-worker teson_python teson_python_torch teson_python_actors

demo: ARGS = --replicas 2 --inject kill:replica=0,step=100
demo: TESON = $(if $(TESON_TORCH_DIR),,TESON_PYTHON="$(CURDIR)/build/venv/bin/python") $(BUILD)/bin/teson
demo: configure ## builds only what scripts need, and trains two small ones through a kill
	@test -e $(BUILD)/python/teson/rank.so || echo "demo: compiling takes about 15 CPU-minutes, so expect $$((15 / $(JOBS) + 2)) minutes with JOBS=$(JOBS)"
	@cmake --build $(BUILD) -j $(JOBS) --target teson teson_python teson_python_actors
	@printf '\ndemo 1: teson torchrun restarts an ordinary DDP script, and checks its resume\n'
	@rm -f runs/demo.pt
	@$(TESON) torchrun --start-anew --run-dir runs/demo --nproc-per-node 2 examples/torchrun/ddp.py --checkpoint runs/demo.pt --kill-at 25
	@printf '\ndemo 2: under teson launch, the survivor trains on\n'
	@$(TESON) launch --start-anew --set train.device=cpu $(ARGS) examples/launch/own_loop.py

train: programs ## trains a small model on English text, kills one of its own workers, goes on; ARGS="…" for teson train
	@tools/corpus build/corpus
	@$(BUILD)/bin/teson train configs/first_light.toml --inject kill:replica=1,step=150 $(ARGS)

test: configure ## builds and runs the unit tests and short real jobs; the last lines say what was skipped, and why
	@cmake --build $(BUILD) -j $(JOBS) --target quick_tests
	@$(RUN_TESTS) -E '$(SLOW_TESTS)'

test-slow: build ## runs the other tests of CI: faults, clusters, simulations, Hugging Face
	@tools/setup --test-tools
	@$(RUN_TESTS) -R '$(SLOW_TESTS)'

test-newest: programs ## installs the wheel without pins, and runs each command through a kill; needs 20 GB of disk
	@tools/setup --test-tools
	@OMP_WAIT_POLICY=PASSIVE build/venv/bin/pytest -m soak tests/install/newest_test.py

lint: $(if $(LINTERS),$(if $(filter clang-tidy,$(LINTERS)),configure,setup),configure) ## lints new files; LINTERS="ruff mypy" runs only those
	@tools/setup --lint-tools
	@build/venv/bin/python tools/lint.py --build $(BUILD) -j $(JOBS) $(LINTERS)

docs: configure ## builds the manual as a site in build/site; a broken link fails it
	@cmake --build $(BUILD) -j $(JOBS) --target teson
	@tools/setup --docs-tools
	@TESON=$(BUILD)/bin/teson NO_MKDOCS_2_WARNING=1 build/docs-venv/bin/mkdocs build
	@echo "docs: to read it, run: python3 -m http.server --bind 127.0.0.1 --directory build/site"

wheel: programs ## makes a manylinux wheel in build/dist, which installs without a compiler; TORCH=2.11.0 for another torch
	@tools/setup --package-tools
	@build/venv/bin/python tools/make_wheel.py $(BUILD) build/dist

gpu-wheels: programs ## puts the wheel, and the libraries that the GPU tests add, into build/gpu-wheels; TORCH as for wheel
	@tools/setup --package-tools
	@rm -rf $(GPU_WHEELS)
	@build/venv/bin/python tools/make_wheel.py $(BUILD) $(GPU_WHEELS)
	@build/venv/bin/python -m pip download --quiet --no-deps --only-binary=:all: --python-version 3.11 -d $(GPU_WHEELS) -r tests/gpu/requirements.txt

test-gpu: ## tests those wheels on this machine's GPUs, without a build or a network; ONLY=expression, logs in build/gpu-tests
	@tools/gpu_environment $(GPU_WHEELS) tools/test_gpu $(or $(LOGS),build/gpu-tests) $(if $(ONLY),-k '$(value ONLY)')

bench-gpu: ## times those wheels on one GPU, beside plain PyTorch; ONLY=regex, KERNELS=1
	@tools/gpu_environment $(GPU_WHEELS) python bench/gpu.py $(if $(ONLY),--only='$(value ONLY)') $(if $(KERNELS),--kernels)

package: programs ## repacks the wheel as an archive that runs on other Linux machines, without root or Debian
	@tools/setup --package-tools
	@tools/package $(BUILD)

check: build ## format, clang-tidy, headers alone, sanitizers: the long check before a change lands
	@tools/check $(PRESET)

check-cuda: programs ## checks our NCCL declarations, GPU operators and fused kernels against torch for CUDA and hipRTC, and trains on mock GPUs; needs no GPU, but 5 GB of disk
	@cmake --build $(BUILD) -j $(JOBS) --target teson_gpu_graphs example_own_model
	@tools/setup --mock-gpus
	@$(RUN_SOAK) --only='^(mock_|gpu_(train|launch|others)\.)'

check-arm: ## cross-compiles for aarch64, and runs the unit tests without libtorch and 50 simulated jobs under qemu
	@tools/check_arm setup
	@JOBS=$(JOBS) tools/check_arm build
	@tools/check_arm test
	@tools/check_arm simulate

format: ## formats all C++ in place
	@tools/setup --check-tools
	@git ls-files -co --exclude-standard '*.h' '*.cpp' | xargs build/venv/bin/clang-format -i

bench: build ## runs every benchmark, with PEERS=1 beside torchft and Monarch, with QUICK=1 a short form; keeps build/bench/*.jsonl
	@tools/bench $(BUILD)/bin build/bench $(if $(PEERS),--peers) $(if $(QUICK),--quick)

bench-actors: build ## runs the benchmark of the actor runtime beside Monarch
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench --peers $(if $(QUICK),--quick) bench_actor bench_python_actors bench_replicated bench_pull_weights

bench-training: build ## runs the benchmark of training beside PyTorch, eager and compiled
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) bench_smollm bench_train

bench-fsdp: build ## trains sharded beside DDP, FSDP2 and SimpleFSDP, and compares bucket settings (PARTS=fsdp, buckets or experts)
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) $(addprefix bench_,$(or $(PARTS),fsdp buckets))

bench-parallel: build ## trains with tensor and pipeline parallelism, beside PyTorch's
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) bench_parallel

bench-ddp: build ## trains a Hugging Face Llama on two replicas at 1 Gbit/s, beside DDP
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) bench_ddp

bench-launch: programs ## runs a Trainer script under teson launch, teson torchrun and torchrun: throughput, and time lost to kills
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) bench_features bench_launch bench_splits bench_failures bench_restarts

bench-finetune: programs ## fine-tunes a chat model beside TRL, from the command to the saved model
	@tools/setup --test-tools
	@tools/bench $(BUILD)/bin build/bench $(if $(QUICK),--quick) bench_finetune

soak: build ## runs the long tests with sampled sweeps, or goes on with them; ALL=1, SEED=7, ONLY=regex, PART=3/4
	@tools/setup --soak-tools
	@$(RUN_SOAK) $(if $(ONLY),--only='$(value ONLY)')

soak-slice: build ## runs light tests of the soak, which change with the commit, for MINUTES=2
	@tools/setup --test-tools
	@$(RUN_SOAK) --only='$(call listed_tests,slice)' --minutes=$(or $(MINUTES),2)

fuzz: ## searches with libFuzzer for inputs that break a decoder, SECONDS=60 each
	@tools/fuzz $(or $(SECONDS),60)

clean: ## removes builds; keeps the virtual environments and the corpus
	@mkdir -p build && find build -mindepth 1 -maxdepth 1 ! -name '*venv' ! -name peers ! -name corpus ! -name kubernetes ! -name arm-sysroot -exec rm -rf {} +
