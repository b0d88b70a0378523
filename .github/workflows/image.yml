# Builds tools/Dockerfile from a release's wheels, and publishes it as ghcr.io/OWNER/REPOSITORY:VERSION for both CPUs.
name: Image
on:
  workflow_call:
permissions:
  contents: read
  packages: write
env:
  GH_REPO: ${{ github.repository }}
  GH_TOKEN: ${{ github.token }}
jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: echo "IMAGE=ghcr.io/${GH_REPO,,}:${GITHUB_REF_NAME#v}-$(uname -m)" >>"$GITHUB_ENV"
      - name: Unpack the wheel for the torch that the tests use
        run: |
          torch=$(sed -n 's/^torch_version=//p' tools/setup)
          gh release download "$GITHUB_REF_NAME" --dir build/dist --pattern "teson-*-${torch}_torch-*_$(uname -m).whl"
          tools/setup --package-tools
          tools/package build/dist/*.whl
      - run: docker build --file tools/Dockerfile --tag "$IMAGE" "build/teson-${GITHUB_REF_NAME#v}-linux-$(uname -m)"
      - name: Train in it through a kill
        run: >-
          docker run --rm --network=none --read-only --tmpfs=/tmp --workdir=/tmp "$IMAGE"
          teson train /opt/teson/configs/tiny.toml --steps=30 --inject=kill:replica=1,step=10
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: docker push "$IMAGE"
  combine:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: |
          image=ghcr.io/${GH_REPO,,}:${GITHUB_REF_NAME#v}
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
