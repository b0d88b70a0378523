# Each night has the next seed, and so the next samples of the long sweeps.
name: Soak
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      all: { type: boolean, description: "Run the sweeps whole, as before a release" }
permissions:
  contents: read
jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4]
    uses: ./.github/workflows/make.yml
    with:
      arguments: soak PART=${{ matrix.part }}/4 SEED=${{ github.run_number }} ALL=${{ inputs.all && 1 || 0 }}
  # The manual's command that installs torchft needs an older Python.
  torchft:
    uses: ./.github/workflows/make.yml
    with:
      arguments: soak SEED=${{ github.run_number }} ONLY=^newest[.]torchft
      python: "3.13"
