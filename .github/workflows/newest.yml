# Finds a release of torch, transformers or another library that breaks Tesón before a user does.
name: Newest dependencies
on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # The wheel in empty environments, installed by the manual's commands.
  wheel:
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-newest
  test:
    uses: ./.github/workflows/make.yml
    with:
      arguments: --keep-going test test-slow TESON_UNPINNED=1
      torch: 2.*
  # Most tests of the libraries' adapters are too long for CI, and so are part of the soak.
  adapters:
    uses: ./.github/workflows/make.yml
    with:
      arguments: soak TESON_UNPINNED=1 ONLY=^(accelerate|gradients|guard_analysis|guards|main_process|plain_result|snapshots|state|trainers)[.]
      torch: 2.*
