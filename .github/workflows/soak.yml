# Three of 24 parts run each night, so every soak test runs once in eight days.
name: Soak
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  choose:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.rotation.outputs.parts }}
    steps:
      - id: rotation
        run: |
          first=$((GITHUB_RUN_NUMBER % 8 * 3 + 1))
          echo "parts=[$(seq -s , "$first" $((first + 2)))]" >>"$GITHUB_OUTPUT"
  soak:
    needs: choose
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.choose.outputs.parts) }}
    uses: ./.github/workflows/make.yml
    with:
      arguments: soak PART=${{ matrix.part }}/24
