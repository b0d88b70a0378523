# A compiler and every library that `pip install .` needs, without root (docs/install.md).
name: teson
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.15
  - pip
  - scikit-build-core>=1.1
  - cxx-compiler
  # The glibc of RHEL 8, so that the result runs on older nodes too. The compiler uses the one for its CPU.
  - sysroot_linux-64=2.28
  - sysroot_linux-aarch64=2.28
  - cmake>=3.25
  - ninja
  - pkg-config
  - cli11
  - cpp-expected
  - fmt
  - libboost-headers>=1.81
  - libutf8proc
  - nlohmann_json
  - openssl
  - pcre2
  - spdlog>=1.12  # older builds bundle another fmt
  - tomlplusplus
  - xxhash
  - zlib
  - zstd
  # Optional: lets `teson lighthouse` serve torchft clients.
  - libgrpc
