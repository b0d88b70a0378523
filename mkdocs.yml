# The manual as a site: `make docs`. tools/site/hooks.py adds the README and the generated references.
site_name: Tesón
site_description: Fault-tolerant training for PyTorch
site_dir: build/site
use_directory_urls: false
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /source/
hooks: [tools/site/hooks.py]
extra_css: [site.css]
extra_javascript: [site.js]
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: { icon: material/brightness-7, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: { icon: material/brightness-4, name: Switch to light mode }
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true }
plugins:
  - search:
      separator: '[\s\-.,;:=()]+' # The dot lets heartbeat_ms find cluster.heartbeat_ms.
      fields: { title: { boost: 3.0 } } # By default, one word of a heading outranks a whole message.
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            allow_inspection: false
            docstring_options: { warnings: false, returns_multiple_items: false }
            docstring_section_style: list
            extensions: [tools/site/docstrings.py]
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_source: false
nav:
  - Home: index.md
  - Start: [install.md, quickstart.md, concepts.md, troubleshooting.md]
  - teson torchrun: [torchrun.md, torchrun_runs.md, torchrun_files.md, snapshots.md]
  - teson launch:
      - launch.md
      - converting.md
      - launch_trainers.md
      - launch_main_process.md
      - launch_shards.md
      - launch_gpus.md
      - launch_state.md
      - launch_checks.md
  - teson train:
      - running.md
      - from_pytorch.md
      - fine_tuning.md
      - python.md
      - own_model.md
      - hooks.md
      - data.md
      - sharding.md
      - parallelism.md
      - experts.md
      - memory.md
      - profiling.md
  - Operating:
      - clusters.md
      - takeover.md
      - kubernetes.md
      - gpu.md
      - checkpoints.md
      - object_storage.md
      - operations.md
      - scaling.md
      - health.md
      - replay.md
      - simulate.md
      - lighthouse.md
  - Actors: [python_actors.md, from_monarch.md, actors.md, actors_reference.md]
  - Reference:
      - commands.md
      - api.md
      - configuration.md
      - variables.md
      - features.md
      - patches.md
      - architectures.md
      - benchmarks.md
      - compatibility.md
      - Changelog: source/CHANGELOG.md
  - Internals:
      - fault_tolerance.md
      - architecture.md
      - compiler.md
      - Formats:
          - formats/run_folder.md
          - formats/checkpoint.md
          - formats/tokens.md
          - formats/model.md
          - formats/admin.md
          - formats/frame.md
          - formats/lighthouse.md
      - Contributing: source/CONTRIBUTING.md
      - Tests: source/tests/README.md
