name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/make.yml
    with:
      arguments: test test-slow docs soak-slice
      artifact: manual
  oldest:
    uses: ./.github/workflows/make.yml
    with:
      arguments: test
      python: "3.11"
      torch: 2.11.0
  arm:
    uses: ./.github/workflows/make.yml
    with:
      arguments: test
      runner: ubuntu-24.04-arm
  lint:
    uses: ./.github/workflows/make.yml
    with:
      arguments: lint
