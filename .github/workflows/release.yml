# The tag vX.Y.Z becomes a GitHub release with the manual, and a wheel for each supported torch and CPU.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  wheel:
    strategy:
      matrix:
        torch: [2.11.0, 2.12.1, 2.13.0, 2.14.1, 2.15.0, 2.16.0]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/make.yml
    with:
      arguments: test wheel
      python: "3.11" # All these releases of torch have a wheel for it, and ours serves every Python.
      torch: ${{ matrix.torch }}
      runner: ${{ matrix.runner }}
      artifact: wheel-${{ matrix.torch }}-${{ matrix.runner }}
  publish:
    needs: [ci, wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - name: The tag must be the version in CMakeLists.txt
        run: ls dist/teson-"${GITHUB_REF_NAME#v}"-*.whl
      - run: tar -czf dist/manual.tar.gz site
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*
  image:
    needs: publish
    permissions:
      contents: read
      packages: write
    uses: ./.github/workflows/image.yml
