# The site of docs/: `make docs` serves it, `make site` builds it and takes warnings for errors.
# docs/_site/hooks.py adds what is not written down here: the pages of the API, and the documents outside of docs/ that
# pages link to. The pages before "Reference" are the guides.
site_name: rpcnet
site_description: A structured-concurrency cluster framework on Trio, for asyncio and synchronous code too.
docs_dir: docs
site_dir: .site
use_directory_urls: false  # so that the built site can be read without a server, too
strict: true

nav:
  - Start:
      - Home: index.md
      - install.md
      - start.md
      - concepts.md
      - The core: trio.md
      - comparison.md
      - Examples: source/examples/README.md
  - Write services:
      - services.md
      - handlers.md
      - values.md
      - errors.md
      - middleware.md
      - workers.md
      - streaming.md
      - state.md
      - loaded-values.md
      - periodic.md
      - testing.md
  - Call services:
      - calls.md
      - asyncio.md
      - blocking.md
      - balancing.md
      - resilience.md
      - nursery.md
      - job-farm.md
      - gateway.md
      - relay.md
      - grpc.md
  - Run a cluster:
      - production.md
      - security.md
      - membership.md
      - availability.md
      - operations.md
      - observability.md
      - troubleshooting.md
  - Scripts:
      - executor.md
      - porting.md
      - hosts.md
      - project-files.md
  - Reference:
      - reference/settings.md
      - command-line.md
      - limits.md
      - performance.md
      - Services and calls:
          - reference/types.md
          - reference/store.md
          - reference/testing.md
          - reference/gateway-json.md
          - protocol.md
      - Clusters:
          - reference/failures.md
          - reference/upgrades.md
          - reference/metrics.md
      - Project:
          - architecture.md
          - releasing.md
          - Changes: source/CHANGELOG.md
  - API: []

theme:
  name: material
  font: false  # the reader's own fonts: nothing is asked of other hosts
  logo: assets/logo.svg
  favicon: assets/logo.svg
  icon:
    repo: material/source-branch
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.suggest
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Light}

extra:
  generator: false
extra_css:
  - assets/site.css
exclude_docs: |
  /_site/

hooks:
  - docs/_site/hooks.py

plugins:
  - search
  - autorefs
  - mkdocstrings:
      enable_inventory: false
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_options: {warn_missing_types: false, warn_unknown_params: false}
            extensions:
              - docs/_site/docstrings.py
            filters: ["!^_"]
            heading_level: 2
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: false
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight:
      anchor_linenums: true
  - pymdownx.inlinehilite
  - pymdownx.superfences

validation:
  nav:
    omitted_files: info  # documents outside of docs/; a test checks the others
    not_found: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn
