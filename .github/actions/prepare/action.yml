name: Prepare
description: Installs micromamba, and restores compiled packages, the previous release, tools and test images.

inputs:
  cache:
    description: Name of the cache. Jobs that install the same programs share one.
    required: true

runs:
  using: composite
  steps:
    - name: Let git read the checkout, and users create namespaces
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        restriction=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
        if [ -e $restriction ]; then echo 0 >$restriction; fi
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - uses: actions/cache@v4
      with:
        path: |
          /go/pkg/mod
          ~/.cache/go-build
          ~/.cache/muster-release-*
          /var/cache/muster-tests
          /var/cache/muster-test-images
        key: ${{ inputs.cache }}-${{ hashFiles('go.sum', 'tests/setup-tools', 'tests/images/*.go', 'tests/internal/release/*.go') }}
        restore-keys: ${{ inputs.cache }}-
