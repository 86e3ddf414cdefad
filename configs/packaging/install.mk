# Installation and packages. Included by the Makefile.

PREFIX   ?= /usr/local
STEP     ?= build/step
PACKAGES ?= build/packages
DIST     ?= build/dist
HELM     ?= helm
ARCHES   ?= amd64 arm64
NFPM     ?= $(or $(shell command -v nfpm),$(GO) run github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.41.3)
# A muster that runs on this machine, to generate man pages and completions.
HOST_BIN ?= $(BIN)
# Package versions must increase, so they have the number of commits too.
PACKAGE_VERSION ?= $(RELEASE)$(shell \
	n=$$(git rev-list --count HEAD 2>/dev/null) && echo "+$$n.g$$(git rev-parse --short HEAD)")

dest = $(DESTDIR)$(PREFIX)
# The files outside docs that the manual links to.
linked = configs/agent.yaml configs/slurm/oci.conf configs/monitoring/alerts.yaml configs/monitoring/dashboard.json \
	configs/kubernetes/muster.yaml configs/kubernetes/chart/values.yaml \
	costmodel/instances.csv costmodel/testdata/README.md costmodel/testdata/LICENSE
generate = $(abspath $(HOST_BIN)) --config /dev/null

.PHONY: install uninstall packages package dist

# Builds only if a program is missing or older than the sources, so that 'make && sudo make install' does not compile
# as root. A BIN given on the command line is installed as it is.
sources := go.mod agent chart cmd configs costmodel internal jobhooks lazyfs peer planner report ztoc
outdated = $(if $(filter file,$(origin BIN)),$(shell find $(sources) -type f -newer $(BIN) -print -quit))
install: $(if $(and $(wildcard $(BIN)),$(wildcard $(STEP))),$(if $(outdated),build),build)
	install -D -m 755 $(BIN) "$(dest)/bin/muster"
	install -D -m 755 $(STEP) "$(dest)/libexec/muster/step"
	install -D -m 644 -t "$(dest)/lib/systemd/system" configs/systemd/*
	sed -i 's|/usr/bin/muster|$(PREFIX)/bin/muster|' "$(dest)"/lib/systemd/system/muster*.service
	install -D -m 644 -t "$(dest)/share/doc/muster" README.md CHANGELOG.md LICENSE
	install -D -m 644 -t "$(dest)/share/doc/muster/docs" docs/*.svg
	set -e; for d in guide admin reference; do install -D -m 644 -t "$(dest)/share/doc/muster/docs/$$d" docs/$$d/*.md; done
	set -e; for f in $(linked); do install -D -m 644 $$f "$(dest)/share/doc/muster/$$f"; done
	install -D -m 644 -t "$(dest)/share/muster" configs/agent.yaml configs/slurm/oci.conf configs/monitoring/alerts.yaml configs/monitoring/dashboard.json
	set -e; umask 022; cd "$(dest)/share"; \
	mkdir -p man/man1 bash-completion/completions zsh/site-functions fish/vendor_completions.d; \
	$(generate) man man/man1; gzip -9nf man/man1/muster*.1; \
	$(generate) completion bash >bash-completion/completions/muster; \
	$(generate) completion zsh >zsh/site-functions/_muster; \
	$(generate) completion fish >fish/vendor_completions.d/muster.fish

uninstall:
	cd "$(dest)" && rm -rf bin/muster libexec/muster $(patsubst configs/systemd/%,lib/systemd/system/%,$(wildcard configs/systemd/*)) \
		share/muster share/doc/muster share/man/man1/muster*.1.gz share/bash-completion/completions/muster \
		share/zsh/site-functions/_muster share/fish/vendor_completions.d/muster.fish
	@[ -n "$(DESTDIR)" ] || sh configs/packaging/preremove.sh caches

packages: build
	set -e; for arch in $(ARCHES); do \
		programs="BIN=$(PACKAGES)/$$arch/muster STEP=$(PACKAGES)/$$arch/step"; \
		GOARCH=$$arch $(MAKE) build $$programs; \
		$(MAKE) package ARCH=$$arch HOST_BIN=$(BIN) $$programs; \
	done

# The deb and the rpm of BIN and STEP, which were built for ARCH.
package: stage = $(PACKAGES)/$(ARCH)/root
package:
	rm -rf $(stage)
	$(MAKE) install DESTDIR=$(stage) PREFIX=/usr
	GO=$(GO) GOARCH=$(ARCH) configs/packaging/licenses.sh $(stage)/usr/share/doc/muster/licenses
	cp configs/packaging/* $(stage)
	set -e; cd $(stage); for format in deb rpm; do \
		ARCH=$(ARCH) VERSION=$(PACKAGE_VERSION) $(NFPM) package --packager $$format --target $(abspath $(PACKAGES)); \
	done

# A release. Each archive has the files of the package, without the units, which 'muster setup' writes for its location.
dist:
	rm -f $(DIST)/muster*
	$(HELM) package configs/kubernetes/chart --version $(RELEASE) --app-version $(RELEASE) --destination $(DIST)
	$(MAKE) packages PACKAGES=$(DIST)
	set -e; cd $(DIST); for arch in $(ARCHES); do \
		name=muster-$(RELEASE)-linux-$$arch; \
		tar -czf $$name.tar.gz --owner=0 --group=0 --sort=name --transform "s|^|$$name/|" -C $$arch/root/usr bin libexec share; \
		rm -r $$arch; \
	done; \
	sha256sum muster* >SHA256SUMS
