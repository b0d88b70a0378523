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
      arguments: test test-slow docs
      artifact: manual
  lint:
    uses: ./.github/workflows/make.yml
    with:
      arguments: lint
