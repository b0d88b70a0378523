# Finds a release of torch, transformers or TRL that breaks Tesón before a user does.
name: Newest dependencies
on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/make.yml
    with:
      arguments: --keep-going test test-slow TESON_UNPINNED=1
      torch: 2.*
