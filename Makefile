# Binaries are static, and building them needs only Go. Test and benchmark targets first install their other
# dependencies with tests/setup (Debian packages, as root).

GO      ?= go
BIN     := build/muster
RELEASE := $(shell cat cmd/muster/VERSION)
VERSION := $(RELEASE)$(addprefix +g,$(shell git describe --always --dirty --exclude '*' 2>/dev/null))

export CGO_ENABLED := 0
# The binary, the linters and the tests then share compiled packages, also between checkouts.
export GOFLAGS += -trimpath

.DEFAULT_GOAL := build
# Output directory of the plug-ins and their helpers. Slurm loads only a plug-in built with its own release's headers.
PLUGIN  := build
SPANK   := jobhooks/slurm/spank

.PHONY: build image manifest plugin plugin-flux demo test test-full test-changed setup setup-short setup-routes setup-full test-images previous-release test-binaries lint lint-go lint-shell unit e2e e2e-long e2e-kubernetes e2e-kernels soak race fuzz bench bench-start bench-read bench-mount bench-ztoc bench-inflate bench-swarm bench-containerd bench-jobs bench-kubernetes bench-site bench-apptainer bench-model bench-estimate bench-loop sim sim-trees clean

build:
	$(GO) build -trimpath -ldflags "-s -w -X main.version=$(VERSION)" -o $(BIN) ./cmd/muster
	$(GO) build -trimpath -ldflags "-s -w" -o $(STEP) ./cmd/step

include configs/packaging/install.mk

# The image for configs/kubernetes, as an OCI layout for machines like this one.
image: build
	$(GO) run ./configs/kubernetes/image $(BIN) build/image

# Renders the chart for 'kubectl apply'. Needs helm.
manifest:
	@mkdir -p build
	configs/kubernetes/render >build/muster.yaml && mv build/muster.yaml configs/kubernetes/muster.yaml

# Needs Go, a C compiler and Slurm's headers (Debian: gcc, libslurm-dev).
plugin:
	@mkdir -p $(PLUGIN)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS) -D_GNU_SOURCE -O2 -Wall -Wextra -Wno-unused-parameter -Werror -shared -fPIC -o $(PLUGIN)/spank_muster.so $(SPANK)/muster.c
	$(CC) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS) -D_GNU_SOURCE -O2 -Wall -Wextra -Werror -static -s -o $(PLUGIN)/task-prolog $(SPANK)/task-prolog.c
	$(CC) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS) -D_GNU_SOURCE -O2 -Wall -Wextra -Werror -static -s -o $(PLUGIN)/ask $(SPANK)/ask.c
	$(CC) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS) -D_GNU_SOURCE -O2 -Wall -Wextra -Werror -static -s -o $(PLUGIN)/launch $(SPANK)/launch.c
	$(GO) build -trimpath -ldflags "-s -w" -o $(PLUGIN)/step ./cmd/step

# 'muster demo' with a real Debian and Python image. Building that image takes a minute or two the first time.
demo: build
	tests/setup demo
	$(BIN) demo "$$($(GO) run ./tests/images/cmd/images debian-python)"

setup:
	tests/setup test
	tests/setup-tools apptainer cwltool helm huggingface lmod modules mpich openmpi prometheus safetensors squashfs-4.4 trixie

# Built once per machine, which takes minutes.
test-images: setup
	$(GO) run ./tests/images/cmd/images test

previous-release:
	$(GO) run ./tests/internal/release/cmd/release

# What the short tier's real tests need. They are left out on a machine that lacks something that cannot be installed.
MISSING = $(shell tests/missing)
setup-short:
	$(if $(MISSING),@:,$(MAKE) --no-print-directory setup-routes)

setup-routes:
	tests/setup short
	tests/setup-tools apptainer
	$(GO) run ./tests/images/cmd/images debian-python

# Tests get no proxy settings, so whatever they need is downloaded here. Installing uses at most one core, so Go compiles meanwhile.
setup-full:
	@command -v micromamba >/dev/null || { echo "the full tier needs micromamba on PATH, for programs from conda-forge"; exit 1; }
	$(MAKE) --no-print-directory -j2 test-images previous-release

GATE := $(GO) run ./tests/gate

test-binaries:
	$(GATE) -short -missing '$(MISSING)' -build

# The short tier: short tests, and one real test for each route.
test:
	$(MAKE) --no-print-directory -j2 setup-short test-binaries
	$(GATE) -short -missing '$(MISSING)'

# The full tier, or some of its stages: make test-full STAGES='agent e2e'. tests/gate/stages.go has their names.
STAGES :=
GATE_FLAGS :=
test-full: setup-full
	$(GATE) -stages '$(STAGES)' $(GATE_FLAGS)

# The packages of the full tier that the changes since BASE can affect.
BASE = $(shell git rev-parse -q --verify '@{upstream}' 2>/dev/null || echo main)
test-changed: setup-full
	$(GATE) -changed '$(BASE)'

unit:
	$(GATE) -stages 'unit agent cli compat'

e2e: setup-full
	$(GATE) -stages 'e2e cluster soak slurm flux containerd promises'

e2e-long: setup-full
	tests/setup long
	tests/setup-tools nfpm pytorch
	$(GO) mod download
	MUSTER_LONG=1 $(GATE) -timeout 2h ./tests/e2e/... ./tests/cluster/... ./tests/containerd/... ./lazyfs/mountd ./peer/... ./agent \
		./cmd/muster/internal/open/jobswarm

# A real control plane, Helm and three kubelets, in namespaces on this machine. Needs micromamba.
e2e-kubernetes: previous-release
	tests/setup kubernetes
	tests/setup-tools kubernetes prometheus
	$(GO) run ./tests/images/cmd/images gzip
	MUSTER_KUBERNETES=1 $(GATE) -timeout 90m ./tests/kubernetes

# Debian's kernels under qemu's software emulation.
e2e-kernels:
	tests/setup kernels
	tests/setup-tools linux-5.10 linux-6.1 linux-6.12 linux-arm64-16k linux-nfs
	MUSTER_KERNELS=1 $(GATE) ./tests/kernels

# Jobs on real agents under seeded faults. 'make test-full' runs 100 of them.
FAULTS ?= 1200
SEED   ?= 1
soak: test-images
	MUSTER_SOAK_FAULTS=$(FAULTS) MUSTER_SOAK_SEED=$(SEED) $(GATE) ./tests/cluster/soak
	MUSTER_LONG=1 MUSTER_SOAK_SEED=$(SEED) $(GATE) -run TestChurn ./tests/cluster/slurm

lint: lint-go lint-shell

lint-go:
	@out=$$($(GO) tool gofumpt -l .); if [ -n "$$out" ]; then echo "not formatted by gofumpt:"; echo "$$out"; exit 1; fi
	$(GO) vet ./...
	$(GO) vet -tags stagecap ./agent/internal/stagecap
	$(GO) tool staticcheck ./...

SCRIPTS := .ci/run tests/bare-root tests/missing tests/setup tests/setup-tools tests/kernels/unpack tests/kernels/testdata/* tests/compat/testdata/samples/*.sh configs/packaging/*.sh
lint-shell:
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then tests/setup lint; fi
	@if command -v shellcheck >/dev/null; then shellcheck -x --severity=warning $(SCRIPTS); \
	else echo "left out: shellcheck, which is not installed"; fi

# The stages whose tests run muster's code in their own process.
race: test-images
	$(GATE) -race -stages '$(or $(STAGES),unit agent cli)'

# Runs each fuzz target for FUZZTIME.
FUZZTIME ?= 30s
fuzz:
	@set -e; grep -rl --include='*_test.go' '^func Fuzz' . | sort | while read -r f; do \
		for t in $$(sed -n 's/^func \(Fuzz[A-Za-z0-9_]*\)(.*/\1/p' "$$f"); do \
			echo "== $$(dirname $$f) $$t"; \
			$(GO) test -run '^$$' -fuzzminimizetime 10x -fuzz "^$$t\$$" -fuzztime $(FUZZTIME) "$$(dirname $$f)"; \
		done; \
	done
	MUSTER_STREAMS=1000000 $(GO) test -timeout 60m -run TestZlib ./ztoc/inflate

# Each benchmark prints a table and writes build/bench/NAME.json.
bench: bench-inflate bench-ztoc bench-read bench-mount bench-start bench-swarm bench-containerd bench-jobs bench-kubernetes bench-site bench-apptainer bench-model bench-estimate bench-loop

bench-start bench-read bench-mount bench-ztoc bench-inflate bench-swarm bench-containerd bench-jobs: bench-%: build
	tests/setup bench
	$(GO) run ./tests/bench/$*

bench-kubernetes: build
	tests/setup kubernetes
	tests/setup-tools kubernetes
	$(GO) run ./tests/bench/kubernetes $(ARGS)

bench-site: build
	tests/setup bench
	tests/setup-tools apptainer pytorch cuda
	$(GO) run ./tests/bench/site $(ARGS)

bench-apptainer: build
	tests/setup bench
	tests/setup-tools apptainer pytorch
	$(GO) run ./tests/bench/site -name apptainer -only apptainer,containerd-one,containerd-pigz -rounds 1 $(ARGS)

bench-model: build
	tests/setup bench
	$(GO) run ./tests/bench/model $(ARGS)

# Compares muster estimate with the last bench-site, bench-swarm and bench-model.
bench-estimate: build
	$(GO) run ./tests/bench/estimate $(ARGS)

# Fits a model on plain pulls behind three registries, and compares its estimates with muster's reports.
bench-loop: build
	tests/setup test
	$(GO) run ./tests/bench/estimate/loop $(ARGS)

# Simulates staging on up to 16,384 nodes, and writes build/bench/sim.{json,html,svg}. Takes a few minutes.
sim:
	$(GO) run ./tests/bench/sim

# Regenerates the tables in docs/internals/trees.md, on which the planner's constants are based.
sim-trees:
	$(GO) run ./planner/sim/trees -w docs/internals/trees.md

# Needs Flux's headers, which Debian does not package. Set FLUX_CFLAGS if pkg-config cannot find them.
FLUX_CFLAGS ?= $(shell pkg-config --cflags flux-core)
plugin-flux:
	@mkdir -p $(PLUGIN)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS) -D_GNU_SOURCE -O2 -Wall -Wextra -Wno-unused-parameter -Wno-missing-field-initializers -Werror -shared -fPIC $(FLUX_CFLAGS) -o $(PLUGIN)/flux_muster.so jobhooks/flux/shell/muster.c

clean:
	rm -rf build
