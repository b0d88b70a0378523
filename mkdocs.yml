# The manual as a site: `make docs`. tools/site/hooks.py adds the README and the linked sources.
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
nav:
  - Home: index.md
  - Start: [install.md, quickstart.md, concepts/overview.md, troubleshooting.md, resumes.md]
  - teson torchrun:
      - guides/torchrun.md
      - guides/torchrun_resume.md
      - guides/torchrun_frameworks.md
      - guides/torchrun_runs.md
      - guides/torchft.md
  - teson launch:
      - guides/launch.md
      - guides/converting.md
      - guides/launch_gpus.md
  - teson train:
      - guides/running.md
      - guides/fine_tuning.md
      - guides/python.md
      - guides/own_model.md
      - guides/data.md
      - guides/parallelism.md
      - guides/memory.md
  - Clusters:
      - guides/clusters.md
      - guides/slurm.md
      - guides/kubernetes.md
      - guides/gpu.md
  - Operating:
      - guides/sizing.md
      - guides/checkpoints.md
      - guides/object_storage.md
      - guides/operations.md
      - guides/health.md
      - guides/replay.md
      - guides/security.md
  - Actors: [guides/python_actors.md, guides/replicated_actors.md, guides/jobs.md, guides/from_monarch.md]
  - Reference:
      - reference/commands.md
      - reference/api.md
      - reference/torchrun.md
      - reference/launch.md
      - reference/train.md
      - reference/plan.md
      - reference/operations.md
      - reference/configuration.md
      - reference/features.md
      - reference/patches.md
      - reference/architectures.md
      - reference/benchmarks.md
      - reference/compatibility.md
      - Changelog: source/CHANGELOG.md
  - Internals:
      - internals/fault_tolerance.md
      - internals/architecture.md
      - internals/launch.md
      - internals/compiler.md
      - internals/actors.md
      - Formats:
          - formats/run_folder.md
          - formats/checkpoint.md
          - formats/journal.md
          - formats/tokens.md
          - formats/model.md
          - formats/admin.md
          - formats/frame.md
      - Contributing: source/CONTRIBUTING.md
      - Tests: source/tests/README.md
