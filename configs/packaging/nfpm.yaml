# 'make packages' runs nfpm in a directory that holds these files and the result of 'make install'.
name: muster
arch: ${ARCH}
version: ${VERSION}
version_schema: none
section: admin
maintainer: The muster project
homepage: https://github.com/muster-hpc/muster
license: Apache-2.0
description: |-
  container images for HPC jobs
  Pulls an image once per job, shares it between the job's nodes and mounts it
  lazily. Works with Slurm, Flux, Apptainer and containerd.
depends: [fuse3]
overrides:
  # 'muster setup' compiles the plug-in. The headers are only suggested: they must match the site's own scheduler.
  deb:
    recommends: [ca-certificates, gcc, libc6-dev]
    suggests: [libslurm-dev, munge, squashfs-tools]
  rpm:
    recommends: [ca-certificates, gcc, glibc-static]
    suggests: [slurm-devel, munge, squashfs-tools]
contents:
  - {src: usr/bin/muster, dst: /usr/bin/muster}
  - {src: usr/libexec/muster, dst: /usr/libexec/muster, type: tree}
  - {src: usr/lib/systemd/system/*, dst: /usr/lib/systemd/system/}
  - {src: usr/share/muster, dst: /usr/share/muster, type: tree}
  - {src: usr/share/doc/muster, dst: /usr/share/doc/muster, type: tree}
  - {src: usr/share/man/man1/*, dst: /usr/share/man/man1/}
  - {src: usr/share/bash-completion/completions/muster, dst: /usr/share/bash-completion/completions/muster}
  - {src: usr/share/fish/vendor_completions.d/muster.fish, dst: /usr/share/fish/vendor_completions.d/muster.fish}
  - {src: usr/share/zsh/site-functions/_muster, dst: /usr/share/zsh/vendor-completions/_muster, packager: deb}
  - {src: usr/share/zsh/site-functions/_muster, dst: /usr/share/zsh/site-functions/_muster, packager: rpm}
scripts:
  postinstall: postinstall.sh
  preremove: preremove.sh
