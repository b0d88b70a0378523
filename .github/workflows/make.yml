# Runs make targets on Debian 12 for the other workflows, so that any failure can be reproduced locally.
name: make
on:
  workflow_call:
    inputs:
      arguments: { type: string, required: true, description: Targets and variables for make }
      torch: { type: string, default: "", description: The release of torch; by default that of tools/setup }
      python: { type: string, default: "3.15", description: The release of Python }
      runner: { type: string, default: ubuntu-24.04, description: The runner; ubuntu-24.04-arm for aarch64 }
      artifact: { type: string, default: "", description: The name under which wheels and the manual are kept }
permissions:
  contents: read
jobs:
  make:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 360
    container:
      image: buildpack-deps:bookworm
      # The tests orphan processes, and emulate hosts with network namespaces.
      options: --init --privileged --shm-size=4g
    env:
      ARGUMENTS: ${{ inputs.arguments }}
      CCACHE_DIR: /ccache
      CCACHE_MAXSIZE: 1G
      PYTHON_RELEASE: ${{ inputs.python }}
      TESON_TORCH_INDEX: ${{ vars.TESON_TORCH_INDEX }}
      TESON_TORCH_VERSION: ${{ inputs.torch }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The linters compare with an earlier commit.
          persist-credentials: false
      - uses: actions/cache@v5
        if: github.ref_type != 'tag'
        with:
          path: /ccache
          key: ccache-${{ runner.arch }}-${{ inputs.torch }}-${{ github.sha }}
          restore-keys: ccache-${{ runner.arch }}-${{ inputs.torch }}-
      - uses: mamba-org/setup-micromamba@v2 # for Python, and the tests' S3 server and Kubernetes
        with:
          init-shell: none
      - run: |
          micromamba create --yes --quiet --prefix /opt/python --override-channels --channel conda-forge "python=$PYTHON_RELEASE"
          ln -s /opt/python/bin/python3 /usr/local/bin/python3
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: echo "$ARGUMENTS" | xargs make
      - uses: actions/upload-artifact@v6
        if: inputs.artifact != ''
        with:
          name: ${{ inputs.artifact }}
          path: |
            build/dist
            build/site
          if-no-files-found: error
